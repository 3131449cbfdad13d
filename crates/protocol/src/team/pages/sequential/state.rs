//! What a station knows of each sequential page.

use plurix_wire::Rank;

use super::Access;
use crate::Time;

/// Where a page is, as this station sees it.
///
/// ```text
///  another's    Void ──copies── ► Copy ──drop──► Void
///                 │                 │
///                 └──── grant ──────┴───────► Shared ──copies gone──► Sole
///  owned here   Untouched ──load, store──► Shared or Sole  ▲ │ copied, cut │
///                 └──► Loading ──of a line──► Shared       │ └─────────────┘
///                                                 another stores ──► Void
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum State {
    /// Nothing is here.
    #[default]
    Invalid,
    /// A copy; the program may load.
    Copy,
    /// This station owns it, nobody has touched it, and memory has nothing of it yet.
    Untouched,
    /// As `Untouched`, and its bytes have been asked of the recovery line.
    Loading,
    /// This station owns it, others may have copies, and the program may load.
    Shared,
    /// This station owns it, nobody has a copy, and the program may store.
    Exclusive,
}

impl State {
    /// What the program may do.
    pub(super) fn access(self) -> Access {
        match self {
            Self::Invalid | Self::Untouched | Self::Loading => Access::None,
            Self::Copy | Self::Shared => Access::Read,
            Self::Exclusive => Access::Write,
        }
    }

    /// Whether this station owns it, and memory has it.
    pub(super) fn is_resident(self) -> bool {
        matches!(self, Self::Shared | Self::Exclusive)
    }

    pub(super) fn is_owned(self) -> bool {
        !matches!(self, Self::Invalid | Self::Copy)
    }
}

/// What is known of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) state: State,
    /// What this station has asked others for, and waits for.
    pub(super) requested: Access,
    /// A worker waits for it.
    pub(super) is_awaited: bool,
    /// This station has owned and used it.
    pub(super) was_owned: bool,
    /// How often it was lost in a row while a worker here waited for anything.
    pub(super) losses: u8,
    /// Who owns it, or knows better who does.
    pub(super) owner: Rank,
    /// The program shall have it until then.
    pub(super) retain_until: Time,
}

impl Entry {
    /// Of a page of a new region.
    pub(super) fn new(owner: Rank, own_rank: Rank) -> Self {
        Self {
            state: match owner == own_rank {
                true => State::Untouched,
                false => State::Invalid,
            },
            requested: Access::None,
            is_awaited: false,
            was_owned: false,
            losses: 0,
            owner,
            retain_until: Time(0),
        }
    }
}
