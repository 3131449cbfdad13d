//! A self-verifying data set: an array whose content is a function of the number of changes applied
//! to it. Any heap can be checked in isolation, and a heap that mixes two commits is detected.

use std::time::Duration;

use plurix::{Options, Ptr, Result, Station};

use super::wait_until;

const CELLS_PER_PAGE: usize = 512;
/// Size of the array in pages. The later pages never change, so they are read from the oldest
/// checkpoint file.
const PAGES: usize = 64;
const CHANGING_PAGES: u64 = 24;
/// Number of cells that one change modifies.
const CELLS_PER_CHANGE: u64 = 4;

/// A station and the array of cells. Cell 0 holds the number of changes.
pub(crate) struct Ledger {
    station: Station,
    cells: Ptr<[u64]>,
}

impl Ledger {
    /// Joins the cluster at `address`, and opens or creates the array. The station does not try to
    /// reconnect if the page server fails.
    pub(crate) fn join(address: &str) -> Result<Self> {
        let mut options = Options::default();
        options.connect_timeout = Duration::ZERO;
        Self::open(Station::join(&address.parse().unwrap(), options)?)
    }

    /// Like [`join`](Self::join), for a `station` that has joined already.
    pub(crate) fn open(mut station: Station) -> Result<Self> {
        let cells = station.transaction(|tx| {
            if let Ok(cells) = tx.root("ledger") {
                return Ok(cells);
            }
            let cells = tx.alloc_slice_from(&expected(0))?;
            tx.set_root("ledger", cells)?;
            Ok(cells)
        })?;
        Ok(Self { station, cells })
    }

    /// Commits the next change, and returns the total number of changes.
    pub(crate) fn change(&mut self) -> Result<u64> {
        self.station.transaction(|tx| {
            let cells = tx.get_mut(self.cells)?;
            let number = cells[0] + 1;
            apply_change(cells, number);
            Ok(number)
        })
    }

    /// Commits changes until there are at least `number` in total.
    pub(crate) fn change_until(&mut self, number: u64) {
        while self.change().unwrap() < number {}
    }

    /// Verifies every cell, and returns the total number of changes.
    #[track_caller]
    pub(crate) fn check(&mut self) -> Result<u64> {
        self.station.latest()?;
        let read = |tx: &mut plurix::Transaction<'_>| Ok(tx.get(self.cells)?.to_vec());
        let cells = self.station.transaction(read)?;
        let changes = cells[0];
        let mismatch = std::iter::zip(&cells, expected(changes)).position(|(a, b)| *a != b);
        assert_eq!(mismatch, None, "a cell is wrong after change {changes}");
        Ok(cells[0])
    }
}

/// Queries the status of the page server at `address`.
pub(crate) fn status(address: &str) -> plurix::Status {
    plurix::status(&address.parse().unwrap(), None).unwrap()
}

/// Returns whether a checkpoint contains the latest commit.
pub(crate) fn is_checkpointed(address: &str) -> bool {
    let status = status(address);
    status.checkpoint.map(|it| it.commit) == Some(status.commit)
}

pub(crate) fn wait_for_checkpoint(address: &str) {
    wait_until("a checkpoint", || is_checkpointed(address));
}

fn apply_change(cells: &mut [u64], number: u64) {
    for draw in 0..CELLS_PER_CHANGE {
        let cell = mix(number, draw) % (CHANGING_PAGES * CELLS_PER_PAGE as u64);
        cells[cell as usize] ^= mix(number, draw + CELLS_PER_CHANGE);
    }
    cells[0] = number;
}

/// Computes the cells after `changes` changes.
fn expected(changes: u64) -> Vec<u64> {
    let count = (PAGES * CELLS_PER_PAGE) as u64;
    let mut cells: Vec<u64> = (0..count).map(|cell| mix(7, cell)).collect();
    cells[0] = 0;
    (1..=changes).for_each(|number| apply_change(&mut cells, number));
    cells
}

/// Hashes two numbers to a pseudo-random number, with the SplitMix64 finalizer.
pub(crate) fn mix(seed: u64, value: u64) -> u64 {
    let mut x = (seed << 32 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
