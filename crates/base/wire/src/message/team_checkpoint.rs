//! Team checkpoint messages between a team's stations and the leader.
//!
//! A team checkpoint is the team's memory at one barrier. The team rolls back to it when a station
//! fails.
//!
//! Each station uploads its shard, the modified pages that it is responsible for, to the [shard
//! stores](super::shards) that the leader has chosen. Once all shards are stored, the leader
//! commits the checkpoint by logging its [manifest](crate::team_manifest).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::PageRange;
use super::peer::Pages;
use super::shards::{Holder, ShardId, ShardRef, StoreAddress};
use crate::Error;
use crate::ids::{CommitNumber, HostId, Rank, SyncId, TeamId};

/// Maximum size of the coordinator state stored with a team checkpoint, in bytes.
pub const TEAM_CHECKPOINT_STATE_BYTES_MAX: usize = 1 << 20;

/// A checkpoint request from a team's station to the leader.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum TeamCheckpointRequest {
    /// Requests the team's latest checkpoint and starts a new membership epoch, after which shards
    /// from earlier epochs are rejected. The reply is [`TeamCheckpointResponse::Latest`].
    GetLatest(TeamId),
    /// Requests the shards of the team's latest checkpoint and their holders. The reply is
    /// [`TeamCheckpointResponse::Located`].
    ///
    /// The team's later checkpoints do not modify pages that it has not loaded yet, so the latest
    /// checkpoint can stand in for the one that the team resumed from.
    Locate {
        /// The team that owns the pages.
        team: TeamId,
        /// The checkpoint that the team resumed from.
        checkpoint: CommitNumber,
    },
    /// Announces the sender's shard of a new checkpoint. The reply is
    /// [`TeamCheckpointResponse::Placed`].
    BeginShard {
        /// Identifies the shard.
        header: ShardHeader,
        /// The sender's host, which gets the first copy if it has a store.
        host: HostId,
        /// Stores to use only as a last resort, because a recent upload to them failed.
        avoid: Vec<StoreAddress>,
    },
    /// Sends published pages of the current shard. They become visible in the heap when the
    /// checkpoint commits.
    Pages(Pages),
    /// Reports that the current shard is on the disks of all its stores.
    EndShard(ShardSummary),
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

/// Describes a shard that has been stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ShardSummary {
    /// The encoded [`TeamCheckpointState`] if the sender is the coordinator, otherwise empty.
    pub state: Vec<u8>,
    /// The shard's pages, as ascending disjoint ranges. A shard without pages is not stored.
    pub ranges: Vec<PageRange>,
    /// Those of `ranges` that were last sent without contents, and are therefore zero. They are
    /// also ascending and disjoint.
    pub zeros: Vec<PageRange>,
    /// The checksum that the stores have computed.
    pub checksum: u64,
    /// Number of pages that a store had snooped, or `None` if snooping is disabled.
    pub snooped_pages: Option<u64>,
}

/// A shard of a checkpoint, with the stores that hold it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LocatedShard {
    /// The shard.
    pub shard: ShardRef,
    /// The pages that the shard provides, as ascending disjoint ranges.
    pub ranges: Vec<PageRange>,
    /// The reachable stores that have an intact copy.
    pub holders: Vec<Holder>,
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

impl ShardHeader {
    /// Returns the id under which the shard is stored.
    #[must_use]
    pub fn id(&self) -> ShardId {
        ShardId {
            team: self.team,
            epoch: self.epoch,
            ordinal: self.ordinal,
            rank: self.rank,
        }
    }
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
    /// The reply to [`TeamCheckpointRequest::GetLatest`] while the leader waits for the stores of
    /// some shards to report. The sender repeats the request after a pause.
    Retry,
    /// The reply to [`TeamCheckpointRequest::Locate`].
    Located {
        /// The shards of the latest checkpoint. Pages that none of them provides are zero.
        shards: Vec<LocatedShard>,
        /// Whether the leader has stopped waiting for missing stores, so that a shard without
        /// holders is lost.
        is_final: bool,
    },
    /// The reply to [`TeamCheckpointRequest::BeginShard`].
    Placed {
        /// Ordinal of the checkpoint barrier.
        ordinal: u32,
        /// The stores to upload the shard to. There is at least one.
        stores: Vec<StoreAddress>,
    },
    /// The checkpoint is committed, and its manifest is on disk.
    Committed {
        /// Ordinal of the checkpoint barrier.
        ordinal: u32,
        /// The commit that logged the manifest.
        number: CommitNumber,
        /// Pages to include in the next checkpoint even if they do not change, so that the mostly
        /// superseded shards that hold them can be deleted.
        rewrite: Vec<PageRange>,
    },
    /// The sender's shard will not become part of a checkpoint.
    Rejected {
        /// Ordinal of the checkpoint barrier.
        ordinal: u32,
        /// The reason for the rejection.
        reason: TeamCheckpointError,
    },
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
    /// The commit that logged the checkpoint's manifest.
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
        postcard::to_vec(self).expect("integers and maps always serialize")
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
    /// No shard store reports to the leader.
    #[error("no page server is available to store the checkpoint")]
    NoStore,
    /// No store that reports to the leader has an intact copy of a shard that the checkpoint needs.
    #[error("no running page server has an intact copy of shard {0}")]
    ShardLost(ShardId),
    /// The station cannot read a shard from any of the stores that hold it.
    #[error("this station cannot read shard {0} from any page server that holds it")]
    ShardUnreachable(ShardId),
    /// The request violates the protocol.
    #[error("the checkpoint request is out of order or refers to pages outside the heap")]
    Malformed,
}
