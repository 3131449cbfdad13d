//! Raft messages between page servers.
//!
//! Each connection links two servers and is used in both directions, regardless of which side
//! opened it. Both sides start with a [`ToServer::Hello`]. Messages on a connection are delivered
//! in FIFO order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::CheckpointStatus;
use crate::Error;
use crate::frame::Message;
use crate::ids::{ClusterId, Generation, ServerId, Term};

/// A position in the replicated log: a record's term and index. Two logs that contain the same id
/// are identical up to that record.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LogId {
    /// Term of the leader that wrote the record.
    pub term: Term,
    /// Number of records up to and including this one, counted from the creation of the cluster.
    pub index: u64,
}

impl LogId {
    /// Creates the id of the record at `index`, which was written in `term`.
    #[must_use]
    pub const fn new(term: Term, index: u64) -> Self {
        Self { term, index }
    }
}

/// A message from one page server to another.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToServer {
    /// The first message on a connection.
    Hello {
        /// The sender's id.
        id: ServerId,
        /// The address at which the sender accepts connections.
        address: String,
    },
    /// Keeps an idle connection alive.
    Heartbeat,
    /// The sender's latest checkpoint.
    Checkpointed(Box<CheckpointStatus>),
    /// The sender is alive, but blocked on its disk or still receiving a long message.
    Stalled,
    /// Requests a shutdown of the whole cluster.
    ShutDown,
    /// Raft pre-vote: asks whether the receiver would vote for the sender in `term`.
    PreVote {
        /// The proposed term.
        term: Term,
        /// The last record in the sender's log.
        last: LogId,
    },
    /// A positive reply to [`PreVote`](Self::PreVote).
    PreVoteGranted {
        /// The proposed term from the request.
        term: Term,
    },
    /// Raft `RequestVote`: the sender is a candidate for `term`.
    RequestVote {
        /// The candidate's term.
        term: Term,
        /// The last record in the candidate's log.
        last: LogId,
    },
    /// The reply to [`RequestVote`](Self::RequestVote).
    Vote(Vote),
    /// Raft `AppendEntries`, from the leader to a follower.
    Append(Append),
    /// The reply to [`Append`](Self::Append).
    AppendResponse(AppendResponse),
    /// The receiver is too far behind to catch up from the log and needs a snapshot transfer.
    SnapshotRequired {
        /// A position in the receiver's log that precedes the start of the leader's log.
        last: LogId,
    },
    /// Requests a snapshot transfer, because the sender's heap is missing or too old.
    RequestSnapshot,
    /// One chunk of a snapshot transfer.
    Snapshot(SnapshotChunk),
}

impl ToServer {
    /// Returns `true` for pre-vote and vote requests and their replies.
    #[must_use]
    pub fn is_election(&self) -> bool {
        matches!(
            self,
            Self::PreVote { .. }
                | Self::PreVoteGranted { .. }
                | Self::RequestVote { .. }
                | Self::Vote(_)
        )
    }
}

/// A reply to a candidate's vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vote {
    /// The voter's term.
    pub term: Term,
    /// Whether the vote is granted.
    pub is_granted: bool,
    /// Whether the voter may have lost acknowledged records in a power failure.
    pub is_recovering: bool,
    /// The latest heap generation that the voter knows of.
    pub generation: Generation,
}

/// Records for a follower to append to its log. Without records, the message is a heartbeat.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Append {
    /// The leader's term.
    pub term: Term,
    /// The record that immediately precedes `records` in the leader's log.
    pub previous: LogId,
    /// Commit index: the number of records that are replicated to a quorum.
    pub committed: u64,
    /// Number of records in the leader's log.
    pub end: u64,
    /// Incremented whenever the leader restarts replication from another position.
    pub round: u32,
    /// The leader's clock at the time of sending, which the reply echoes.
    pub clock: u64,
    /// The leader's election timeout in nanoseconds. The leader's lease is safe only if followers
    /// wait at least this long before they vote for another server.
    pub election_timeout_ns: u64,
    /// The concatenated records, each encoded as if in WAL segment 0.
    #[serde(skip)]
    pub records: Bytes,
}

/// A follower's reply to an [`Append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppendResponse {
    /// The follower's term.
    pub term: Term,
    /// On success, the last appended record. Otherwise, a record in the follower's log that may
    /// also be in the leader's log.
    pub last: LogId,
    /// Whether the follower appended the records.
    pub success: bool,
    /// Echoes [`Append::round`].
    pub round: u32,
    /// Echoes [`Append::clock`].
    pub clock: u64,
}

/// A message of a snapshot transfer. The checkpoint's metadata comes first, followed by the
/// contents of each checkpoint file.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SnapshotChunk {
    /// There is no checkpoint yet, so the log is complete from its first record.
    Empty {
        /// The cluster's id.
        cluster: ClusterId,
        /// Size of the heap, in bytes.
        heap_bytes: u64,
    },
    /// The encoded description of the checkpoint and its files.
    Metadata(#[serde(skip)] Bytes),
    /// The next bytes of the current checkpoint file.
    Bytes(#[serde(skip)] Bytes),
    /// The sender is not the leader. Contains the leader's address, if known.
    NotLeader(Option<String>),
    /// The snapshot cannot be sent now, for the given reason.
    Failed(String),
}

impl Message for ToServer {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        match self {
            Self::Append(append) => visit(&append.records),
            Self::Snapshot(SnapshotChunk::Metadata(bytes) | SnapshotChunk::Bytes(bytes)) => {
                visit(bytes)
            }
            _ => {}
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Append(append) => append.records = take()?,
            Self::Snapshot(SnapshotChunk::Metadata(bytes) | SnapshotChunk::Bytes(bytes)) => {
                *bytes = take()?
            }
            _ => {}
        }
        Ok(())
    }
}
