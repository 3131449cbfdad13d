//! The worker events that a message log records, and their results.

use bytes::Bytes;
use plurix_wire::{ByteRanges, SyncId};

/// An action of a worker that other workers can observe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Stores these bytes at this heap offset.
    Store(u64, Bytes),
    /// Arrives at a barrier.
    Barrier {
        /// The worker's contribution to the barrier's all-gather.
        contribution: Bytes,
        /// Whether a new phase starts after the barrier.
        ends_phase: bool,
    },
    /// Acquires a lock.
    Lock(SyncId),
    /// Releases a lock.
    Unlock(SyncId),
    /// Increases a flag to this value.
    SetFlag(SyncId, u64),
    /// Waits until a flag has at least this value.
    WaitFlag(SyncId, u64),
    /// Adds this value to a counter.
    Add(SyncId, u64),
    /// Is about to access data that other workers modify concurrently, without synchronization.
    Race,
}

impl Event {
    /// Returns the memory that the event occupies in the log.
    pub(super) fn size_in_bytes(&self) -> u64 {
        let data_len = match self {
            Self::Store(_, bytes) => bytes.len(),
            Self::Barrier { contribution, .. } => contribution.len(),
            _ => 0,
        };
        (size_of::<Self>() + data_len) as u64
    }

    pub(super) fn ends_phase(&self) -> bool {
        matches!(self, Self::Barrier { ends_phase, .. } if *ends_phase)
    }

    /// Returns whether the event is a release or an acquire. At such an event, the worker holds no
    /// references to shared memory.
    pub(super) fn is_release_or_acquire(&self) -> bool {
        !matches!(self, Self::Store(..) | Self::Add(..) | Self::Race)
    }
}

/// The result that a worker receives for an [`Event`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventResult {
    /// The event has completed and has no value.
    Done,
    /// The value of the counter before the addition.
    PreviousValue(u64),
    /// The concatenated barrier contributions of all workers.
    Gathered(Vec<u8>),
}

/// The byte ranges that a worker has borrowed mutably since its last release or acquire. All of
/// them are treated as written.
pub type BorrowedRanges = ByteRanges;
