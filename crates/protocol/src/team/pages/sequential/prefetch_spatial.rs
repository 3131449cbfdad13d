//! Misses that lie close together, in no order: a program that goes through a tree comes to most pages of it sooner or
//! later. Where some pages of a block were missed, the rest of it is asked for with the next one.

use std::fmt;

use plurix_wire::PageNumber;
use rustc_hash::FxHashMap;

/// Pages in a block, a power of two.
pub(super) const CLUSTER_PAGES: u32 = 16;
/// So many of them are missed by themselves.
const MISS_THRESHOLD: u8 = 2;

/// One station's misses since the last barrier. It prints nothing, as [`SequentialPrefetcher`](crate::team::pages::prefetch_sequential::SequentialPrefetcher) do not.
#[derive(Clone, Default)]
pub(super) struct SpatialPrefetcher {
    misses: FxHashMap<u32, u8>,
}

impl SpatialPrefetcher {
    /// A page is missed; returns whether the rest of its block shall be asked for with it.
    pub(super) fn record_miss(&mut self, page: PageNumber) -> bool {
        let misses = self.misses.entry(page.0 / CLUSTER_PAGES).or_default();
        *misses = misses.saturating_add(1);
        *misses > MISS_THRESHOLD
    }

    /// The program does something else from now on.
    pub(super) fn reset(&mut self) {
        self.misses.clear();
    }
}

impl fmt::Debug for SpatialPrefetcher {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn third_miss_in_a_cluster_prefetches_the_rest() {
        let mut prefetcher = SpatialPrefetcher::default();
        let mut is_dense = |page| prefetcher.record_miss(PageNumber(page));
        assert_eq!(
            [3, 40, 14, 90, 7].map(&mut is_dense),
            [false, false, false, false, true]
        );
        prefetcher.reset();
        assert!(!prefetcher.record_miss(PageNumber(7)));
    }
}
