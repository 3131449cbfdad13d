//! What the stations of one host tell each other of the pages that all of them have in the same memory: a word for each
//! page, and some counts. They lie in memory that all map, so that nobody is asked for anything.
//!
//! ```text
//!   Untouched ──load──► Unchanged ──store──► Stored(1)
//!       └─► Loading ──of a line─┘               │ cut
//!                                               ▼
//!   Stored(n + 1) ◄──store── Copying(n + 1) ◄── Stored(n) ──collected──► Kept(n + 1) ──store──► Stored(n + 1)
//! ```
//!
//! Numbers are epochs: the first one begins with the team, the next ones with each cut.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use plurix_wire::PageNumber;

/// Words of [`PageTable::counters`].
pub const PAGE_TABLE_COUNTERS: usize = EPOCH_SLOTS * 3;
/// Counts are kept for the epoch that is, the one before and the next one; a power of two.
const EPOCH_SLOTS: usize = 4;

/// Where these words are. All are zero when a team begins.
pub trait PageTable: Debug + Send + Sync {
    /// The word of a page.
    fn page(&self, page: PageNumber) -> &AtomicU32;

    /// [`PAGE_TABLE_COUNTERS`] words.
    fn counters(&self) -> &[AtomicU64];
}

/// What is known of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageState {
    /// Nobody has touched it.
    Untouched,
    /// Somebody has asked the recovery line for its bytes.
    Loading,
    /// It has its bytes, and nobody has stored to it.
    Unchanged,
    /// It was opened to stores in this epoch, and not since.
    Written(u32),
    /// Somebody copies it for the line with which this epoch began: so long nobody stores to it.
    Copying(u32),
    /// It was copied for that line, and nobody has stored to it since.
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

    /// Whether anybody has ever stored to the page.
    pub(super) fn was_written(self) -> bool {
        matches!(self, Self::Written(_) | Self::Copying(_) | Self::Copied(_))
    }
}

/// What is counted in an epoch.
#[derive(Debug, Clone, Copy)]
pub(super) enum Counter {
    /// Pages that were stored to.
    Written,
    /// Those of them that never had been before.
    FirstWritten,
    /// Pages that were copied for the line with which the epoch began.
    Copied,
}

/// The count of an epoch.
pub(super) fn counter(table: &dyn PageTable, epoch: u32, kind: Counter) -> &AtomicU64 {
    &table.counters()[epoch as usize % EPOCH_SLOTS * 3 + kind as usize]
}

/// Begins to count for an epoch: when the one before it begins, so that nobody counts yet.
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
        let of_epochs = (1..4).flat_map(|at| {
            [
                PageState::Written(at),
                PageState::Copying(at),
                PageState::Copied(at),
            ]
        });
        let states = [
            PageState::Untouched,
            PageState::Loading,
            PageState::Unchanged,
        ];
        for state in states.into_iter().chain(of_epochs) {
            assert_eq!(PageState::from_word(state.to_word()), state);
        }
    }
}
