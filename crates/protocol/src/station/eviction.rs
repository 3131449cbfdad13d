//! Eviction: which pages leave a station's memory. Between transactions it has as many as its settings allow: what was
//! used the longest ago is given up, a share more than must be, so that the leader and the system are told of many
//! pages at once. A running transaction keeps everything that it has touched, and may exceed that.

use plurix_wire::PageNumber;
use plurix_wire::message::{PageRange, Request};

use super::{PageMemory, State, Station, Transaction};

/// What is given up at once, as a share of the pages that the station may have.
const TRIM_DIVISOR: usize = 16;
/// The most that is given up at once beyond what must be.
const TRIM_PAGES_MAX: usize = 4096;

impl Station {
    /// Gives up pages, between transactions; not those that something in flight has touched.
    pub fn evict(
        &mut self,
        pages: impl IntoIterator<Item = PageNumber>,
        memory: &mut impl PageMemory,
    ) {
        assert!(
            matches!(self.transaction, Transaction::None),
            "evict between transactions"
        );
        let mut evicted: Vec<PageNumber> = pages
            .into_iter()
            .filter(|page| !self.pipeline.accesses(*page) && self.cache.release(*page))
            .collect();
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

    /// Gives up what was used the longest ago, if there is more than there should be.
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
