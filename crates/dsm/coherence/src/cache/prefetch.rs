//! Predicts which pages to request together with a faulting page.
//!
//! - *Spatial:* once most of an aligned group of pages has been fetched recently, the rest follows.
//! - *Sequential:* a run of fetched pages is doubled, and continues into whole blocks.
//! - *Temporal:* an iterative program gets the pages that followed the same fault last time.

use std::collections::BTreeMap;

use crate::{Access, Micros, Pages};

/// Fetches that are further apart than this belong to different sweeps over a block, if a page was
/// lost in between.
const SWEEP: Micros = 20_000;
/// A prefetched page causes no fault, so its use cannot be observed. After this many sweeps, the
/// temporal prediction is therefore discarded and learned again.
const RELEARN_AFTER: u32 = 16;
/// Maximum number of blocks that a sequential sweep fetches ahead of the faulting one.
const BLOCKS_AHEAD_MAX: u64 = 8;

#[derive(Debug, Clone, Copy, Default)]
struct History {
    /// The pages that were fetched in the current sweep, and in the previous one.
    current: u64,
    previous: u64,
    sweeps: u32,
    faults: u32,
    /// Whether a page of the current sweep has been lost.
    is_broken: bool,
    fetched_at: Micros,
    /// Number of consecutive blocks, up to this one, that were fetched completely.
    streak: u64,
}

#[derive(Debug, Default)]
pub(super) struct Prefetcher(BTreeMap<(u64, Access), History>);

impl Prefetcher {
    /// Returns the pages to fetch for a fault on `page`, starting with those in its block.
    pub(super) fn on_fault(&mut self, page: Pages, access: Access, now: Micros) -> Vec<Pages> {
        let stream = self.stream(page, access, now);
        let history = self.0.entry((page.block, access)).or_default();
        if (history.current & page.mask != 0)
            || (history.is_broken && now > history.fetched_at + SWEEP)
        {
            history.is_broken = false;
            history.sweeps += 1;
            let is_trusted = !history.sweeps.is_multiple_of(RELEARN_AFTER);
            history.previous = history.current * u64::from(is_trusted);
            history.current = 0;
        }
        let mut mask = run_from(history.previous | page.mask, page.mask);
        mask |= dense_group(history.current | page.mask, page.mask);
        mask |= continue_run(history.current, page.mask);
        history.current |= mask;
        history.faults = history.faults.saturating_add(1);
        (history.fetched_at, history.streak) = (now, 1);
        let Some((step, streak)) = stream else {
            return vec![page.with(mask)];
        };
        let distances = 0..=(streak / 2).min(BLOCKS_AHEAD_MAX);
        let fetch = |distance: u64| {
            let block = page.block.checked_add_signed(step * distance as i64)?;
            let history = self.0.entry((block, access)).or_default();
            (history.current, history.fetched_at) = (!0, now);
            history.streak = streak + distance + 1;
            Some(Pages { block, mask: !0 })
        };
        distances.filter_map(fetch).collect()
    }

    pub(super) fn on_loss(&mut self, pages: Pages) {
        for (_, history) in self
            .0
            .range_mut((pages.block, Access::Read)..=(pages.block, Access::Write))
        {
            history.is_broken |= history.current & pages.mask != 0;
        }
    }

    /// Returns whether threads have faulted on the block of `page` several times.
    pub(super) fn is_busy(&self, page: Pages, access: Access) -> bool {
        self.0
            .get(&(page.block, access))
            .is_some_and(|it| it.faults >= 2)
    }

    /// If `page` continues a sequential sweep, returns the sweep's direction and length in blocks.
    fn stream(&self, page: Pages, access: Access, now: Micros) -> Option<(i64, u64)> {
        let step = if page.mask.trailing_zeros() < 32 {
            1
        } else {
            -1
        };
        let own = self
            .0
            .get(&(page.block, access))
            .copied()
            .unwrap_or_default();
        let behind = self
            .0
            .get(&(page.block.checked_add_signed(-step)?, access))?;
        let is_recent = now <= behind.fetched_at + SWEEP && behind.fetched_at >= own.fetched_at;
        (is_recent && behind.current.count_ones() >= 48).then_some((step, behind.streak))
    }
}

/// Returns the consecutive set bits of `mask` that start at `bit`.
fn run_from(mask: u64, bit: u64) -> u64 {
    mask & !mask.wrapping_add(bit)
}

/// Returns `bit`, and as many bits above it as `mask` has consecutive ones directly below it.
fn continue_run(mask: u64, bit: u64) -> u64 {
    let position = bit.trailing_zeros();
    let length = mask.unbounded_shl(64 - position).leading_ones() + 1;
    !u64::MAX.unbounded_shl(length) << position
}

/// Returns the largest aligned group of pages around `bit` of which `mask` has more than half.
fn dense_group(mask: u64, bit: u64) -> u64 {
    let group = |size: u32| (u64::MAX >> (64 - size)) << (bit.trailing_zeros() & !(size - 1));
    let is_dense = |size: &u32| (mask & group(*size)).count_ones() > size / 2;
    [64, 32, 16, 8, 4]
        .into_iter()
        .find(is_dense)
        .map_or(bit, group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PAGE_BYTES;

    /// Reads `pages` with an empty cache. Returns the numbers of faults and of fetched pages.
    fn sweep(prefetcher: &mut Prefetcher, pages: impl Iterator<Item = u64>) -> (usize, usize) {
        let (mut cached, mut faults) = (std::collections::BTreeSet::new(), 0);
        for address in pages.map(|it| it * PAGE_BYTES) {
            if !cached.contains(&address) {
                faults += 1;
                let fetched = prefetcher.on_fault(Pages::at(address), Access::Read, 1);
                cached.extend(fetched.into_iter().flat_map(Pages::addresses));
            }
        }
        (faults, cached.len())
    }

    #[test]
    fn a_sweep_in_either_direction_causes_few_faults() {
        let pages = 6400..12800;
        assert!(sweep(&mut Prefetcher::default(), pages.clone()).0 < 50);
        assert!(sweep(&mut Prefetcher::default(), pages.rev()).0 < 50);
    }

    #[test]
    fn a_repeated_boundary_row_is_fetched_with_one_fault() {
        let mut prefetcher = Prefetcher::default();
        assert_eq!(sweep(&mut prefetcher, 70..77), (3, 7));
        assert_eq!(sweep(&mut prefetcher, 70..77), (1, 7));
    }
}
