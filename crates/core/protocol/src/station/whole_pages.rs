//! An index of the pages that recent write sets contain in full.

use std::collections::VecDeque;

use plurix_wire::{PageBytes, PageNumber, Section, WriteSet};
use rustc_hash::FxHashMap;

use crate::state_hash::Unordered;

/// Maximum number of write sets whose buffers are shared. One indexed page keeps its write set's
/// whole buffer alive, so this number bounds the memory that superseded pages occupy.
const WRITE_SETS_MAX: usize = 4;

/// The latest contents of the pages that recent write sets have replaced in full. The index shares
/// the write sets' buffers instead of copying the pages.
#[derive(Debug, Clone, Default, Hash)]
pub struct WholePages {
    pages: Unordered<FxHashMap<PageNumber, Location>>,
    /// The indexed write sets, oldest first, each with the number of its pages that are indexed. A
    /// write set is released when that number reaches zero.
    write_sets: VecDeque<(WriteSet, usize)>,
    /// Serial number of the oldest indexed write set.
    oldest: usize,
}

#[derive(Debug, Clone, Copy, Hash)]
struct Location {
    serial: usize,
    /// Offset of the page's contents in the encoded write set.
    offset: usize,
}

impl WholePages {
    /// Indexes the whole pages of `writes`, and removes its other pages from the index.
    ///
    /// Calls `spill` with each section that is not a whole page, and with the earlier contents of
    /// that page if it was indexed. Also calls it with the pages of a write set that has become too
    /// old.
    pub fn add(
        &mut self,
        writes: &WriteSet,
        mut spill: impl FnMut(Option<&PageBytes>, &Section<'_>),
    ) {
        let (serial, mut end, mut count) = (self.oldest + self.write_sets.len(), 0, 0);
        for section in writes.sections() {
            end += section.encoded().len();
            let Some(bytes) = section.whole_page() else {
                spill(self.get(section.page()), &section);
                self.remove(section.page());
                continue;
            };
            let offset = end - bytes.len();
            let earlier = self
                .pages
                .insert(section.page(), Location { serial, offset });
            earlier.into_iter().for_each(|it| self.release(it));
            count += 1;
        }
        if count > 0 {
            self.write_sets.push_back((writes.clone(), count));
        }
        if self.write_sets.len() > WRITE_SETS_MAX {
            let (expired, _) = self.write_sets.pop_front().unwrap_or_default();
            for section in expired.sections() {
                let location = self.pages.get(&section.page());
                if location.is_some_and(|it| it.serial == self.oldest) {
                    self.pages.remove(&section.page());
                    spill(None, &section);
                }
            }
            self.oldest += 1;
        }
    }

    /// Returns the contents of `page`, if it is indexed.
    #[must_use]
    pub fn get(&self, page: PageNumber) -> Option<&PageBytes> {
        let Location { serial, offset } = self.pages.get(&page)?;
        self.write_sets[serial - self.oldest].0.as_bytes()[*offset..].first_chunk()
    }

    /// Removes `page` from the index. Returns whether it was indexed.
    pub fn remove(&mut self, page: PageNumber) -> bool {
        let location = self.pages.remove(&page);
        location.map(|it| self.release(it)).is_some()
    }

    fn release(&mut self, location: Location) {
        let (writes, count) = &mut self.write_sets[location.serial - self.oldest];
        *count -= 1;
        if *count == 0 {
            *writes = WriteSet::EMPTY;
        }
    }

    /// Iterates over the indexed pages in unspecified order.
    pub fn pages(&self) -> impl ExactSizeIterator<Item = PageNumber> {
        self.pages.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use plurix_wire::PAGE_BYTES;

    use super::*;

    #[test]
    fn only_partial_and_old_pages_are_spilled() {
        let page = |number, value| WriteSet::single(PageNumber(number), 0, &[value; PAGE_BYTES]);
        let (mut index, mut spilled) = (WholePages::default(), Vec::new());
        let first = [
            page(1, 7),
            page(9, 8),
            WriteSet::single(PageNumber(9), 0, &[1]),
        ];
        for writes in first.into_iter().chain((0..20).map(|it| page(2, it))) {
            index.add(&writes, |earlier, section| {
                let earlier = earlier.map(|it| it[0]);
                spilled.push((section.page().0, earlier, section.payload()[0]));
            });
        }
        assert_eq!(spilled, [(9, Some(8), 1), (1, None, 7)]);
        assert!(index.pages().eq([PageNumber(2)]));
        assert_eq!(index.get(PageNumber(2)), Some(&[19; PAGE_BYTES]));
    }
}
