//! Handles whole blocks with one fault in a phase that has many faults, such as a transpose.
//!
//! A fault costs as much as the transfer of several pages, so observing each page does not pay
//! there. The state is kept per block. Unlike the [prefetcher](super::prefetch), this therefore
//! follows any number of interleaved sweeps.

use std::ops::Range;

use super::block::Block;
use super::{Cache, Fault};
use crate::{Access, Pages};

/// Number of faults in one phase that are observed individually.
const EXACT_FAULTS: u64 = 256;

impl Cache {
    pub(super) fn is_bulk(&self) -> bool {
        self.arrived.is_some() && self.phase_faults > EXACT_FAULTS
    }

    /// Returns whether another node has faulted on `block` in this phase. The two nodes' parts of
    /// it may then be interleaved.
    fn is_disputed(&self, block: u64) -> bool {
        let taken = |it: &Block| it.lost.get(self.barriers) & !it.pushed.get(self.phase);
        self.blocks.get(&block).is_some_and(|it| taken(it) != 0)
    }

    /// Returns the pages of `mapping` that `fault` stands for. If it continues a sweep, those are
    /// the pages ahead of it in its block that were lost together, or have never been written.
    pub(super) fn group(&mut self, fault: Fault, mapping: &Range<u64>) -> Pages {
        let (page, access, phase) = (Pages::at(fault.address), fault.access, self.phase);
        self.phase_faults += 1;
        let has_faulted = |number| {
            let block = self.blocks.get(&number);
            block.is_some_and(|it| it.latest_fault[access as usize].0 == phase)
        };
        let is_bulk = self.is_bulk() && !self.is_disputed(page.block);
        let is_entered = has_faulted(page.block.wrapping_sub(1));
        let block = self.block(page);
        let latest = &mut block.latest_fault[access as usize];
        let (previous_phase, previous) = std::mem::replace(latest, (phase, page.mask));
        let lost = block.history.lost_with(page.mask, access);
        let ahead = match previous_phase == phase {
            // A check must find out exactly which pages are used.
            _ if !is_bulk || block.history.checked & page.mask != 0 => 0,
            true if previous > page.mask => page.mask - 1,
            true => !(page.mask - 1),
            false if is_entered && lost.is_some() => !0,
            false => 0,
        };
        let is_new = access == Access::Write && block.written & page.mask == 0;
        let similar = lost.unwrap_or(!block.written * u64::from(is_new));
        let allowed =
            Pages::within(page.block, mapping).mask & !block.contended & !block.history.checked;
        page.with(page.mask | ahead & similar & allowed)
    }

    /// Requests the lost pages of the next block, if the `group` of `fault` extends to it. Their
    /// use is observed.
    pub(super) fn read_ahead(&mut self, fault: Fault, group: Pages, mapping: &Range<u64>) {
        let (next, phase) = (Pages::within(group.block + 1, mapping), self.phase);
        if group.mask.leading_ones() > 1
            && !self.is_disputed(next.block)
            && let Some(block) = self.blocks.get(&next.block)
            && let Some(lost) = block.history.lost_with(1, fault.access)
        {
            let mask = next.mask & lost & !block.pushed.get(phase);
            self.prefetch(next.with(mask), fault.access.into());
        }
    }
}
