//! Cache of pages snooped from the traffic between stations. A team checkpoint does not have to
//! upload a page that is in this cache.
//!
//! ```text
//!   Event::Snooped ──► cache of the most recent pages
//!                         ▲ lookup
//!   (page, digest) list ──┴─ hit ───► added to the shard, as if uploaded
//!                            miss ──► requested from the station ──► uploaded
//! ```
//!
//! **Invariant**: a cached page is used only if its digest equals the one that the station sent for
//! this checkpoint. A stale, forged or corrupt page therefore cannot enter a checkpoint.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Digest, PageBytes, PageNumber};

/// A page snooped from the traffic between stations.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SnoopedPage {
    /// The page number claimed by the sender.
    pub page: PageNumber,
    /// The digest of `bytes`, computed by the driver.
    pub digest: Digest,
    /// The page's contents.
    pub bytes: Arc<PageBytes>,
}

/// A FIFO cache of snooped pages, keyed by page number and digest.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct SnoopCache {
    pages: BTreeMap<(PageNumber, Digest), Arc<PageBytes>>,
    /// The keys in insertion order.
    order: VecDeque<(PageNumber, Digest)>,
    /// Number of lookups since the last heap checkpoint.
    lookups: u64,
    /// Number of cache misses since the last heap checkpoint.
    misses: u64,
}

impl SnoopCache {
    /// Inserts a page, and evicts the oldest pages in excess of `capacity`.
    pub(super) fn insert(&mut self, snooped: SnoopedPage, capacity: usize) {
        let key = (snooped.page, snooped.digest);
        if self.pages.insert(key, snooped.bytes).is_none() {
            self.order.push_back(key);
        }
        while self.order.len() > capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.pages.remove(&oldest);
        }
    }

    /// Like [`find`](Self::find), but counts toward the hit rate.
    pub(super) fn look_up(&mut self, page: PageNumber, digest: &Digest) -> Option<Arc<PageBytes>> {
        let found = self.find(page, digest).cloned();
        self.lookups += 1;
        self.misses += u64::from(found.is_none());
        found
    }

    /// Looks up the version of `page` that has this digest.
    fn find(&self, page: PageNumber, digest: &Digest) -> Option<&Arc<PageBytes>> {
        if mutant::triggers(Mutant::TrustSnoopedPage) {
            let (first, last) = (Digest([0; 32]), Digest([u8::MAX; 32]));
            let mut candidates = self.pages.range((page, first)..=(page, last));
            return candidates.next().map(|(_, bytes)| bytes);
        }
        self.pages.get(&(page, *digest))
    }

    /// Returns the hit rate in percent and resets the counters. Returns `None` if there were no
    /// lookups.
    pub(super) fn take_hit_percent(&mut self) -> Option<u8> {
        let lookups = std::mem::take(&mut self.lookups);
        let misses = std::mem::take(&mut self.misses);
        (lookups > 0).then(|| (100 * (lookups - misses) / lookups) as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snooped_page(page: u32, value: u8) -> SnoopedPage {
        SnoopedPage {
            page: PageNumber(page),
            digest: Digest([value; 32]),
            bytes: Arc::new([value; plurix_wire::PAGE_BYTES]),
        }
    }

    #[test]
    fn cache_keeps_newest_pages_by_number_and_digest() {
        let mut cache = SnoopCache::default();
        for (page, value) in [(1, 1), (2, 1), (1, 2), (1, 2), (3, 3)] {
            cache.insert(snooped_page(page, value), 3);
        }
        let has = |page, value| {
            let found = cache.find(PageNumber(page), &Digest([value; 32]));
            found.map(|bytes| bytes[0]) == Some(value)
        };
        assert!(has(2, 1) && has(1, 2) && has(3, 3));
        assert!(!has(1, 1), "the oldest page must be evicted");
        assert!(!has(2, 2), "a different digest must not match");
    }
}
