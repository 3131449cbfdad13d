//! Tracks the last commit that wrote each cache line of recently written pages.

use plurix_wire::{CACHE_LINES_PER_PAGE, CacheLineMask, CommitNumber, PageNumber};

/// The last writer of each cache line, for a bounded number of pages. Pages are replaced with the
/// clock algorithm (Corbató 1968).
#[derive(Debug, Clone, Hash)]
pub(crate) struct CacheLineWriters {
    slots: Vec<Writers>,
    capacity: usize,
    hand: usize,
}

#[derive(Debug, Clone, Hash)]
struct Writers {
    page: PageNumber,
    touched: bool,
    /// The last commit that wrote all cache lines, which supersedes older entries of `last`.
    whole: CommitNumber,
    /// Stored inline, because small allocations among the page frames would keep the allocator from
    /// returning discarded frames to the system.
    last: [CommitNumber; CACHE_LINES_PER_PAGE],
    /// The page's version when tracking began, which stands in for all earlier writers.
    baseline: CommitNumber,
}

impl CacheLineWriters {
    pub(crate) fn new(capacity: usize) -> Self {
        assert!(capacity > 0, "recent_pages must be at least 1");
        Self {
            slots: Vec::new(),
            capacity,
            hand: 0,
        }
    }

    pub(crate) fn touch(&mut self, slot: u32) {
        self.slots[slot as usize].touched = true;
    }

    /// Allocates a slot for `page`. Returns the slot and the page that was evicted from it, if any.
    pub(crate) fn allocate(&mut self, page: PageNumber) -> (u32, Option<PageNumber>) {
        if self.slots.len() < self.capacity {
            self.slots.push(Writers {
                page,
                touched: true,
                whole: CommitNumber(0),
                last: [CommitNumber(0); CACHE_LINES_PER_PAGE],
                baseline: CommitNumber(0),
            });
            return ((self.slots.len() - 1) as u32, None);
        }
        loop {
            let slot = self.hand;
            self.hand = (self.hand + 1) % self.slots.len();
            let writers = &mut self.slots[slot];
            if !std::mem::take(&mut writers.touched) {
                writers.touched = true;
                let evicted = std::mem::replace(&mut writers.page, page);
                return (slot as u32, Some(evicted));
            }
        }
    }

    /// Records that commit `number` wrote `lines`. For a newly tracked page, `baseline` is its
    /// previous version, which initializes all of its cache lines.
    pub(crate) fn record(
        &mut self,
        slot: u32,
        baseline: Option<CommitNumber>,
        lines: CacheLineMask,
        number: CommitNumber,
    ) {
        let writers = &mut self.slots[slot as usize];
        if let Some(baseline) = baseline {
            writers.last.fill(baseline);
            (writers.whole, writers.baseline) = (baseline, baseline);
        }
        match lines {
            CacheLineMask::ALL => writers.whole = number,
            _ => lines.indices().for_each(|line| writers.last[line] = number),
        }
    }

    /// Returns the commit that last wrote cache line `line`, if it is known exactly.
    pub(crate) fn last(&self, slot: u32, line: usize) -> Option<CommitNumber> {
        let writers = &self.slots[slot as usize];
        let last = writers.last[line].max(writers.whole);
        (last != writers.baseline).then_some(last)
    }

    pub(crate) fn written_since(&self, slot: u32, snapshot: CommitNumber) -> CacheLineMask {
        let Writers { whole, last, .. } = &self.slots[slot as usize];
        if *whole > snapshot {
            return CacheLineMask::ALL;
        }
        CacheLineMask((0..CACHE_LINES_PER_PAGE).fold(0, |mask, line| {
            mask | u64::from(last[line] > snapshot) << line
        }))
    }
}
