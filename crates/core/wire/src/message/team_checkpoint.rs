//! Team checkpoint messages between a team's stations and the leader.
//!
//! A team checkpoint is the team's memory at one barrier. The team rolls back to it when a station
//! fails.
//!
//! Each station uploads its shard, the modified pages that it is responsible for, over a dedicated
//! connection. Once the leader has all shards, it applies them to the heap atomically as one
//! commit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::PageRange;
use super::peer::Pages;
use crate::Error;
use crate::digest::Digest;
use crate::ids::{CommitNumber, PageNumber, Rank, SyncId, TeamId};

/// Maximum size of the coordinator state stored with a team checkpoint, in bytes.
pub const TEAM_CHECKPOINT_STATE_BYTES_MAX: usize = 1 << 20;

/// A checkpoint request from a team's station to the leader.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum TeamCheckpointRequest {
    /// Requests the team's latest checkpoint and starts a new membership epoch, after which shards
    /// from earlier epochs are rejected. The reply is [`TeamCheckpointResponse::Latest`].
    GetLatest(TeamId),
    /// Requests pages that have not changed since a checkpoint. The reply is one or more
    /// [`TeamCheckpointResponse::Pages`].
    Load {
        /// The team that owns the pages.
        team: TeamId,
        /// The checkpoint that the team resumed from.
        checkpoint: CommitNumber,
        /// The requested pages.
        range: PageRange,
    },
    /// Starts the upload of the sender's shard of a new checkpoint.
    BeginShard(ShardHeader),
    /// Uploads pages of the current shard.
    Pages(Pages),
    /// Sends digests instead of pages of the current shard, because the leader may have snooped the
    /// pages. The leader replies to each message in sequence with
    /// [`TeamCheckpointResponse::Missing`].
    Digests(Vec<PageDigests>),
    /// Completes the upload of the current shard.
    EndShard {
        /// The coordinator's encoded [`TeamCheckpointState`].
        state: Vec<u8>,
    },
    /// Reports that the sender cannot upload its shard. No station should wait for it, including
    /// stations that start their upload later.
    AbortShard(ShardHeader),
    /// Checks that the connection works. The reply is [`TeamCheckpointResponse::Pong`].
    Ping,
    /// Resets pages to zeros and releases their storage. The reply is
    /// [`TeamCheckpointResponse::Discarded`].
    Discard(Discard),
}

/// A request to release memory that is no longer used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Discard {
    /// A finished team whose checkpoint is forgotten, along with any that is being uploaded.
    pub team: Option<TeamId>,
    /// The pages to discard. Unlike other page ranges, this one may be empty.
    pub range: PageRange,
    /// A commit at which the sender knew the pages to be unused. Pages that were written after this
    /// commit are not discarded.
    pub snapshot: CommitNumber,
}

/// A page range with the digest of each page.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageDigests {
    /// The pages that the digests describe.
    pub range: PageRange,
    /// One digest per page, in page order.
    pub digests: Vec<Digest>,
}

impl PageDigests {
    /// Iterates over the page numbers and their digests.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, &Digest)> {
        self.range.pages().zip(&self.digests)
    }
}

/// Identifies one station's shard of a team checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardHeader {
    /// The team that is being checkpointed.
    pub team: TeamId,
    /// The team's membership epoch, from [`TeamCheckpointResponse::Latest`].
    pub epoch: u64,
    /// Ordinal of the checkpoint barrier within the epoch.
    pub ordinal: u32,
    /// The earlier checkpoint that provides the pages which the shard omits.
    pub base: CheckpointBase,
    /// The sender's rank.
    pub rank: Rank,
    /// Number of stations in the team.
    pub size: u16,
}

/// Whether a barrier ends a phase and can therefore be a checkpoint barrier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum BarrierKind {
    /// A barrier within a phase. Part of the workers' state is not in shared memory.
    #[default]
    WithinPhase,
    /// A barrier that ends a phase. It may become a checkpoint barrier.
    PhaseEnd,
    /// Like `PhaseEnd`, but also triggers a checkpoint if the sender is the coordinator.
    Checkpoint(CheckpointBase),
}

