//! Handles whole blocks with one fault in a phase that has many faults, such as a transpose.
//!
//! A fault costs as much as the transfer of several pages, so observing each page does not pay
//! there. The state is kept per block. Unlike the [prefetcher](super::prefetch), this therefore
//! follows any number of interleaved sweeps.

use std::ops::Range;

use super::block::{Block, LatestFault};
use super::{Cache, Fault};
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

    /// Counts `fault`, and returns the pages of `mapping` that it stands for. If it continues a
    /// sweep in a bulk phase, those are the pages ahead of it in its block that were lost together,
    /// or have never been written. Otherwise, it stands only for its own page.
    pub(super) fn group(&mut self, fault: Fault, mapping: &Range<u64>) -> Pages {
        let page = Pages::at(fault.address);
        let access = fault.access;
        let phase = self.phase;
        self.phase_faults += 1;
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
        // The check of a rule must find out exactly which pages are used.
        if !is_bulk || block.history.checked & page.mask != 0 {
            return page;
        }

        let lost_together = block.history.lost_with(page.mask, access);
        let lower_pages = page.mask - 1;
        let ahead = if previous.phase == phase {
            let is_descending = previous.page > page.mask;
            if is_descending {
                lower_pages
            } else {
                !lower_pages
            }
        } else if follows_lower_block && lost_together.is_some() {
            !0
        } else {
            0
        };
        let is_first_write = access == Access::Write && block.written & page.mask == 0;
        let similar = match lost_together {
            Some(lost) => lost,
            None if is_first_write => !block.written,
            None => 0,
        };
        let allowed =
            Pages::within(page.block, mapping).mask & !block.contended & !block.history.checked;
        page.with(page.mask | (ahead & similar & allowed))
    }

    /// Requests the lost pages of the next block, if the `group` of `fault` extends to it. Their
    /// use is observed.
    pub(super) fn read_ahead(&mut self, fault: Fault, group: Pages, mapping: &Range<u64>) {
        const FIRST_PAGE: u64 = 1;
        let next = Pages::within(group.block + 1, mapping);
        let reaches_end_of_block = group.mask.leading_ones() > 1;
        if reaches_end_of_block
            && !self.is_disputed(next.block)
            && let Some(block) = self.blocks.get(&next.block)
            && let Some(lost) = block.history.lost_with(FIRST_PAGE, fault.access)
        {
            let mask = next.mask & lost & !block.pushed.get(self.phase);
            self.prefetch(next.with(mask), fault.access.into());
        }
    }
}
