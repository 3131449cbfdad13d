//! Page eviction.
//!
//! Between transactions, the least recently used pages are evicted until the cache fits its
//! configured size. Slightly more pages than necessary are evicted, to batch the messages to the
//! leader and the system calls. A running transaction keeps every page that it has accessed and may
//! exceed the limit.

use plurix_wire::PageNumber;
use plurix_wire::message::{PageRange, Request};

use super::{PageMemory, State, Station};

/// Each trim evicts an extra `1 / TRIM_DIVISOR` of the cache capacity.
const TRIM_DIVISOR: usize = 16;
/// Maximum number of extra pages evicted per trim.
const TRIM_PAGES_MAX: usize = 4096;

impl Station {
    /// Evicts `pages`, except those accessed by pipelined commits. Must be called between
    /// transactions.
    pub fn evict(
        &mut self,
        pages: impl IntoIterator<Item = PageNumber>,
        memory: &mut impl PageMemory,
    ) {
        assert!(self.is_between_transactions(), "a transaction is running");
        let release = |page: &_| !self.pipeline.accesses(*page) && self.cache.release(*page);
        let mut evicted: Vec<PageNumber> = pages.into_iter().filter(release).collect();
        if evicted.is_empty() {
            return;
        }
        evicted.sort_unstable();
        let ranges = PageRange::coalesce(evicted);
        ranges.iter().for_each(|range| memory.evict_range(*range));
        if matches!(self.state, State::Active) {
            self.request(Request::Evict { pages: ranges });
        }
    }

    /// Evicts the least recently used pages if the cache exceeds its capacity.
    pub(super) fn trim(&mut self, memory: &mut impl PageMemory) {
        let capacity = self.settings.cache_pages_max;
        let pages = self.cached_and_pending_pages();
        if pages > capacity {
            let slack = (capacity / TRIM_DIVISOR).clamp(1, TRIM_PAGES_MAX);
            let surplus = (pages - capacity + slack).min(self.cache.held_count());
            let victims = memory.eviction_candidates(surplus);
            self.evict(victims, memory);
        }
    }
}
