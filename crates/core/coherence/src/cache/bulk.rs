//! Handles whole blocks with one fault in a phase that has many faults, such as a transpose.
//!
//! A fault costs as much as the transfer of several pages, so observing each page does not pay
//! there. The state is kept per block. Unlike the [prefetcher](super::prefetch), this therefore
//! follows any number of interleaved sweeps.

use std::ops::Range;

use super::block::{Block, LatestFault};
use super::{ALL_PAGES, Cache, Fault};
use crate::{Access, Pages};

/// Number of faults in one phase that are observed individually.
const EXACT_FAULTS: u64 = 256;

/// How the faults of the current phase move through a block.
#[derive(Debug, Clone, Copy)]
enum Sweep {
    Ascending,
    Descending,
    /// This is the block's first fault, and the block below has had one.
    EnteringFromBelow,
}

impl Cache {
    /// Returns whether this phase has had too many faults to observe each page.
    pub(super) fn is_bulk(&self) -> bool {
        self.arrived_phase.is_some() && self.phase_faults > EXACT_FAULTS
    }

    /// Returns whether another node has faulted on `block` in this phase. The two nodes' parts of
    /// it may then be interleaved.
    fn is_shared_in_phase(&self, block: u64) -> bool {
        let taken =
            |it: &Block| it.lost_since_barrier.get(self.barriers) & !it.pushed_away.get(self.phase);
        self.blocks.get(&block).is_some_and(|it| taken(it) != 0)
    }

    /// Records `fault`, and returns the pages to fetch for it, which are in its 64-page block and
    /// in the address range `mapping`.
    ///
    /// Normally, that is only the faulting page. After very many faults since the last barrier
    /// (`is_bulk`), a fault in a sweep over memory also covers the similar pages ahead of it.
    pub(super) fn record_and_group(&mut self, fault: Fault, mapping: &Range<u64>) -> Pages {
        let page = Pages::at(fault.address);
        self.phase_faults += 1;
        let Some(sweep) = self.track_sweep(page, fault.access) else {
            return page;
        };

        // If another node works in the same block, a group could include that node's pages.
        if !self.is_bulk() || self.is_shared_in_phase(page.block) {
            return page;
        }
        let block = &self.blocks[&page.block];
        let in_mapping = Pages::within(page.block, mapping).mask;
        let companions = companions_in_sweep(block, page.mask, fault.access, sweep);
        page.with(page.mask | (companions & in_mapping))
    }

    /// Stores `page` as the latest one in its 64-page block that has faulted for `access`. Returns
    /// the direction in which the threads seem to sweep over memory, or `None` if neither this
    /// block nor the one below has had such a fault in this phase (since the last barrier).
    fn track_sweep(&mut self, page: Pages, access: Access) -> Option<Sweep> {
        let phase = self.phase;
        let block_below = self.blocks.get(&page.block.wrapping_sub(1));
        let has_faulted_below =
            block_below.is_some_and(|block| block.latest_fault[access].phase == phase);

        let latest = &mut self.block(page).latest_fault[access];
        let previous = *latest;
        *latest = LatestFault {
            phase,
            page: page.mask,
        };

        if previous.phase != phase {
            return has_faulted_below.then_some(Sweep::EnteringFromBelow);
        }

        // Each mask has one bit, so a larger mask is a higher page.
        if previous.page > page.mask {
            Some(Sweep::Descending)
        } else {
            Some(Sweep::Ascending)
        }
    }

    /// Prefetches pages of the next 64-page block if a sweep over memory is about to enter it. That
    /// is assumed if `group`, the pages fetched for `fault`, reaches the end of its own block.
    ///
    /// The sweep probably needs the pages that other nodes took together with the next block's
    /// first page. Only those in the address range `mapping` are requested.
    pub(super) fn read_ahead(&mut self, fault: Fault, group: Pages, mapping: &Range<u64>) {
        // The mask of the first page of a block.
        const FIRST_PAGE: u64 = 1;
        let next = Pages::within(group.block + 1, mapping);

        // The highest bits of a mask are the last pages. The last page alone is not a sweep.
        let reaches_end_of_block = group.mask.leading_ones() > 1;
        if !reaches_end_of_block {
            return;
        }

        // Leave the block alone if another node has faulted on it since the last barrier.
        if self.is_shared_in_phase(next.block) {
            return;
        }
        if let Some(block) = self.blocks.get(&next.block)
            && let Some(lost_together) = block.history.lost_together_with(FIRST_PAGE, fault.access)
        {
            let needed_by_others = block.pushed_away.get(self.phase);
            let wanted = next.mask & lost_together & !needed_by_others;
            self.prefetch(next.with(wanted), fault.access.into());
        }
    }
}

/// Returns the mask of the pages of `block` that a `sweep` over memory will probably need after its
/// fault on `page` (a mask with one bit): those ahead of `page` that have the same past.
fn companions_in_sweep(block: &Block, page: u64, access: Access, sweep: Sweep) -> u64 {
    // These pages must fault one by one, to show whether an earlier prediction for them holds.
    let under_test = block.history.checked;
    if under_test & page != 0 {
        return 0;
    }

    // The pages that other nodes took between the same two barriers as `page`, if they took it.
    let lost_together = block.history.lost_together_with(page, access);

    let lower_pages = page - 1;
    let ahead = match sweep {
        Sweep::Descending => lower_pages,
        Sweep::Ascending => !lower_pages,
        Sweep::EnteringFromBelow if lost_together.is_some() => ALL_PAGES,
        Sweep::EnteringFromBelow => 0,
    };

    let never_written = !block.ever_writable;
    let is_first_write = access == Access::Write && never_written & page != 0;
    let same_past = match lost_together {
        Some(pages) => pages,
        None if is_first_write => never_written,
        None => 0,
    };

    // Contended pages bounce between nodes, so they are fetched only on demand.
    ahead & same_past & !block.contended & !under_test
}
