//! Messages between stations and the leader, exchanged after the [handshake](crate::handshake).
//!
//! A station's messages carry its incarnation and generation, and the leader's messages carry its
//! term and generation. Receivers use these to ignore stale messages.

mod attachments;
mod commit;
pub mod introspection;
pub mod peer;
mod rejection;
pub mod replication;
pub mod shards;
mod status;
pub mod team_checkpoint;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageNumber, StationId,
    StreamSequence, Term,
};
use crate::policy::{Coherence, Snooping, StationCheckpoints};
use crate::write_set::WriteSet;
use crate::{PAGE_BYTES, PageBytes};
pub use commit::{Commit, CommitRejection, PageCacheLines, WriteBack};
use introspection::{Query, QueryResponse, StationStats};
pub use rejection::{SessionRejection, Violation};
use shards::{Holder, ShardRef, StoreOrders, StoreReport};
pub use status::{
    CheckpointStatus, RaftRole, ServerStatus, ShardStatus, StationStatus, Status, StoreStatus,
};
use team_checkpoint::{TeamCheckpointRequest, TeamCheckpointResponse};

/// Maximum size of a commit's write set, in bytes. A larger transaction fails with a typed error.
pub const COMMIT_BYTES_MAX: usize = 40 << 20;
/// Maximum number of pages in one fetch.
pub const FETCH_PAGES_MAX: u32 = 1024;

/// A message from a station or an administration tool to the leader.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToLeader {
    /// Opens a session as a new incarnation.
    Join(Join),
    /// Resumes the session of an existing incarnation after a reconnect.
    Resume(Resume),
    /// A request within a session.
    Request(IncarnationTag, Request),
    /// Requests the cluster's [`Status`]. Requires no session.
    Status,
    /// Requests a graceful shutdown. Requires no session.
    Shutdown,
    /// Requests a heap checkpoint that includes all earlier commits. Requires no session.
    Checkpoint,
    /// A team checkpoint request. A cluster member sends it on a separate connection without a
    /// session.
    TeamCheckpoint(IncarnationTag, TeamCheckpointRequest),
    /// An introspection query about the heap. Requires no session.
    Query(Query),
    /// Adds or removes a page server. The reply is the same as for [`Status`](Self::Status).
    /// Requires no session.
    ChangeServers {
        /// Address of the page server.
        address: String,
        /// `true` to allow the server to join, `false` to remove it.
        joins: bool,
    },
    /// The periodic report of a shard store. The reply is [`ToStation::StoreOrders`]. Requires no
    /// session.
    StoreReport(Box<StoreReport>),
    /// Requests the holders of these shards, and protects the shards from deletion until the next
    /// such request or the end of the connection. The reply is [`ToStation::Holders`]. Requires no
    /// session.
    PinShards(Vec<ShardRef>),
    /// Counts this connection in [`ShardStatus::final_backups`] until it is closed. Has no reply
    /// and requires no session.
    AnnounceFinalBackup,
}

impl ToLeader {
    /// Returns the commit and its id if this message is a commit request.
    #[must_use]
    pub fn commit(&self) -> Option<(CommitId, &Commit)> {
        match self {
            Self::Request(tag, Request::Commit(commit)) => {
                Some((CommitId::new(tag.incarnation, commit.sequence), commit))
            }
            _ => None,
        }
    }
}

/// The sender's incarnation and heap generation, which let the leader detect stale requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct IncarnationTag {
    /// The station's incarnation.
    pub incarnation: Incarnation,
    /// The heap generation that the incarnation belongs to.
    pub generation: Generation,
}

impl IncarnationTag {
    /// Creates the tag of `incarnation` in `generation`.
    #[must_use]
    pub const fn new(incarnation: Incarnation, generation: Generation) -> Self {
        Self {
            incarnation,
            generation,
        }
    }
}

/// A request to join the cluster as a new incarnation.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Join {
    /// Id of the station to replace, or `None` to accept any id.
    pub station: Option<StationId>,
    /// Whether the station is an observer, which runs no tasks. Observers are numbered separately
    /// from worker stations.
    pub observer: bool,
    /// Unique id of the station's process, or zero if the process has no other station. Stations in
    /// one process can learn of each other's commits without going through the heap.
    pub process: u64,
    /// The heap generation that the station's previous incarnation saw.
    pub generation: Generation,
    /// The latest commit that the previous incarnation saw. If the heap was rolled back past this
    /// commit, the leader rejects the join so that the application learns of the rollback.
    pub last_seen: CommitNumber,
}

