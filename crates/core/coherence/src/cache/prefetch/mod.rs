//! Predicts which pages the threads access after a fault, so that one round trip fetches them too.

mod markov;
mod sequential;
mod stride;

use crate::{Access, PAGE_BYTES, Pages};
pub(super) use markov::Markov;
use sequential::Sequential;
use stride::Strides;

/// Number of tracked streams. Each thread of a node may sweep over several arrays.
const STREAMS: usize = 64;
/// A fault that fetches this many consecutive pages is not examined for a stride.
const SWEEP_MIN: u32 = 8;

/// The two prefetchers that extrapolate the addresses of recent faults.
#[derive(Debug, Default)]
pub(super) struct AddressPredictor {
    sequential: Sequential,
    strides: Strides,
}

impl AddressPredictor {
    /// Trains both prefetchers with a fault at `address`, and appends the pages that they predict
    /// to `wanted`, whose entries each cover one 64-page block.
    ///
    /// `group` has the pages that the fault fetches anyway. `cached_below` is the number of cached
    /// pages directly below `address`, which a sequential sweep passes without a fault.
    pub(super) fn add_predictions(
        &mut self,
        wanted: &mut Vec<Pages>,
        address: u64,
        access: Access,
        group: Pages,
        cached_below: u32,
    ) {
        // The sequential prefetcher predicts `window` consecutive page numbers. A descending sweep
        // can reach negative numbers, which the conversion drops.
        let sweep = self.sequential.on_fault(address, access, cached_below);
        for page_number in sweep.positions().flat_map(u64::try_from) {
            push_merging(wanted, Pages::at(page_number * PAGE_BYTES));
        }

        // The faults of a long sequential sweep are equally spaced too. They are hidden from the
        // stride prefetcher, which would mistake them for a stride.
        let sweep_pages = sweep.window.max(group.mask.count_ones());
        if sweep_pages < SWEEP_MIN {
            for predicted_address in self.strides.on_fault(address, access) {
                push_merging(wanted, Pages::at(predicted_address));
            }
        }
    }
}

/// Adds `page` to the last entry of `list` if that is in the same block, or else as a new entry.
fn push_merging(list: &mut Vec<Pages>, page: Pages) {
    match list.last_mut() {
        Some(last) if last.block == page.block => last.mask |= page.mask,
        _ => list.push(page),
    }
}
