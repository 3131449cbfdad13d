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

impl Cache {
    /// Returns whether this phase has had too many faults to observe each page.
    pub(super) fn is_bulk(&self) -> bool {
        self.arrived.is_some() && self.phase_faults > EXACT_FAULTS
    }

    /// Returns whether another node has faulted on `block` in this phase. The two nodes' parts of
    /// it may then be interleaved.
    fn is_disputed(&self, block: u64) -> bool {
        let taken = |it: &Block| it.lost.get(self.barriers) & !it.pushed.get(self.phase);
        self.blocks.get(&block).is_some_and(|it| taken(it) != 0)
    }

    /// Records `fault`, and returns its *group*: the pages of its 64-page block, within the address
    /// range `mapping`, that are treated as if they had faulted too.
    ///
    /// Normally, that is only the faulting page. In a *bulk phase* (an interval between barriers
    /// with very many faults), one fault per page is too slow. A fault that continues a sweep then
    /// also covers the pages ahead of it that have the same history.
    pub(super) fn record_and_group(&mut self, fault: Fault, mapping: &Range<u64>) -> Pages {
        let page = Pages::at(fault.address);
        let access = fault.access;
        let phase = self.phase;
        self.phase_faults += 1;

        // A block on which another node has faulted in this phase is disputed. It is not grouped,
        // because the two nodes' pages may be interleaved.
        let is_bulk = self.is_bulk() && !self.is_disputed(page.block);
        let lower_block = self.blocks.get(&page.block.wrapping_sub(1));
        let follows_lower_block =
            lower_block.is_some_and(|it| it.latest_fault[access].phase == phase);

        let block = self.block(page);
        let previous = block.latest_fault[access];
        block.latest_fault[access] = LatestFault {
            phase,
            page: page.mask,
        };

        // A page that is being checked tests whether a learned prediction still holds. That test
        // must find out exactly which pages are used, so such a page is never grouped.
        if !is_bulk || block.history.checked & page.mask != 0 {
            return page;
        }

        let lost_together = block.history.lost_with(page.mask, access);
        let lower_pages = page.mask - 1;

        // The direction of the sweep follows from the previous fault in this block. A sweep that
        // enters from the block below has the whole block ahead of it. Otherwise, there is no
        // sweep.
        let ahead = if previous.phase == phase {
            let is_descending = previous.page > page.mask;
            if is_descending {
                lower_pages
            } else {
                !lower_pages
            }
        } else if follows_lower_block && lost_together.is_some() {
            ALL_PAGES
        } else {
            0
        };

        // Pages are similar if another node took them in the same phase, or, for a first write, if
        // they have never been written either.
        let is_first_write = access == Access::Write && block.written & page.mask == 0;
        let similar = match lost_together {
            Some(lost) => lost,
            None if is_first_write => !block.written,
            None => 0,
        };

        // Contended pages bounce between nodes, so they are fetched only on demand.
        let allowed =
            Pages::within(page.block, mapping).mask & !block.contended & !block.history.checked;
        page.with(page.mask | (ahead & similar & allowed))
    }

    /// Prefetches the next 64-page block if a sweep is about to enter it, which is assumed if
    /// `group`, the pages that are fetched for `fault`, reaches the end of its own block.
    ///
    /// Only those pages within the address range `mapping` are requested that this node has lost in
    /// the same phase as the next block's first page, and has not used since.
    pub(super) fn read_ahead(&mut self, fault: Fault, group: Pages, mapping: &Range<u64>) {
        // The mask of the first page of a block.
        const FIRST_PAGE: u64 = 1;
        let next = Pages::within(group.block + 1, mapping);

        // The highest bits of a mask are the last pages. The last page alone is not a sweep.
        let reaches_end_of_block = group.mask.leading_ones() > 1;

        // A block is disputed if another node has faulted on it in this phase. Prefetching it could
        // take pages that this other node is using.
        if reaches_end_of_block
            && !self.is_disputed(next.block)
            && let Some(block) = self.blocks.get(&next.block)
            && let Some(lost) = block.history.lost_with(FIRST_PAGE, fault.access)
        {
            // The same applies to the pages that were pushed to another node for this phase.
            let mask = next.mask & lost & !block.pushed.get(self.phase);
            self.prefetch(next.with(mask), fault.access.into());
        }
    }
}
