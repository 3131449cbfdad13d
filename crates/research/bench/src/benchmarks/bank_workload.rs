//! Bank workload: random transfers between accounts on 5% of the pages of a full heap.

use plurix::{Ptr, Station};
use plurix_apps::bank::SplitMix64;
use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::heap_layout::{self, page_slice, word_at};

/// Each account has its own cache line.
const ACCOUNTS_PER_PAGE: u64 = (PAGE_BYTES / CACHE_LINE_BYTES) as u64;
/// The bank uses every 20th page.
const PAGE_STRIDE: u64 = 20;
/// Upper bound of initial balances. Most of their bytes are zero, as in realistic data.
const MAX_BALANCE: u64 = 1 << 20;

/// Fills `pages` pages with random balances generated from `seed`.
pub(crate) fn fill(station: &mut Station, pages: u64, seed: u64) -> plurix::Result<()> {
    let mut random = SplitMix64::new(seed);
    heap_layout::fill(station, pages, || 1 + random.next_below(MAX_BALANCE))
}

/// Accounts on pages that are evenly distributed over the heap.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bank {
    pages: u64,
}

impl Bank {
    /// Creates a bank in a heap whose first `heap_pages` pages were initialized by [`fill`].
    pub(crate) fn new(heap_pages: u64) -> Self {
        let pages = heap_pages / PAGE_STRIDE;
        Self { pages }
    }

    /// Fetches all of the bank's pages into the station's cache.
    pub(crate) fn warm_cache(self, station: &mut Station) -> plurix::Result<()> {
        (0..self.pages).try_for_each(|page| {
            let page = page_slice(page * PAGE_STRIDE, 1);
            station.transaction(|tx| tx.get(page).map(drop))
        })
    }

    /// Commits a transfer between two random accounts.
    pub(crate) fn transfer(
        self,
        station: &mut Station,
        random: &mut SplitMix64,
    ) -> plurix::Result<()> {
        let accounts = self.pages * ACCOUNTS_PER_PAGE;
        let from = random.next_below(accounts);
        let to = (from + 1 + random.next_below(accounts - 1)) % accounts;
        station.transaction(|tx| {
            let payer = tx.get_mut(account(from))?;
            // Overdrafts are allowed.
            *payer = payer.wrapping_sub(1);
            *tx.get_mut(account(to))? += 1;
            Ok(())
        })
    }
}

fn account(index: u64) -> Ptr<u64> {
    let page = index / ACCOUNTS_PER_PAGE * PAGE_STRIDE;
    word_at(page, index % ACCOUNTS_PER_PAGE)
}
