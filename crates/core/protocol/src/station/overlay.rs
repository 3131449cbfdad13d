//! Merges write sets, keeping the latest value of each modified byte.

use std::collections::BTreeMap;

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, WriteSet, WriteSetBuilder};

use super::WholePages;

const WORD_BITS: usize = 64;

/// Merged write sets. Memory use is proportional to the number of modified pages.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Overlay {
    /// Pages that were recently replaced in full. They are not copied.
    whole: WholePages,
    /// All other pages.
    merged: BTreeMap<PageNumber, Box<PageOverlay>>,
}

/// The modified bytes of one page, and a bitmap of their offsets.
#[derive(Debug, Clone, Hash)]
struct PageOverlay {
    bytes: PageBytes,
    changed: [u64; PAGE_BYTES / WORD_BITS],
}

impl Overlay {
    /// Merges `writes` into the overlay, overwriting earlier values.
    pub(super) fn add(&mut self, writes: &WriteSet) {
        self.whole.add(writes, |earlier, section| {
            let overlay = self.merged.entry(section.page()).or_insert_with(|| {
                Box::new(PageOverlay {
                    bytes: [0; PAGE_BYTES],
                    changed: [0; PAGE_BYTES / WORD_BITS],
                })
            });
            if let Some(bytes) = earlier {
                overlay.bytes = *bytes;
                overlay.mark(0, PAGE_BYTES);
            }
            section.apply(&mut overlay.bytes);
            for extent in section.extents() {
                let offset = usize::from(extent.offset);
                overlay.mark(offset, offset + extent.bytes.len());
            }
        });
        if !self.merged.is_empty() {
            for section in writes.sections().filter(|it| it.whole_page().is_some()) {
                self.merged.remove(&section.page());
            }
        }
    }

    /// Discards the writes to `page`. Returns whether there were any.
    pub(super) fn remove(&mut self, page: PageNumber) -> bool {
        self.whole.remove(page) || self.merged.remove(&page).is_some()
    }

    /// Returns the number of modified pages.
    pub(super) fn page_count(&self) -> usize {
        self.whole.pages().len() + self.merged.len()
    }

    /// Removes and returns the writes to the next `max_pages` modified pages in `pages`, which must
    /// be sorted.
    pub(super) fn take(
        &mut self,
        pages: &mut dyn Iterator<Item = PageNumber>,
        max_pages: usize,
    ) -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        let taken = pages.filter(|page| {
            if let Some(bytes) = self.whole.get(*page) {
                builder.push_page(*page, bytes);
            } else if let Some(overlay) = self.merged.get(page) {
                overlay.write(*page, &mut builder);
            }
            self.remove(*page)
        });
        taken.take(max_pages).for_each(drop);
        builder.finish()
    }

    /// Returns the modified pages in ascending order.
    pub(super) fn page_numbers(&self) -> Vec<PageNumber> {
        let mut pages = Vec::from_iter(self.whole.pages().chain(self.merged.keys().copied()));
        pages.sort_unstable();
        pages
    }

    /// Converts the overlay into a single write set.
    pub(super) fn finish(mut self) -> WriteSet {
        self.take(&mut self.page_numbers().into_iter(), usize::MAX)
    }
}

impl PageOverlay {
    /// Sets the bits of the bytes from `start` to `end`.
    fn mark(&mut self, mut start: usize, end: usize) {
        while start < end {
            let (word, bit) = (start / WORD_BITS, start % WORD_BITS);
            let count = (WORD_BITS - bit).min(end - start);
            self.changed[word] |= u64::MAX >> (WORD_BITS - count) << bit;
            start += count;
        }
    }

    fn write(&self, page: PageNumber, builder: &mut WriteSetBuilder) {
        let mut offset = 0;
        while let Some(start) = self.find_next(offset, true) {
            let end = self.find_next(start, false).unwrap_or(PAGE_BYTES);
            builder.push(page, start, &self.bytes[start..end]);
            offset = end;
        }
    }

    /// Returns the first byte at or after `offset` whose bit in the bitmap equals `changed`.
    fn find_next(&self, offset: usize, changed: bool) -> Option<usize> {
        let mut word = offset / WORD_BITS;
        let mut mask = u64::MAX.checked_shl((offset % WORD_BITS) as u32)?;
        while word < self.changed.len() {
            let marked = self.changed[word];
            let bits = if changed { marked } else { !marked };
            if bits & mask != 0 {
                return Some(word * WORD_BITS + (bits & mask).trailing_zeros() as usize);
            }
            (word, mask) = (word + 1, u64::MAX);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn merged_writes_equal_sequential_writes(
            writes in prop::collection::vec((0usize..PAGE_BYTES, 1usize..300, 1u8..255), 0..20),
        ) {
            let mut overlay = Overlay::default();
            let (mut one_by_one, mut merged) = ([0; PAGE_BYTES], [0; PAGE_BYTES]);
            for (offset, length, value) in writes {
                let offset = if length % 3 == 0 { 0 } else { offset };
                let length = if length % 3 == 0 { PAGE_BYTES } else { length };
                let length = length.min(PAGE_BYTES - offset);
                let set = WriteSet::single(PageNumber(4), offset, &vec![value; length]);
                set.sections().for_each(|section| section.apply(&mut one_by_one));
                overlay.add(&set);
            }
            let set = overlay.finish();
            set.sections().for_each(|section| section.apply(&mut merged));
            prop_assert_eq!(&one_by_one, &merged);
            let changed: usize = set.sections().map(|section| section.payload().len()).sum();
            prop_assert_eq!(changed, merged.iter().filter(|byte| **byte != 0).count());
        }
    }
}
