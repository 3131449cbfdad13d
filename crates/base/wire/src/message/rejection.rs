//! Reasons why a page server rejects or terminates a station's session.

use serde::{Deserialize, Serialize};

use crate::ids::{CommitNumber, Generation, StationId};

/// The reason why a session was rejected or terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum SessionRejection {
    /// The leader removed this incarnation or never assigned it.
    #[error("the leader removed this incarnation after its session timed out; rejoin the cluster")]
    UnknownIncarnation,
    /// Acknowledged commits were lost since this incarnation or its predecessor joined.
    #[error(
        "the heap was rolled back to {rollback_point} (generation {generation}); rejoin the cluster"
    )]
    RolledBack {
        /// The new generation.
        generation: Generation,
        /// The commit that the heap was rolled back to.
        rollback_point: CommitNumber,
    },
    /// A live station already has the requested id.
    #[error("station id {0} is in use; choose another id or omit it")]
    StationTaken(StationId),
    /// The cluster has reached the configured maximum number of stations.
    #[error("the cluster is full ({0} stations); raise the page server's limit")]
    Full(u32),
    /// The station violated the protocol.
    #[error("the leader terminated the session: {0}")]
    Violation(Violation),
    /// The leader is shutting down.
    #[error("the page server is shutting down")]
    ShuttingDown,
}

/// A protocol violation by a station.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Violation {
    /// A message is not valid in the session's current state.
    #[error("message out of order")]
    OutOfOrder,
    /// A page number is outside the heap.
    #[error("page is outside the heap")]
    PageBeyondHeap,
    /// A request refers to a snapshot that the leader has not announced yet.
    #[error("snapshot is newer than any announced commit")]
    SnapshotFromTheFuture,
    /// A list is unsorted, unexpectedly empty or too long.
    #[error("malformed list")]
    MalformedList,
    /// A commit's sequence number is neither the next one nor a retransmission within the window.
    #[error("commit sequence number is outside the window")]
    SequenceOutOfWindow,
    /// More commits are in flight than the leader stores outcomes for.
    #[error("too many commits in flight")]
    TooManyInFlight,
    /// A commit exceeds [`COMMIT_BYTES_MAX`](super::COMMIT_BYTES_MAX).
    #[error("commit too large")]
    CommitTooLarge,
}
