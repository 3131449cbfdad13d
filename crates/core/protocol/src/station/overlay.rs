//! Merges write sets, keeping the latest value of each modified byte.

use std::collections::BTreeMap;

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, WriteSet, WriteSetBuilder};

const WORD_BITS: usize = 64;

/// Merged write sets. Memory use is proportional to the number of modified pages.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Overlay(BTreeMap<PageNumber, Box<PageOverlay>>);

/// The modified bytes of one page, and a bitmap of their offsets.
#[derive(Debug, Clone, Hash)]
struct PageOverlay {
    bytes: PageBytes,
    changed: [u64; PAGE_BYTES / WORD_BITS],
}

impl Overlay {
    /// Merges `writes` into the overlay, overwriting earlier values.
    pub(super) fn add(&mut self, writes: &WriteSet) {
        for section in writes.sections() {
            let overlay = self.0.entry(section.page()).or_insert_with(|| {
                Box::new(PageOverlay {
                    bytes: [0; PAGE_BYTES],
                    changed: [0; PAGE_BYTES / WORD_BITS],
                })
            });
            for extent in section.extents() {
                let offset = usize::from(extent.offset);
                overlay.bytes[offset..offset + extent.bytes.len()].copy_from_slice(extent.bytes);
                for byte in offset..offset + extent.bytes.len() {
                    overlay.changed[byte / WORD_BITS] |= 1 << (byte % WORD_BITS);
                }
            }
        }
    }

    /// Discards the writes to `page`.
    pub(super) fn remove(&mut self, page: PageNumber) {
        self.0.remove(&page);
    }

    /// Returns the number of modified pages.
    pub(super) fn page_count(&self) -> usize {
        self.0.len()
    }

    /// Removes and returns the writes to the next `max_pages` modified pages in `pages`, which must
    /// be sorted.
    pub(super) fn take(
        &mut self,
        pages: &mut dyn Iterator<Item = PageNumber>,
        max_pages: usize,
    ) -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        let overlays = pages.filter_map(|page| Some((page, self.0.remove(&page)?)));
        overlays
            .take(max_pages)
            .for_each(|(page, overlay)| overlay.write(page, &mut builder));
        builder.finish()
    }

    /// Returns the modified pages in ascending order.
    pub(super) fn page_numbers(&self) -> impl Iterator<Item = PageNumber> {
        self.0.keys().copied()
    }

    /// Converts the overlay into a single write set.
    pub(super) fn finish(self) -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        for (page, overlay) in self.0 {
            overlay.write(page, &mut builder);
        }
        builder.finish()
    }
}

impl PageOverlay {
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
            let bits = if changed {
                self.changed[word]
            } else {
                !self.changed[word]
            };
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

    fn apply(page: &mut [u8], writes: &WriteSet) {
        for extent in writes.sections().flat_map(|section| section.extents()) {
            page[usize::from(extent.offset)..][..extent.bytes.len()].copy_from_slice(extent.bytes);
        }
    }

    proptest! {
        #[test]
        fn merged_writes_equal_sequential_writes(
            writes in prop::collection::vec((0usize..PAGE_BYTES, 1usize..300, 1u8..255), 0..20),
        ) {
            let mut overlay = Overlay::default();
            let (mut one_by_one, mut merged) = (vec![0; PAGE_BYTES], vec![0; PAGE_BYTES]);
            for (offset, length, value) in writes {
                let length = length.min(PAGE_BYTES - offset);
                let mut builder = WriteSetBuilder::new();
                builder.push(PageNumber(4), offset, &vec![value; length]);
                let set = builder.finish();
                apply(&mut one_by_one, &set);
                overlay.add(&set);
            }
            let set = overlay.finish();
            apply(&mut merged, &set);
            prop_assert_eq!(&one_by_one, &merged);
            let changed: usize = set.sections().map(|section| section.payload().len()).sum();
            prop_assert_eq!(changed, merged.iter().filter(|byte| **byte != 0).count());
        }
    }
}