/// A request to resume a session after the connection was lost.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Resume {
    /// The station's incarnation.
    pub incarnation: Incarnation,
    /// See [`Join::process`].
    pub process: u64,
    /// The heap generation that the incarnation belongs to.
    pub generation: Generation,
    /// The station has applied or queued all changes to its pages up to and including this commit.
    pub through: CommitNumber,
    /// The pages that the station caches, as ascending disjoint ranges.
    pub pages: Vec<PageRange>,
}

/// A contiguous range of pages.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRange {
    /// The first page.
    pub first: PageNumber,
    /// Number of pages, at least one.
    pub count: u32,
}

impl From<PageNumber> for PageRange {
    fn from(page: PageNumber) -> Self {
        Self::new(page, 1)
    }
}

impl fmt::Display for PageRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} pages from {}", self.count, self.first)
    }
}

impl fmt::Debug for PageRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..p{}", self.first, self.end())
    }
}

impl PageRange {
    /// Creates a range of `count` pages starting at `first`.
    #[must_use]
    pub const fn new(first: PageNumber, count: u32) -> Self {
        Self { first, count }
    }

    /// Returns the range of the pages `first..end`, or `None` if it is empty.
    #[must_use]
    pub fn between(first: u64, end: u64) -> Option<Self> {
        (first < end).then(|| Self::new(PageNumber(first as u32), (end - first) as u32))
    }

    /// Returns the number of the first page after the range.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.first.0 as u64 + self.count as u64
    }

    /// Returns `true` if the range contains `page`.
    #[must_use]
    pub fn contains(self, page: PageNumber) -> bool {
        let index = page.0.checked_sub(self.first.0);
        index.is_some_and(|index| index < self.count)
    }

    /// Iterates over the pages of the range, stopping at the maximum heap size.
    pub fn pages(self) -> impl Iterator<Item = PageNumber> {
        let first = u64::from(self.first.0);
        (first..(first + u64::from(self.count)).min(1 << 32)).map(|page| PageNumber(page as u32))
    }

    /// Returns the pages that are in both ranges, or `None` if the ranges are disjoint.
    #[must_use]
    pub fn intersection(self, other: Self) -> Option<Self> {
        let first = self.first.max(other.first);
        Self::between(first.0.into(), self.end().min(other.end()))
    }

    /// Splits the range into chunks of at most `max_pages` pages.
    pub fn chunks(self, max_pages: u32) -> impl Iterator<Item = Self> {
        let starts = (0..self.count).step_by(max_pages.max(1) as usize);
        starts.map(move |at| {
            let first = PageNumber(self.first.0.wrapping_add(at));
            Self::new(first, (self.count - at).min(max_pages))
        })
    }

    /// Merges `pages`, which must be in ascending order, into the fewest possible ranges.
    #[must_use]
    pub fn coalesce(pages: impl IntoIterator<Item = PageNumber>) -> Vec<Self> {
        let mut ranges: Vec<Self> = Vec::new();
        for page in pages {
            match ranges.last_mut() {
                Some(range) if range.first.0.checked_add(range.count) == Some(page.0) => {
                    range.count += 1
                }
                _ => ranges.push(page.into()),
            }
        }
        ranges
    }
}

/// A station's request to the leader within a session.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum Request {
    /// Submits a transaction for validation and ordering.
    Commit(Commit),
    /// Requests pages as of `snapshot`. The leader records that the station caches them.
    Fetch {
        /// The requested pages.
        range: PageRange,
        /// Snapshot of the transaction that missed the pages.
        snapshot: CommitNumber,
    },
    /// Reports that the station has evicted pages from its cache.
    Evict {
        /// The evicted pages, as ascending disjoint ranges.
        pages: Vec<PageRange>,
    },
    /// Requests a snapshot that is at least as recent as this request. The reply is
    /// [`StreamItem::Latest`].
    Latest,
    /// Writes back [dirty](Commit::dirty) cache lines, either after a [recall](StreamItem::Recall)
    /// or because the station retains too much dirty data.
    WriteBack(WriteBack),
    /// Requests a batch as soon as all commits up to `through` are durable, or immediately if they
    /// already are.
    Durable {
        /// The commit to wait for. The station must already have seen it.
        through: CommitNumber,
    },
    /// Reports that the station is waiting for its cached pages to change. The leader sends the
    /// next change immediately, without batching.
    Watch,
    /// Requests the priority token after repeated conflicts. The token's holder commits before all
    /// other stations.
    Token {
        /// Duration of the transaction's last attempt, in microseconds.
        attempt_us: u32,
    },
    /// Releases the priority token without committing.
    ReturnToken,
    /// Keeps the session alive.
    Heartbeat,
    /// Leaves the cluster gracefully.
    Leave,
    /// Closes the connection but keeps the session, because the station is looking for a new
    /// leader.
    Disconnect,
    /// Reports the station's statistics. There is no reply.
    Stats(Box<StationStats>),
}

