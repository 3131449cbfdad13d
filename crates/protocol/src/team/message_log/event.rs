//! What a log holds of a worker, and what a worker tells it.

use bytes::Bytes;
use plurix_wire::{ByteRanges, SyncId};

/// What others can notice of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// It stores these bytes there.
    Store(u64, Bytes),
    /// It comes to a barrier.
    Barrier {
        /// With that.
        contribution: Bytes,
        /// Another phase begins behind it.
        ends_phase: bool,
    },
    /// It takes a lock.
    Lock(SyncId),
    /// It gives it back.
    Unlock(SyncId),
    /// It raises a flag to this.
    SetFlag(SyncId, u64),
    /// It waits until a flag is so high.
    WaitFlag(SyncId, u64),
    /// It adds this to a counter.
    Add(SyncId, u64),
    /// It is about to see what others do at the same time, with nothing that orders them.
    Race,
}

impl Event {
    /// What it takes in memory.
    pub(super) fn size_in_bytes(&self) -> u64 {
        let data_len = match self {
            Self::Store(_, bytes)
            | Self::Barrier {
                contribution: bytes,
                ..
            } => bytes.len(),
            _ => 0,
        };
        (size_of::<Self>() + data_len) as u64
    }

    pub(super) fn ends_phase(&self) -> bool {
        matches!(self, Self::Barrier { ends_phase, .. } if *ends_phase)
    }

    /// Whether it is a release or an acquire. Nothing is lent to a worker then.
    pub(super) fn is_release_or_acquire(&self) -> bool {
        !matches!(self, Self::Store(..) | Self::Add(..) | Self::Race)
    }
}

/// What a worker learns by an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventResult {
    /// That it has happened.
    Done,
    /// What a counter was before.
    PreviousValue(u64),
    /// What all have brought to a barrier, one after the other.
    Gathered(Vec<u8>),
}

/// The bytes that a worker was lent to be changed since its last release or acquire. All of them count as stored.
pub type BorrowedRanges = ByteRanges;
