//! Handles whole blocks with one fault in a phase that has many faults, such as a transpose.
//!
//! A fault costs as much as the transfer of several pages, so observing each page does not pay
//! there. The state is kept per block. Unlike the [prefetcher](super::prefetch), this therefore
//! follows any number of interleaved sweeps.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *phase* is the interval between two
//! barriers of the program. A *sweep* is a series of faults that moves through memory in one
//! direction. A page is *lost* when another node takes it. A block's `history` records the losses,
//! and predicts when the pages are needed again.

use std::ops::Range;

use super::block::Block;
use super::block_table::Sweep;
use super::{ALL_PAGES, Cache, Fault};
use crate::{Access, Pages};

/// Number of faults in one phase that are observed individually.
const EXACT_FAULTS: u64 = 256;

impl Cache {
    /// Returns whether this phase has had too many faults to observe each page.
    pub(super) fn has_many_faults(&self) -> bool {
        self.arrived_phase.is_some() && self.phase_faults > EXACT_FAULTS
    }

    /// Returns whether another node has faulted on a block in this phase. The two nodes' parts of
    /// it may then be interleaved.
    fn has_other_node_faulted_on(&self, block_number: u64) -> bool {
        let Some(block) = self.blocks.by_number.get(&block_number) else {
            return false;
        };
        // A loss that no advance request explains is attributed to a fault.
        let lost = block.lost_since_barrier.get(self.barriers);
        let requested_in_advance = block.pushed_away.get(self.phase);
        lost & !requested_in_advance != 0
    }

    /// Records `fault`, and returns the pages to fetch for it, which are in its 64-page block and
    /// in the address range `mapping`.
    ///
    /// Normally, that is only the faulting page. After very many faults since the last barrier
    /// (`EXACT_FAULTS`), a fault in a sweep over memory also covers the similar pages ahead of it.
    pub(super) fn track_sweep_and_group(&mut self, fault: Fault, mapping: &Range<u64>) -> Pages {
        let page = Pages::at(fault.address);
        self.phase_faults += 1;

        // The direction comes from this phase's previous such fault in the block, or in the block
        // below. Without such a fault, there is no sweep.
        let Some(sweep) = self.blocks.track_sweep(page, fault.access, self.phase) else {
            return page;
        };

        // While faults are few, each page faults on its own, so that its use is observed.
        if !self.has_many_faults() {
            return page;
        }
        let block = &self.blocks.by_number[&page.block];
        let in_mapping = Pages::within(page.block, mapping).mask;
        let mut companions = companions_in_sweep(block, page.mask, fault.access, sweep);

        // If another node works in the same block, the group must not take that node's pages. Those
        // that have arrived already are safe, as when the nodes update an array one after another.
        if self.has_other_node_faulted_on(page.block) {
            companions &= block.permitted(fault.access);
        }
        page.with(page.mask | (companions & in_mapping))
    }
}

/// Returns the mask of the pages of `block` that a `sweep` over memory will probably need after its
/// fault on `page` (a mask with one bit): those ahead of `page` that are similar to it.
fn companions_in_sweep(block: &Block, page: u64, access: Access, sweep: Sweep) -> u64 {
    // The history tests its predictions with a few pages. Those must fault one by one, because
    // only a fault shows that a page is really used.
    let under_test = block.history.checked;
    if under_test & page != 0 {
        return 0;
    }

    let similar = similar_pages(block, page, access, sweep);
    // Contended pages bounce between nodes, so they are fetched only on demand.
    pages_ahead(page, sweep) & similar & !block.contended & !under_test
}

/// Returns the mask of the pages of `block` that are in the same situation as `page`: other nodes
/// have taken them in the same phase, or they are also about to be written for the first time.
fn similar_pages(block: &Block, page: u64, access: Access, sweep: Sweep) -> u64 {
    if let Some(lost_together) = block.history.lost_together_with(page, access) {
        return lost_together;
    }
    // A fault in the block below is weak evidence of a sweep, which suffices only for a lost page.
    if matches!(sweep, Sweep::EnteringFromBelow) {
        return 0;
    }
    let never_written = !block.ever_writable;
    let is_first_write = access == Access::Write && never_written & page != 0;
    if is_first_write { never_written } else { 0 }
}

/// Returns the mask of the pages of a block that `sweep` has yet to pass when it faults on `page`.
fn pages_ahead(page: u64, sweep: Sweep) -> u64 {
    // Subtracting one from a single bit sets all bits below it.
    let lower_pages = page - 1;
    match sweep {
        Sweep::Descending => lower_pages,
        Sweep::Ascending => !lower_pages,
        // This is the block's first fault, so the whole block is ahead.
        Sweep::EnteringFromBelow => ALL_PAGES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PAGE_BYTES;
    use crate::cache::testing::{ARRAY, Cluster};

    /// Makes `node` read and then write each page of the array. Returns the number of faults.
    fn update_array(cluster: &mut Cluster, node: usize) -> u64 {
        let mut faults = 0;
        for address in ARRAY.step_by(PAGE_BYTES as usize) {
            for access in [Access::Read, Access::Write] {
                faults += cluster.access(node, address, access);
            }
        }
        faults
    }

    #[test]
    fn an_array_that_returns_within_a_phase_does_not_fault_page_by_page() {
        let mut cluster = Cluster::new();
        cluster.pass_barrier();
        update_array(&mut cluster, 0);
        update_array(&mut cluster, 1);
        let faults = update_array(&mut cluster, 0);
        // Without groups, each page faults twice.
        assert!(faults < ARRAY.end / PAGE_BYTES, "{faults} faults");
    }
}