/// A message from the leader to a station or an administration tool.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToStation {
    /// The session was opened or resumed.
    Welcome(Welcome),
    /// The session was rejected or terminated.
    Rejected(SessionRejection),
    /// The next batch of the station's update stream.
    Batch(Batch),
    /// The reply to [`ToLeader::Status`].
    Status(Box<Status>),
    /// The reply to [`ToLeader::Shutdown`]. The WAL ends with a clean-shutdown record.
    Stopping,
    /// The reply to [`ToLeader::Checkpoint`], sent when the checkpoint is on disk or has failed.
    Checkpointed(Result<Box<CheckpointStatus>, String>),
    /// A reply to [`ToLeader::TeamCheckpoint`].
    TeamCheckpoint(TeamCheckpointResponse),
    /// The reply to [`ToLeader::Query`].
    QueryResponse(Box<QueryResponse>),
    /// The reply to [`ToLeader::StoreReport`].
    StoreOrders(StoreOrders),
    /// The reply to [`ToLeader::PinShards`], with one entry per shard.
    Holders(Vec<Vec<Holder>>),
}

/// The leader's reply to a successful join or resume.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Welcome {
    /// The station's id.
    pub station: StationId,
    /// The station's incarnation.
    pub incarnation: Incarnation,
    /// The leader's term.
    pub term: Term,
    /// The current heap generation.
    pub generation: Generation,
    /// The initial snapshot of a new session. A resumed session keeps its own snapshot until its
    /// update stream catches up.
    pub through: CommitNumber,
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// The leader removes the station if it receives nothing from it for this many milliseconds.
    pub failure_timeout_ms: u32,
    /// Maximum number of commit requests whose outcomes the station has not acknowledged.
    pub in_flight_max: u32,
    /// The heap's coherence protocol.
    pub coherence: Coherence,
    /// When the station must write back dirty pages in invalidate mode.
    pub station_checkpoints: StationCheckpoints,
    /// How the page servers snoop on page transfers within teams.
    pub snooping: Snooping,
    /// In invalidate mode, the commit up to which all stations have written back their modified
    /// bytes to the leader.
    pub written_back_through: CommitNumber,
    /// The cluster's members as of `through`, including this station.
    pub members: Vec<Member>,
}

/// A station that is currently a member of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The station's id.
    pub station: StationId,
    /// The station's incarnation.
    pub incarnation: Incarnation,
    /// Whether the station is an observer, which runs no tasks.
    pub observer: bool,
}

impl Member {
    /// Creates the entry for `incarnation` of `station`.
    #[must_use]
    pub const fn new(station: StationId, incarnation: Incarnation, observer: bool) -> Self {
        Self {
            station,
            incarnation,
            observer,
        }
    }
}

/// Consecutive items of the leader's update stream to a station.
///
/// The station may advance its snapshot to `through` once it has applied all batches up to and
/// including one with `last` set.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The leader's term.
    pub term: Term,
    /// The heap generation that the items belong to.
    pub generation: Generation,
    /// Sequence number within the session, starting at 1 and without gaps.
    pub sequence: StreamSequence,
    /// Upper bound of the commit numbers in `items`. It never decreases. If `last` is set, the
    /// station has received all changes to its pages up to and including this commit.
    pub through: CommitNumber,
    /// Commits up to and including this one survive a power failure of the page server. The value
    /// never decreases within a term, and values from earlier terms remain valid.
    pub durable: CommitNumber,
    /// `false` if the next batch must be applied atomically with this one.
    pub last: bool,
    /// The events, oldest first.
    pub items: Vec<StreamItem>,
}

