//! What the page servers of a cluster say to each other.
//!
//! A connection belongs to two of them, whoever made it, and each says first who it is. On a connection
//! everything arrives in the order in which it was sent.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::CheckpointStatus;
use crate::Error;
use crate::frame::Message;
use crate::ids::{ClusterId, CommitNumber, Generation, ServerId, Term};

/// A place in the log: how many records there are up to here, and the leadership that wrote the last of them.
/// Two logs that have one place in common are the same before it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct LogId {
    /// The leadership.
    pub term: Term,
    /// Records up to here, from the beginning of the cluster on.
    pub index: u64,
}

/// From one page server to another.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToServer {
    /// The first word on a connection.
    Hello {
        /// Who speaks.
        id: ServerId,
        /// Where it can be reached.
        address: String,
        /// It only votes.
        is_witness: bool,
    },
    /// Nothing else was to be said for a while.
    Heartbeat,
    /// The sender's newest checkpoint.
    Checkpointed(Box<CheckpointStatus>),
    /// The sender is alive, but blocked on its disk or still receiving a long message.
    Stalled,
    /// The whole cluster is to end.
    ShutDown,
    /// Would the receiver vote for the sender, whose log ends here, in this term?
    PreVote {
        /// The term that would begin.
        term: Term,
        /// The end of the sender's log.
        last: LogId,
    },
    /// It would.
    PreVoteGranted {
        /// The term that was asked about.
        term: Term,
    },
    /// The sender wants to lead.
    RequestVote {
        /// The term that would begin.
        term: Term,
        /// The end of the sender's log.
        last: LogId,
    },
    /// What became of that.
    Vote(Vote),
    /// The leader's log goes on.
    Append(Append),
    /// How far the receiver's log is the leader's.
    AppendResponse(AppendResponse),
    /// The receiver needs a copy of the heap.
    SnapshotRequired {
        /// A place that the receiver's log has; the leader's log begins later.
        last: LogId,
    },
    /// The sender has no heap, or one that is too old: it wants a copy.
    RequestSnapshot,
    /// A part of that copy.
    Snapshot(SnapshotChunk),
    /// A witness does not know any more how far the log is.
    RequestPosition,
    /// The leader tells it.
    Position {
        /// The leadership.
        term: Term,
        /// What a majority has,
        committed: LogId,
        /// the newest commit there,
        number: CommitNumber,
        /// the generation,
        generation: Generation,
        /// and the page servers, as in the log.
        servers: Vec<u8>,
    },
}

impl ToServer {
    /// Whether it is said about who is to lead.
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

/// An answer to a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vote {
    /// The voter's term.
    pub term: Term,
    /// Whether it votes for the candidate.
    pub is_granted: bool,
    /// The voter's machine has lost power, and perhaps records that it had confirmed.
    pub is_recovering: bool,
    /// The newest generation that the voter has heard of.
    pub generation: Generation,
}

/// Records for the log of another server, or none, to show that the leader lives.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Append {
    /// The leadership.
    pub term: Term,
    /// What the records follow.
    pub previous: LogId,
    /// A majority has all up to here, as a number of records.
    pub committed: u64,
    /// The end of the leader's log, as a number of records.
    pub end: u64,
    /// Rises when the leader begins anew from another place.
    pub round: u32,
    /// The leader's clock, for the answer.
    pub clock: u64,
    /// The leader's election timeout in nanoseconds. Its lease relies on followers waiting this long.
    pub election_timeout_ns: u64,
    /// The records, one after the other, each as in segment 0 of a log.
    #[serde(skip)]
    pub records: Bytes,
}

/// The answer to an [`Append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppendResponse {
    /// The follower's term.
    pub term: Term,
    /// If the records were taken, the last of them; if not, a place that the follower's log has, and the
    /// leader's perhaps as well.
    pub last: LogId,
    /// Whether they were.
    pub success: bool,
    /// From the question.
    pub round: u32,
    /// From the question.
    pub clock: u64,
}

/// A part of a copy of the heap: first what it is, then each image in turn, then the end.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SnapshotChunk {
    /// There is no checkpoint yet: the log has everything, from its first record on.
    Empty {
        /// The cluster.
        cluster: ClusterId,
        /// Size of the heap.
        heap_bytes: u64,
    },
    /// What the checkpoint is made of.
    Metadata(#[serde(skip)] Bytes),
    /// The next bytes of the present image.
    Bytes(#[serde(skip)] Bytes),
    /// The sender does not lead; this one does, as far as it knows.
    NotLeader(Option<String>),
    /// It cannot be sent now.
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
