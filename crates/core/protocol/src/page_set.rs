//! An ordered set of page numbers, stored as a bitmap so that lookups on the commit path are cheap.

use std::hash::{Hash, Hasher};

use plurix_wire::{PageNumber, set_bits};

const CHUNK_PAGES: usize = 512;
const WORDS: usize = CHUNK_PAGES / 64;

/// A two-level bitmap of page numbers. Chunks are allocated on demand.
#[derive(Debug, Clone, Default)]
pub(crate) struct PageSet {
    chunks: Vec<Option<Box<[u64; WORDS]>>>,
    len: u64,
}

impl PageSet {
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn contains(&self, page: PageNumber) -> bool {
        let (chunk, word, bit) = position(page);
        let chunk = self.chunks.get(chunk).and_then(Option::as_ref);
        chunk.is_some_and(|words| words[word] & bit != 0)
    }

    /// Adds `page`. Returns `true` if it was not already present.
    pub(crate) fn insert(&mut self, page: PageNumber) -> bool {
        let (chunk, word, bit) = position(page);
        if chunk >= self.chunks.len() {
            self.chunks.resize_with(chunk + 1, || None);
        }
        let words = self.chunks[chunk].get_or_insert_with(|| Box::new([0; WORDS]));
        let is_new = words[word] & bit == 0;
        words[word] |= bit;
        self.len += u64::from(is_new);
        is_new
    }

    /// Removes `page`. Returns `true` if it was present.
    pub(crate) fn remove(&mut self, page: PageNumber) -> bool {
        let (chunk, word, bit) = position(page);
        let Some(words) = self.chunks.get_mut(chunk).and_then(Option::as_mut) else {
            return false;
        };
        let was_present = words[word] & bit != 0;
        words[word] &= !bit;
        self.len -= u64::from(was_present);
        was_present
    }

    pub(crate) fn insert_all(&mut self, pages: impl IntoIterator<Item = PageNumber>) {
        for page in pages {
            self.insert(page);
        }
    }

    /// Adds all pages of `other`.
    pub(crate) fn extend(&mut self, other: &Self) {
        if self.chunks.len() < other.chunks.len() {
            self.chunks.resize_with(other.chunks.len(), || None);
        }
        for (chunk, added) in self.chunks.iter_mut().zip(&other.chunks) {
            let Some(added) = added else { continue };
            let words = chunk.get_or_insert_with(|| Box::new([0; WORDS]));
            for (word, added) in words.iter_mut().zip(added.iter()) {
                self.len += u64::from((added & !*word).count_ones());
                *word |= added;
            }
        }
    }

    /// Iterates over the pages in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = PageNumber> {
        self.iter_from(PageNumber(0))
    }

    /// Iterates in ascending order over the pages that are at least `first`.
    pub(crate) fn iter_from(&self, first: PageNumber) -> impl Iterator<Item = PageNumber> {
        let (chunk, word, bit) = position(first);
        let skipped = chunk * WORDS + word;
        let words = self.chunks.iter().enumerate().skip(chunk);
        let words = words.flat_map(|(at, chunk)| {
            let words = chunk.iter().flat_map(|words| words.iter()).enumerate();
            words.map(move |(index, word)| (at * WORDS + index, *word))
        });
        words
            .skip_while(move |(at, _)| *at < skipped)
            .flat_map(move |(at, word)| {
                let before = if at == skipped { bit - 1 } else { 0 };
                set_bits(word & !before).map(move |index| PageNumber((at * 64 + index) as u32))
            })
    }
}

impl Hash for PageSet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.iter().for_each(|page| page.hash(state));
        self.len.hash(state);
    }
}

impl FromIterator<PageNumber> for PageSet {
    fn from_iter<I: IntoIterator<Item = PageNumber>>(pages: I) -> Self {
        let mut set = Self::default();
        set.insert_all(pages);
        set
    }
}

fn position(page: PageNumber) -> (usize, usize, u64) {
    let page = page.0 as usize;
    let within = page % CHUNK_PAGES;
    (page / CHUNK_PAGES, within / 64, 1 << (within % 64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn matches_btree_set_model(
            ops in prop::collection::vec((any::<bool>(), 0u32..3000), 0..200),
            first in 0u32..3000,
        ) {
            let (mut set, mut model) = (PageSet::default(), BTreeSet::new());
            for (insert, page) in ops {
                if insert {
                    prop_assert_eq!(set.insert(PageNumber(page)), model.insert(page));
                } else {
                    prop_assert_eq!(set.remove(PageNumber(page)), model.remove(&page));
                }
                prop_assert_eq!(set.len(), model.len() as u64);
                prop_assert_eq!(set.contains(PageNumber(page)), model.contains(&page));
            }
            prop_assert!(set.iter().map(|page| page.0).eq(model.iter().copied()));
            let mut union: PageSet = (0..first).step_by(3).map(PageNumber).collect();
            union.extend(&set);
            let expected: BTreeSet<_> = (0..first).step_by(3).chain(model.clone()).collect();
            prop_assert_eq!(union.len(), expected.len() as u64);
            prop_assert!(union.iter().map(|page| page.0).eq(expected));
            let rest = set.iter_from(PageNumber(first)).map(|page| page.0);
            prop_assert!(rest.eq(model.range(first..).copied()));
        }
    }
}