/// An event in the leader's update stream to a station.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum StreamItem {
    /// One of the station's own transactions committed.
    Committed {
        /// Sequence number of the commit request.
        sequence: CommitSequence,
        /// The assigned commit number.
        number: CommitNumber,
    },
    /// One of the station's own transactions was rejected.
    Rejected {
        /// Sequence number of the commit request.
        sequence: CommitSequence,
        /// The reason for the rejection.
        reason: CommitRejection,
    },
    /// Another station's commit modified pages that this station caches.
    Delta(Delta),
    /// The reply to a fetch. From now on, the leader notifies the station of changes to the page.
    Page(Box<FetchedPage>),
    /// Current contents of modified cache lines, sent instead of individual deltas when the station
    /// lags.
    CacheLines(Box<CacheLineUpdate>),
    /// Invalidates cached pages that another station has modified and now owns.
    Invalidated(Vec<PageRange>),
    /// Asks the station to send a [`Request::WriteBack`].
    Recall {
        /// The recalled pages, in ascending order. An empty list recalls all dirty pages.
        ranges: Vec<PageRange>,
        /// Whether another station needs the pages, as opposed to a checkpoint.
        is_shared: bool,
    },
    /// Acknowledges the oldest unacknowledged [`WriteBack`].
    WriteBackAck,
    /// The reply to [`Request::Latest`].
    Latest,
    /// Grants a [`Request::Token`]. No other station commits until this station commits or returns
    /// the token, or the token's lease expires.
    Token,
    /// A station joined the cluster.
    Joined(Member),
    /// A station left the cluster or was removed. No further items from this incarnation follow.
    Left(Incarnation),
}

/// The writes of one commit to pages that the receiver caches.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Delta {
    /// The commit's number.
    pub number: CommitNumber,
    /// The commit's write set, restricted to the receiver's pages.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl Delta {
    /// Creates the delta of commit `number`.
    #[must_use]
    pub fn new(number: CommitNumber, writes: WriteSet) -> Self {
        Self { number, writes }
    }
}

/// A page as of one commit, together with the changes made since.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct FetchedPage {
    /// The page number.
    pub page: PageNumber,
    /// The commit that `content` reflects. This is the requested snapshot, or a later commit if the
    /// version store no longer covers that snapshot.
    pub base: CommitNumber,
    /// The commit as of which the leader has recorded that the receiver caches the page. Later
    /// changes arrive as separate deltas.
    pub held_from: CommitNumber,
    /// The page contents as of `base`.
    pub content: PageContent,
    /// The changes after `base`, up to and including `held_from`, in commit order.
    pub deltas: Vec<Delta>,
}

impl FetchedPage {
    /// Creates a page that has not changed after commit `base`, and therefore has no deltas.
    #[must_use]
    pub fn new(page: PageNumber, base: CommitNumber, content: PageContent) -> Self {
        Self {
            page,
            base,
            held_from: base,
            content,
            deltas: Vec::new(),
        }
    }
}

/// The contents of a fetched page.
#[derive(Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum PageContent {
    /// The page was never written and is all zeros.
    Zero,
    /// Exactly [`PAGE_BYTES`] bytes.
    Bytes(#[serde(skip)] Bytes),
}

/// Abbreviates the contents to a checksum.
impl fmt::Debug for PageContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zero => f.write_str("Zero"),
            Self::Bytes(bytes) => write!(f, "crc {:08x}", crc32fast::hash(bytes)),
        }
    }
}

impl PageContent {
    /// Returns the attached bytes, or `None` for a zero page.
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Zero => None,
        }
    }

    /// Returns the contents as a full page.
    ///
    /// # Panics
    /// If the attached bytes are not exactly one page.
    #[must_use]
    pub fn to_page(&self) -> PageBytes {
        match self {
            Self::Zero => [0; PAGE_BYTES],
            Self::Bytes(bytes) => bytes[..].try_into().expect("content is exactly one page"),
        }
    }
}

/// Full cache lines of one page, as of the batch's `through`.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct CacheLineUpdate {
    /// The update includes all changes to the page up to and including this commit.
    pub number: CommitNumber,
    /// The new contents, as extents that are aligned to cache lines.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl CacheLineUpdate {
    /// Creates an update with the contents of cache lines as of commit `number`.
    #[must_use]
    pub fn new(number: CommitNumber, writes: WriteSet) -> Self {
        Self { number, writes }
    }
}

#[cfg(test)]
mod tests;
