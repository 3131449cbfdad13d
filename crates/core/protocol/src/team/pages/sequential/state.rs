//! Per-page state of the sequential consistency protocol.

use plurix_wire::Rank;

use super::Access;
use crate::Time;

/// The state of a page on this station.
///
/// ```text
///  remote   Invalid ──copy──► Copy ──invalidation──► Invalid
///           Invalid, Copy ──ownership──► Shared
///  owned    Untouched ──read or write──► Shared or Exclusive
///           Untouched ──► Loading ──loaded from the checkpoint──► Shared
///           Shared ──copies invalidated──► Exclusive ──remote read, checkpoint──► Shared
///           Shared, Exclusive ──remote write──► Invalid
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum State {
    /// This station has no valid copy.
    #[default]
    Invalid,
    /// A read-only copy of a page that another station owns.
    Copy,
    /// Owned, but never accessed and not yet in memory.
    Untouched,
    /// Owned, and requested from the checkpoint.
    Loading,
    /// Owned and read-only. Other stations may have copies.
    Shared,
    /// Owned and writable. No other station has a copy.
    Exclusive,
}

impl State {
    /// Returns the program's access in this state.
    pub(super) fn access(self) -> Access {
        match self {
            Self::Invalid | Self::Untouched | Self::Loading => Access::None,
            Self::Copy | Self::Shared => Access::Read,
            Self::Exclusive => Access::Write,
        }
    }

    /// Returns whether the page is owned and in memory.
    pub(super) fn is_resident(self) -> bool {
        matches!(self, Self::Shared | Self::Exclusive)
    }

    pub(super) fn is_owned(self) -> bool {
        !matches!(self, Self::Invalid | Self::Copy)
    }
}

/// The page table entry of a sequential page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Entry {
    pub(super) state: State,
    /// The access that this station has requested and is waiting for, or [`Access::None`].
    pub(super) requested: Access,
    /// Whether a local worker is waiting for the page.
    pub(super) is_awaited: bool,
    /// Whether this station has previously owned and used the page.
    pub(super) was_owned: bool,
    /// Number of consecutive times that the page was lost while a local worker was waiting for any
    /// page.
    pub(super) losses: u8,
    /// The probable owner.
    pub(super) owner: Rank,
    /// The page is retained for the local program until this time.
    pub(super) retain_until: Time,
}

impl Entry {
    /// Creates the entry for a page of a new region.
    pub(super) fn new(owner: Rank, own_rank: Rank) -> Self {
        Self {
            state: match owner == own_rank {
                true => State::Untouched,
                false => State::Invalid,
            },
            owner,
            ..Self::default()
        }
    }
}