/// A barrier at which the team takes a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CheckpointBarrier {
    /// Ordinal of this checkpoint barrier within the membership epoch.
    pub ordinal: u32,
    /// The earlier checkpoint that the uploaded pages are applied to.
    pub base: CheckpointBase,
}

/// The earlier checkpoint that a new team checkpoint builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CheckpointBase {
    /// The shard has the pages modified since exactly this checkpoint. Zero means that the team has
    /// no checkpoint yet.
    Incremental(CommitNumber),
    /// The shard has all pages that may have changed since this checkpoint, from which the team
    /// resumed. It can be applied to this checkpoint or any later one.
    ///
    /// Zero means that no base is needed, because the sender uploads every page that it is
    /// responsible for. Shards of one checkpoint may name different bases, and each base must be
    /// available.
    Cumulative(CommitNumber),
}

/// The leader's reply to a [`TeamCheckpointRequest`].
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum TeamCheckpointResponse {
    /// The state from which the team starts or resumes.
    Latest {
        /// The new membership epoch. It distinguishes this team's shards from those of an earlier
        /// team with the same incarnations, which may still be in flight.
        epoch: u64,
        /// The team's latest checkpoint, if any.
        checkpoint: Option<TeamCheckpoint>,
    },
    /// Pages requested by [`TeamCheckpointRequest::Load`].
    Pages(Pages),
    /// The pages of a [`TeamCheckpointRequest::Digests`] message that the leader lacks, in
    /// ascending order. The leader has added the other pages to the shard.
    Missing(Vec<PageRange>),
    /// All shards were applied to the heap as this commit.
    Committed(CommitNumber),
    /// The sender's oldest unanswered shard will not become part of a checkpoint.
    Rejected(TeamCheckpointError),
    /// The team cannot continue, because its membership is out of date or the checkpoint that it
    /// resumed from is gone.
    Fatal(TeamCheckpointError),
    /// The reply to [`TeamCheckpointRequest::Ping`].
    Pong,
    /// The result of one [`TeamCheckpointRequest::Discard`]. The sender repeats the request for the
    /// remaining pages.
    Discarded {
        /// Number of pages at the start of the range that are now zero.
        pages: u32,
        /// Whether all discards so far are in the WAL and therefore survive a change of leader.
        is_logged: bool,
    },
}

/// A committed checkpoint that a team can roll back to.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TeamCheckpoint {
    /// The commit that applied the checkpoint to the heap.
    pub number: CommitNumber,
    /// The coordinator's encoded [`TeamCheckpointState`].
    pub state: Vec<u8>,
}

/// The coordinator state that a team needs, in addition to its pages, to resume from a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash, Serialize, Deserialize)]
pub struct TeamCheckpointState {
    /// The phase at which the team resumes.
    pub phase: u64,
    /// The values of the team's flags and counters.
    pub sync_state: SyncState,
}

impl TeamCheckpointState {
    /// Encodes the state for storage by the leader.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("integers and maps always serialize")
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        postcard::from_bytes(bytes).map_err(Error::Message)
    }
}

/// The coordinator's flags and counters at a checkpoint barrier. They are not stored in any page.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash, Serialize, Deserialize)]
pub struct SyncState {
    /// Value of each flag.
    pub flags: BTreeMap<SyncId, u64>,
    /// Value of each counter.
    pub counters: BTreeMap<SyncId, u64>,
}

/// The reason why the leader rejected a team checkpoint request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum TeamCheckpointError {
    /// The sender is not a member of the cluster.
    #[error("this station is no longer a member of the cluster")]
    NotAMember,
    /// The request's base is not the team's latest checkpoint, whose commit number is given.
    #[error("the team's base checkpoint was lost; the latest checkpoint is {0}")]
    BaseMismatch(CommitNumber),
    /// A participating station failed or aborted its shard.
    #[error("another station of the team failed or could not upload its checkpoint shard")]
    Aborted,
    /// The WAL has no space for the checkpoint's records.
    #[error("the write-ahead log is full; a heap checkpoint frees space")]
    LogFull,
    /// The request violates the protocol.
    #[error("the checkpoint request is out of order or refers to pages outside the heap")]
    Malformed,
}
