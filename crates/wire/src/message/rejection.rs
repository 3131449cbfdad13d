//! Why a page server ends a station's session.

use serde::{Deserialize, Serialize};

use crate::ids::{CommitNumber, Generation, StationId};

/// Why a session cannot begin or go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum SessionRejection {
    /// The leader dropped this incarnation, or never knew it.
    #[error("the leader no longer knows this incarnation (it was silent too long); join anew")]
    UnknownIncarnation,
    /// Answered commits were lost since this incarnation joined, or its last one.
    #[error("the heap was rolled back to {rollback_point} (generation {generation}); join anew")]
    RolledBack {
        /// The new generation.
        generation: Generation,
        /// Where it began.
        rollback_point: CommitNumber,
    },
    /// Somebody alive has this number.
    #[error("station {0} is alive; choose another number or none")]
    StationTaken(StationId),
    /// There are as many stations as the leader's setting allows.
    #[error("the cluster is full ({0} stations); raise the page server's limit")]
    Full(u32),
    /// The station broke the protocol.
    #[error("the leader ended the session: {0}")]
    Violation(Violation),
    /// The leader shuts down.
    #[error("the page server shuts down")]
    ShuttingDown,
}

/// How a station broke the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Violation {
    /// A message in the wrong state of the session.
    #[error("message out of order")]
    OutOfOrder,
    /// A snapshot from a page server without checkpoints.
    #[error("this page server has no checkpoint yet, and so no snapshot")]
    NoCheckpoint,
    /// A commit to a snapshot.
    #[error("a snapshot can only be read; join without that to change the heap")]
    ReadOnly,
    /// A page beyond the heap.
    #[error("page beyond the heap")]
    PageBeyondHeap,
    /// A snapshot that no stream has announced yet.
    #[error("snapshot from the future")]
    SnapshotFromTheFuture,
    /// A list that does not ascend, is empty where it must not be, or exceeds its bound.
    #[error("malformed list")]
    MalformedList,
    /// A commit sequence that is neither the next one nor a repetition in the window.
    #[error("commit sequence out of the window")]
    SequenceOutOfWindow,
    /// More requests in flight than the leader keeps outcomes for.
    #[error("too many commits in flight")]
    TooManyInFlight,
    /// A commit beyond [`COMMIT_BYTES_MAX`](super::COMMIT_BYTES_MAX).
    #[error("commit too large")]
    CommitTooLarge,
}
