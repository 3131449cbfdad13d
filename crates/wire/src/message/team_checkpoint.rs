//! What the stations of a team and the leader say to each other about recovery lines: states of its
//! memory, as of one barrier, to which a team goes back when it loses a member.
//!
//! Each member has a connection of its own for that, and hands over there the pages that it keeps and
//! that have changed. When the leader has those of all members, it takes them into the heap at once, as
//! one commit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::PageRange;
use super::peer::Pages;
use crate::Error;
use crate::digest::Digest;
use crate::ids::{CommitNumber, PageNumber, Rank, SyncId, TeamId};

/// Most bytes of a team's own that belong to a recovery line, beside the pages.
pub const TEAM_CHECKPOINT_STATE_BYTES_MAX: usize = 1 << 20;

/// From a member of a team to the leader.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum TeamCheckpointRequest {
    /// Which recovery line is there? Asked when a team begins, and answered by [`TeamCheckpointResponse::Latest`]:
    /// what earlier ones hand over is of no line from then on.
    GetLatest(TeamId),
    /// Asks for pages as they are in a recovery line, and have been since. Answered by one or more
    /// [`TeamCheckpointResponse::Pages`].
    Load {
        /// Whose.
        team: TeamId,
        /// The line that the team went on from.
        checkpoint: CommitNumber,
        /// The pages.
        range: PageRange,
    },
    /// The sender is about to hand over its part of a new line.
    BeginShard(ShardHeader),
    /// Some pages of that part.
    Pages(Pages),
    /// Some pages of that part by what they hold, for the leader may have heard them pass. Answered by
    /// [`TeamCheckpointResponse::Missing`], each in its turn.
    Digests(Vec<PageDigests>),
    /// All of them were sent.
    EndShard {
        /// What the team's coordinator has to say of the line.
        state: Vec<u8>,
    },
    /// The sender cannot hand over its part: nobody shall wait for it, nor who offers his later.
    AbortShard(ShardHeader),
    /// Checks that the connection works. Answered by [`TeamCheckpointResponse::Pong`].
    Ping,
    /// Resets pages to zeros and releases their storage. Answered by [`TeamCheckpointResponse::Discarded`].
    Discard(Discard),
}

/// A request to release memory that is no longer used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Discard {
    /// A finished team whose checkpoint is forgotten, along with any that is being uploaded.
    pub team: Option<TeamId>,
    /// The pages. Unlike other runs, this one may be empty.
    pub range: PageRange,
    /// A commit at which the sender knew the pages to be unused. Newer pages are not discarded.
    pub snapshot: CommitNumber,
}

/// Consecutive pages, and a digest of the bytes of each.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageDigests {
    /// The pages.
    pub range: PageRange,
    /// As many as there are pages.
    pub digests: Vec<Digest>,
}

impl PageDigests {
    /// Each page with its digest.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, &Digest)> {
        self.range.pages().zip(&self.digests)
    }
}

/// One member's part of a recovery line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardHeader {
    /// The team.
    pub team: TeamId,
    /// As [`TeamCheckpointResponse::Latest`] has named it.
    pub epoch: u64,
    /// Which cut of these.
    pub ordinal: u32,
    /// What is left out of the pages.
    pub base: CheckpointBase,
    /// The sender's place in the team.
    pub rank: Rank,
    /// Members of the team.
    pub size: u16,
}

/// What kind of barrier workers come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum BarrierKind {
    /// One within a phase: what workers have computed is not all in memory.
    #[default]
    WithinPhase,
    /// One that ends a phase: it may be a cut.
    PhaseEnd,
    /// As `PhaseEnd`, and it shall be a cut if the sender coordinates the team.
    Checkpoint(CheckpointBase),
}

/// A barrier that is to become a recovery line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CheckpointBarrier {
    /// Which cut of the team, since it was formed.
    pub ordinal: u32,
    /// What the pages that are handed over add to.
    pub base: CheckpointBase,
}

/// What the pages of a recovery line are added to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CheckpointBase {
    /// To this line: they are those that have changed since. Zero stands for a team without a line.
    Incremental(CommitNumber),
    /// To whatever line there is, if it is this one, which the team went on from, or a later one: they
    /// are all that may have changed since. Zero if none is needed: the sender has, and hands over, every
    /// page that it keeps. Members may say different lines of one cut; each must be there.
    Cumulative(CommitNumber),
}

/// From the leader to a member of a team.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum TeamCheckpointResponse {
    /// What the team that has asked begins from.
    Latest {
        /// How its lines are told from those of a team of the same lives that has ended: parts of these
        /// may still be under way.
        epoch: u64,
        /// The newest recovery line, if there is one.
        checkpoint: Option<TeamCheckpoint>,
    },
    /// Pages that were asked for.
    Pages(Pages),
    /// Those that the leader lacks of the pages that were [named](TeamCheckpointRequest::Digests), ascending; it has taken the others.
    Missing(Vec<PageRange>),
    /// The parts of all members are in the heap, as this commit.
    Committed(CommitNumber),
    /// The part that was offered first, of those that have not been answered, is of no line.
    Rejected(TeamCheckpointError),
    /// The sender's team cannot go on: it is not that of the living, or the line that it went on from is
    /// gone.
    Fatal(TeamCheckpointError),
    /// The answer to [`TeamCheckpointRequest::Ping`].
    Pong,
    /// The result of one [`TeamCheckpointRequest::Discard`]. The sender repeats it for the remaining pages.
    Discarded {
        /// Number of pages at the start of the run that are now zero.
        pages: u32,
        /// All discards so far are in the log, so they survive a change of leader.
        is_logged: bool,
    },
}

/// A state that a team can go back to.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TeamCheckpoint {
    /// The commit that it is.
    pub number: CommitNumber,
    /// What the team's coordinator said of it.
    pub state: Vec<u8>,
}

/// What the coordinator of a team says of a line: how its program goes on from there.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash, Serialize, Deserialize)]
pub struct TeamCheckpointState {
    /// The phase that follows.
    pub phase: u64,
    /// What the coordinator knew.
    pub sync_state: SyncState,
}

impl TeamCheckpointState {
    /// The state as the leader keeps it.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("numbers and maps can be encoded")
    }

    /// The state that [`to_bytes`](Self::to_bytes) made these bytes of.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        postcard::from_bytes(bytes).map_err(Error::Message)
    }
}

/// What the coordinator of a team knows at a cut that is in no page.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash, Serialize, Deserialize)]
pub struct SyncState {
    /// How high flags are.
    pub flags: BTreeMap<SyncId, u64>,
    /// What counters have come to.
    pub counters: BTreeMap<SyncId, u64>,
}

/// Why the leader does not do what it was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum TeamCheckpointError {
    /// The sender is no member of the cluster.
    #[error("the leader no longer knows this station")]
    NotAMember,
    /// The line that the request builds on is not the one that there is.
    #[error("the newest recovery line is {0}; the one that the team builds on was lost")]
    BaseMismatch(CommitNumber),
    /// A member that took part was lost, or has withdrawn.
    #[error("another station of the team was lost, or could not hand over its part")]
    Aborted,
    /// The log has no room for a record.
    #[error("the log has no room; a checkpoint makes some")]
    LogFull,
    /// A request that breaks the protocol.
    #[error("a request out of order, or of pages that the heap does not have")]
    Malformed,
}
