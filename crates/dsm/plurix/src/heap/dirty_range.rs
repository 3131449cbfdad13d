//! The range of pages in a free block that may be nonzero. All other pages were never used or were
//! zeroed while free, so they can be allocated as zeros without being written.
//!
//! A single range per block fits into two page map entries. When blocks are coalesced, the pages
//! between their ranges also count as dirty.

/// The pages `from..to`, relative to the first page of a block. Invariant: `from <= to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DirtyRange {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl DirtyRange {
    pub(super) const NONE: Self = Self { from: 0, to: 0 };

    /// The range that covers an entire block of `pages` pages.
    pub(super) fn all(pages: u32) -> Self {
        Self { from: 0, to: pages }
    }

    pub(super) fn pages(self) -> u32 {
        self.to - self.from
    }

    /// The part of this range within the `pages` pages that start at `at`, relative to `at`.
    pub(super) fn slice(self, at: u32, pages: u32) -> Self {
        let from = self.from.saturating_sub(at);
        let to = self.to.saturating_sub(at).min(pages);
        Self { from, to }.normalized()
    }

    /// The range of a coalesced block. `self` belongs to the lower block, which has `pages` pages,
    /// and `next` to the upper block.
    pub(super) fn join(self, next: Self, pages: u32) -> Self {
        let to = pages + next.to;
        let from = match (self.pages(), next.pages()) {
            (_, 0) => return self,
            (0, _) => pages + next.from,
            _ => self.from,
        };
        Self { from, to }
    }

    /// Returns the next chunk of at most `max_pages` pages to zero, and the range that remains
    /// dirty afterwards. Returns `None` once no page of `wanted` is dirty. The range shrinks from
    /// the end that clears `wanted` with less zeroing.
    pub(super) fn next_chunk(self, wanted: Self, max_pages: u32) -> Option<(Self, Self)> {
        let (first, end) = (self.from.max(wanted.from), self.to.min(wanted.to));
        if first >= end {
            return None;
        }
        let (Self { from, to }, forwards) = (self, end - self.from <= self.to - first);
        let (chunk, rest) = if forwards {
            let at = end.min(from + max_pages);
            (Self { from, to: at }, Self { from: at, to })
        } else {
            let at = first.max(to.saturating_sub(max_pages));
            (Self { from: at, to }, Self { from, to: at })
        };
        Some((chunk, rest.normalized()))
    }

    fn normalized(self) -> Self {
        if self.from < self.to {
            self
        } else {
            Self::NONE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(pages: u32) -> impl Strategy<Value = DirtyRange> {
        (0..=pages, 0..=pages).prop_map(|(a, b)| {
            let (from, to) = (a.min(b), a.max(b));
            DirtyRange { from, to }.normalized()
        })
    }

    fn has(range: DirtyRange, page: u32) -> bool {
        (range.from..range.to).contains(&page)
    }

    proptest! {
        #[test]
        fn join_and_slice_preserve_dirty_pages(
            low in range(16), high in range(16), at in 0u32..32, pages in 1u32..32,
        ) {
            let joined = low.join(high, 16);
            for page in 0..32 {
                let before = if page < 16 { has(low, page) } else { has(high, page - 16) };
                prop_assert!(has(joined, page) || !before);
                let inside = page >= at && page < at + pages;
                let after = page >= at && has(joined.slice(at, pages), page - at);
                prop_assert_eq!(after, inside && has(joined, page));
            }
        }

        #[test]
        fn repeated_next_chunk_cleans_wanted_range(
            mut dirty in range(32), wanted in range(32), max_pages in 1u32..8,
        ) {
            while let Some((chunk, rest)) = dirty.next_chunk(wanted, max_pages) {
                prop_assert!((1..=max_pages).contains(&chunk.pages()));
                for page in 0..32 {
                    prop_assert_eq!(has(dirty, page), has(chunk, page) || has(rest, page));
                }
                prop_assert_eq!(rest.pages(), dirty.pages() - chunk.pages());
                dirty = rest;
            }
            prop_assert!((0..32).all(|page| !has(dirty, page) || !has(wanted, page)));
        }
    }
}
