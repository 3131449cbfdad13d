//! Cache of pages snooped from the traffic between stations. A team checkpoint does not have to
//! upload a page that is in this cache.
//!
//! ```text
//!   snooped pages ───► cache of the most recent pages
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
    /// The digest of `bytes`, computed by the snooper.
    pub digest: Digest,
    /// The page's contents.
    pub bytes: Arc<PageBytes>,
}

/// A FIFO cache of snooped pages, keyed by page number and digest.
#[derive(Debug, Clone, Default)]
pub struct SnoopCache {
    pages: BTreeMap<(PageNumber, Digest), Arc<PageBytes>>,
    /// The keys in insertion order.
    order: VecDeque<(PageNumber, Digest)>,
}

impl SnoopCache {
    /// Inserts a page, and evicts the oldest pages in excess of `capacity`.
    pub fn insert(&mut self, snooped: SnoopedPage, capacity: usize) {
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

    /// Looks up the version of `page` that has this digest.
    pub(super) fn find(&self, page: PageNumber, digest: &Digest) -> Option<&Arc<PageBytes>> {
        if mutant::triggers(Mutant::TrustSnoopedPage) {
            let (first, last) = (Digest([0; 32]), Digest([u8::MAX; 32]));
            let mut candidates = self.pages.range((page, first)..=(page, last));
            return candidates.next().map(|(_, bytes)| bytes);
        }
        self.pages.get(&(page, *digest))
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
