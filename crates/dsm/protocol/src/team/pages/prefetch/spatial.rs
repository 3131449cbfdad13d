//! Spatial prefetcher, for unordered misses that are close together. A tree traversal, for example,
//! eventually touches most pages of the tree. After a few misses in a cluster of pages, the next
//! miss fetches the rest of the cluster.

use plurix_wire::PageNumber;
use rustc_hash::FxHashMap;

use crate::team::Settings;

/// Miss counts per cluster since the last barrier.
#[derive(Clone, Default)]
pub(in crate::team) struct SpatialPrefetcher {
    misses: FxHashMap<u32, u8>,
}

impl SpatialPrefetcher {
    /// Records a miss and returns whether to prefetch the rest of its cluster.
    pub(in crate::team) fn record_miss(&mut self, page: PageNumber, settings: &Settings) -> bool {
        let cluster = page.0 / settings.cluster_pages;
        let misses = self.misses.entry(cluster).or_default();
        *misses = misses.saturating_add(1);
        *misses > settings.cluster_miss_threshold
    }

    /// Clears the counts at a barrier, where the access pattern may change.
    pub(in crate::team) fn reset(&mut self) {
        self.misses.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn third_miss_in_a_cluster_prefetches_the_rest() {
        let mut prefetcher = SpatialPrefetcher::default();
        let record = |page| prefetcher.record_miss(PageNumber(page), &Settings::default());
        let is_dense = [3, 40, 14, 90, 7].map(record);
        assert_eq!(is_dense, [false, false, false, false, true]);
        prefetcher.reset();
        assert!(!prefetcher.record_miss(PageNumber(7), &Settings::default()));
    }
}
