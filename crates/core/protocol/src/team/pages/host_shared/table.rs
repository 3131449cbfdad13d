//! The shared page table of host-shared memory: one atomic state word per page, and a few counters.
//! All stations map the table, so they coordinate without messages.
//!
//! ```text
//!   Untouched ──read──► Unchanged ──write──► Written(1)
//!       └─► Loading ──loaded─┘
//!
//!   after the checkpoint barrier that ends epoch n:
//!   Written(n) ──► Copying(n + 1) ─┬─ for a write ────────────────────────────► Written(n + 1)
//!                                  └─ for the upload ─► Copied(n + 1) ─write─► Written(n + 1)
//! ```
//!
//! The numbers are checkpoint epochs. Epoch 1 starts with the team, and each checkpoint barrier
//! starts the next.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use plurix_wire::PageNumber;

/// Number of words in [`PageTable::counters`].
pub const PAGE_TABLE_COUNTERS: usize = EPOCH_SLOTS * 3;
/// Number of counter sets. The previous, current and next epochs each need one, rounded up to a
/// power of two.
const EPOCH_SLOTS: usize = 4;

/// Storage for the shared page table. All words must be zero when a team starts.
pub trait PageTable: Debug + Send + Sync {
    /// Returns the state word of `page`.
    fn page(&self, page: PageNumber) -> &AtomicU32;

    /// Returns the [`PAGE_TABLE_COUNTERS`] shared counters.
    fn counters(&self) -> &[AtomicU64];
}

/// The shared state of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageState {
    /// No station has accessed the page.
    Untouched,
    /// A station has requested the page from the checkpoint.
    Loading,
    /// The page is initialized and has never been written.
    Unchanged,
    /// The page was last made writable in the given epoch.
    Written(u32),
    /// A station is copying the page for the checkpoint that started the given epoch. Writes must
    /// wait.
    Copying(u32),
    /// The page was copied for the checkpoint that started the given epoch, and has not been
    /// written since.
    Copied(u32),
}

impl PageState {
    pub(super) fn from_word(word: u32) -> Self {
        match (word / 4, word % 4) {
            (0, 0) => Self::Untouched,
            (0, 1) => Self::Loading,
            (0, _) => Self::Unchanged,
            (epoch, 0) => Self::Written(epoch),
            (epoch, 1) => Self::Copying(epoch),
            (epoch, _) => Self::Copied(epoch),
        }
    }

    pub(super) fn to_word(self) -> u32 {
        match self {
            Self::Untouched => 0,
            Self::Loading => 1,
            Self::Unchanged => 2,
            Self::Written(epoch) => 4 * epoch,
            Self::Copying(epoch) => 4 * epoch + 1,
            Self::Copied(epoch) => 4 * epoch + 2,
        }
    }

    /// Returns whether any station has ever written the page.
    pub(super) fn was_written(self) -> bool {
        matches!(self, Self::Written(_) | Self::Copying(_) | Self::Copied(_))
    }
}

/// The counters of a checkpoint epoch.
#[derive(Debug, Clone, Copy)]
pub(super) enum Counter {
    /// Pages written in the epoch.
    Written,
    /// Pages written in the epoch that had never been written before.
    FirstWritten,
    /// Pages copied for the checkpoint that started the epoch.
    Copied,
}

/// Returns a counter of `epoch`.
pub(super) fn counter(table: &dyn PageTable, epoch: u32, kind: Counter) -> &AtomicU64 {
    &table.counters()[epoch as usize % EPOCH_SLOTS * 3 + kind as usize]
}

/// Zeroes the counters of `epoch`. Call it when the preceding epoch starts, so that no station is
/// using them yet.
pub(super) fn reset_counters(table: &dyn PageTable, epoch: u32) {
    for kind in [Counter::Written, Counter::FirstWritten, Counter::Copied] {
        counter(table, epoch, kind).store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_state_round_trips_through_its_word() {
        use PageState::*;
        let of_epochs = (1..4).flat_map(|at| [Written(at), Copying(at), Copied(at)]);
        for state in of_epochs.chain([Untouched, Loading, Unchanged]) {
            assert_eq!(PageState::from_word(state.to_word()), state);
        }
    }
}
