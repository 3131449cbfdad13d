//! What stations and the leader say to each other once the [handshake](crate::handshake) is done.
//!
//! Every message from a station carries its incarnation and generation, every message from the
//! leader its term and generation: the receiver ignores what comes from an earlier life.

mod commit;
mod follower_reads;
pub mod introspection;
pub mod peer;
mod rejection;
pub mod replication;
mod status;
pub mod team_checkpoint;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::frame::Message;
use crate::ids::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageNumber, StationId,
    StreamSequence, Term,
};
use crate::policy::{Coherence, Snooping, StationCheckpoints};
use crate::write_set::WriteSet;
use crate::{PAGE_BYTES, PageBytes};
pub use commit::{Commit, CommitRejection, PageCacheLines, WriteBack};
pub use follower_reads::{FollowerPage, FollowerPages};
use introspection::{Query, QueryResponse, StationStats};
pub use rejection::{SessionRejection, Violation};
pub use status::{CheckpointStatus, ServerStatus, StationStatus, Status};
use team_checkpoint::{TeamCheckpointRequest, TeamCheckpointResponse};

/// Most bytes a commit's write set may hold; a transaction beyond it is refused with a typed error.
pub const COMMIT_BYTES_MAX: usize = 40 << 20;
/// Most pages one fetch may ask for.
pub const FETCH_PAGES_MAX: u32 = 1024;

/// From a station to the leader.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToLeader {
    /// Opens a session as a new incarnation.
    Join(Join),
    /// Opens a session for an incarnation that had one before.
    Resume(Resume),
    /// Anything said within a session.
    Request(IncarnationTag, Request),
    /// Asks for a [`Status`]; needs no session.
    Status,
    /// Asks the leader to end in order; needs no session.
    Shutdown,
    /// Asks for a checkpoint of everything committed before; needs no session.
    Checkpoint,
    /// Something about a recovery line, on a connection without a session; by a member.
    TeamCheckpoint(IncarnationTag, TeamCheckpointRequest),
    /// Asks about the heap, for people; needs no session.
    Query(Query),
    /// From now on a page server at this address may join the others, or is to leave them. Answered as
    /// [`Status`](Self::Status); needs no session.
    ChangeServers {
        /// Which.
        address: String,
        /// Whether it joins.
        joins: bool,
    },
    /// Asks for [`Copies`] of these pages, of a page server that need not lead; needs no session.
    FollowerRead(Vec<PageRange>),
}

impl ToLeader {
    /// The transaction that it asks to commit, if it does, and under which id.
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

/// The life of the station that speaks, in a generation of the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct IncarnationTag {
    /// This life.
    pub incarnation: Incarnation,
    /// The generation it lives in.
    pub generation: Generation,
}

impl IncarnationTag {
    /// The life `incarnation` in `generation`.
    #[must_use]
    pub const fn new(incarnation: Incarnation, generation: Generation) -> Self {
        Self {
            incarnation,
            generation,
        }
    }
}

/// What a new incarnation tells of itself.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Join {
    /// The number it wants: that of the predecessor it replaces, or any if `None`.
    pub station: Option<StationId>,
    /// Whether it runs activities; an observer's number is not among the workers'.
    pub observer: bool,
    /// The process that it is part of, by a number that no other has; zero if that has no other station. What one of its
    /// stations has done, the others may know without the heap.
    pub process: u64,
    /// What it saw of the heap in an earlier life: this generation,
    pub generation: Generation,
    /// up to this commit. A leader whose heap was taken back behind that refuses it, so that the
    /// program behind it learns that.
    pub last_seen: CommitNumber,
}

/// Where a station stands whose connection was lost.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Resume {
    /// Its life.
    pub incarnation: Incarnation,
    /// See [`Join::process`].
    pub process: u64,
    /// The generation it lives in.
    pub generation: Generation,
    /// Everything of its pages through this commit is in its memory or in its queue.
    pub through: CommitNumber,
    /// The pages it holds, as ascending disjoint runs.
    pub pages: Vec<PageRange>,
}

/// `count` pages from `first` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRange {
    /// The first page.
    pub first: PageNumber,
    /// How many, at least one.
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

impl PageRange {
    /// `count` pages from `first` on.
    #[must_use]
    pub const fn new(first: PageNumber, count: u32) -> Self {
        Self { first, count }
    }

    /// Whether a page is in the run.
    #[must_use]
    pub fn contains(self, page: PageNumber) -> bool {
        page.0
            .checked_sub(self.first.0)
            .is_some_and(|at| at < self.count)
    }

    /// The pages of the run; a run that would leave the largest heap ends there.
    pub fn pages(self) -> impl Iterator<Item = PageNumber> {
        let first = u64::from(self.first.0);
        (first..(first + u64::from(self.count)).min(1 << 32)).map(|page| PageNumber(page as u32))
    }

    /// The pages that are in both runs.
    #[must_use]
    pub fn intersection(self, other: Self) -> Option<Self> {
        let end = |range: Self| u64::from(range.first.0) + u64::from(range.count);
        let first = self.first.max(other.first);
        let count = end(self).min(end(other)).checked_sub(first.0.into())?;
        (count > 0).then(|| Self::new(first, count as u32))
    }

    /// The run in parts of at most so many pages.
    pub fn chunks(self, max_pages: u32) -> impl Iterator<Item = Self> {
        let starts = (0..self.count).step_by(max_pages.max(1) as usize);
        starts.map(move |at| {
            let first = PageNumber(self.first.0.wrapping_add(at));
            Self::new(first, (self.count - at).min(max_pages))
        })
    }

    /// The shortest list of runs that holds exactly the `pages`, which ascend.
    #[must_use]
    pub fn coalesce(pages: impl IntoIterator<Item = PageNumber>) -> Vec<Self> {
        let mut ranges: Vec<Self> = Vec::new();
        for page in pages {
            match ranges.last_mut() {
                Some(range) if range.first.0.checked_add(range.count) == Some(page.0) => {
                    range.count += 1
                }
                _ => ranges.push(Self {
                    first: page,
                    count: 1,
                }),
            }
        }
        ranges
    }
}

/// What a station asks of the leader within its session.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum Request {
    /// Validate and order this transaction.
    Commit(Commit),
    /// Send these pages as of `snapshot`, and make the station a holder.
    Fetch {
        /// The pages.
        range: PageRange,
        /// The snapshot of the transaction that misses them.
        snapshot: CommitNumber,
        /// The station can get [`Copies`] of them [elsewhere](PageContent::OnFollower).
        allow_follower_read: bool,
    },
    /// The station has forgotten these pages.
    Evict {
        /// The pages, as ascending disjoint runs.
        pages: Vec<PageRange>,
    },
    /// Answer with [`Item::Latest`]: the station wants a snapshot no older than this request.
    Latest,
    /// What the station had [kept](Commit::dirty), because it was [recalled](Item::Recall) or is too much.
    WriteBack(WriteBack),
    /// Tell soon when everything through this commit, which the station has seen, is durable: by a
    /// batch of the stream, at once if it is.
    Durable {
        /// The commit.
        through: CommitNumber,
    },
    /// The station waits for a change of the pages that it holds: send the next one at once, alone
    /// if need be.
    Watch,
    /// The station was refused too often: it wants the token, with which it commits before others.
    Token {
        /// How long its last attempt took, in microseconds.
        attempt_us: u32,
    },
    /// The station needs the token no more, and has not committed with it.
    ReturnToken,
    /// The station is alive.
    Heartbeat,
    /// The station ends in order.
    Leave,
    /// The station ends this connection, not its session: it looks for another page server that leads.
    Disconnect,
    /// What only the station knows of itself; nothing is answered.
    Stats(Box<StationStats>),
}

/// From the leader to a station.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToStation {
    /// The session begins.
    Welcome(Welcome),
    /// The session is refused, or ends.
    Rejected(SessionRejection),
    /// The next part of the station's stream.
    Batch(Batch),
    /// The answer to [`ToLeader::Status`].
    Status(Box<Status>),
    /// The answer to [`ToLeader::Shutdown`]: the log ends with a clean mark.
    Stopping,
    /// The answer to [`ToLeader::Checkpoint`], once it is on disk, or why it could not be taken.
    Checkpointed(Result<Box<CheckpointStatus>, String>),
    /// What a [`ToLeader::TeamCheckpoint`] leads to.
    TeamCheckpoint(TeamCheckpointResponse),
    /// The answer to [`ToLeader::Query`].
    QueryResponse(Box<QueryResponse>),
    /// The answer to [`ToLeader::FollowerRead`].
    FollowerPages(FollowerPages),
}

/// The beginning of a session, also after a resume.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Welcome {
    /// The station's number.
    pub station: StationId,
    /// Its life.
    pub incarnation: Incarnation,
    /// The leadership that speaks.
    pub term: Term,
    /// The generation the heap is in.
    pub generation: Generation,
    /// A new session starts with this snapshot; a resumed one keeps its own until its stream
    /// catches up.
    pub through: CommitNumber,
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// After this many milliseconds of silence the leader drops the station.
    pub failure_timeout_ms: u32,
    /// The station may have so many commit requests whose outcomes it has not acknowledged.
    pub in_flight_max: u32,
    /// Where the bytes that commits change are.
    pub coherence: Coherence,
    /// When the station hands over what it keeps of them.
    pub station_checkpoints: StationCheckpoints,
    /// How the leader hears what stations of a team send each other.
    pub snooping: Snooping,
    /// The leader has the bytes of all commits up to this one, whoever made them.
    pub written_back_through: CommitNumber,
    /// Who lives as of `through`, the station itself included.
    pub members: Vec<Member>,
}

/// One living member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The station's number.
    pub station: StationId,
    /// Its life.
    pub incarnation: Incarnation,
    /// Whether it runs no activities.
    pub observer: bool,
}

/// Consecutive items of a station's stream. The station's snapshot may move to `through` once it
/// has applied everything up to and including a batch with `last` set.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The leadership that speaks.
    pub term: Term,
    /// The generation the items belong to.
    pub generation: Generation,
    /// Dense within a session, from 1.
    pub sequence: StreamSequence,
    /// No item tells of a later commit than this, nor does it ever go back. With `last` set, the
    /// station has been told everything of its pages through this commit.
    pub through: CommitNumber,
    /// A loss of power of the page server's machine cannot take back anything through this commit.
    /// It never goes back while the term lasts; of a later leadership, what was told before holds.
    pub durable: CommitNumber,
    /// Unset if the following batch must be applied together with this one.
    pub last: bool,
    /// What happened, in order.
    pub items: Vec<StreamItem>,
}

/// One thing that happened, as a station needs to know it.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum StreamItem {
    /// The station's own transaction committed.
    Committed {
        /// Which request.
        sequence: CommitSequence,
        /// Its place in the order.
        number: CommitNumber,
    },
    /// The station's own transaction did not commit.
    Rejected {
        /// Which request.
        sequence: CommitSequence,
        /// Why.
        reason: CommitRejection,
    },
    /// Another station's commit changed pages that this one holds.
    Delta(Delta),
    /// A page that the station asked for; it holds it from here on.
    Page(Box<FetchedPage>),
    /// The present bytes of lines that changed often while the station was slow.
    CacheLines(Box<CacheLineUpdate>),
    /// Another station's commit has changed these pages, and has their bytes: the copies here are out of date.
    Invalidated(Vec<PageRange>),
    /// Send what the station's commits have changed in these pages, by [`Request::WriteBack`]; no pages mean all that it has kept.
    Recall(Vec<PageRange>),
    /// The oldest [`WriteBack`] that were not confirmed have come.
    WriteBackAck,
    /// The answer to [`Request::Latest`].
    Latest,
    /// The answer to [`Request::Token`]: from here on nobody else commits, until the station does, or
    /// returns the token, or its lease is over.
    Token,
    /// A member joined.
    Joined(Member),
    /// A member ended or was dropped; nothing of this incarnation follows.
    Left(Incarnation),
}

/// What one commit changed in pages that the receiver holds.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Delta {
    /// The commit.
    pub number: CommitNumber,
    /// Its bytes, restricted to the receiver's pages.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl Delta {
    /// What commit `number` changed.
    #[must_use]
    pub fn new(number: CommitNumber, writes: WriteSet) -> Self {
        Self { number, writes }
    }
}

/// A page as of a commit, and what happened to it since.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct FetchedPage {
    /// The page.
    pub page: PageNumber,
    /// The bytes are those at this commit: the snapshot asked for, or, if the history no longer
    /// reaches back so far, a later one.
    pub base: CommitNumber,
    /// The receiver is a holder from this commit on: later changes come as deltas of their own.
    pub held_from: CommitNumber,
    /// The bytes at `base`.
    pub content: PageContent,
    /// Changes after `base`, up to and including `held_from`, ascending.
    pub deltas: Vec<Delta>,
}

/// The bytes of a page.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum PageContent {
    /// Never written.
    Zero,
    /// Exactly [`PAGE_BYTES`] bytes.
    Bytes(#[serde(skip)] Bytes),
    /// Another page server has them: they have not changed between this commit and the one that is asked for.
    OnFollower(CommitNumber),
}

impl PageContent {
    /// The bytes, if they are here and not all zero.
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Bytes(bytes) => Some(bytes),
            Self::Zero | Self::OnFollower(_) => None,
        }
    }

    /// The page that they are.
    ///
    /// # Panics
    /// If they are elsewhere, or more or fewer than a page has.
    #[must_use]
    pub fn to_page(&self) -> PageBytes {
        match self {
            Self::Zero => [0; PAGE_BYTES],
            Self::Bytes(bytes) => bytes[..].try_into().expect("a whole page"),
            Self::OnFollower(_) => panic!("another page server has them"),
        }
    }
}

/// Whole lines of a page at the batch's `through`.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct CacheLineUpdate {
    /// Everything of this page up to this commit is included.
    pub number: CommitNumber,
    /// The lines, as whole-line runs of one page.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl Message for ToLeader {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        match self {
            Self::Request(_, Request::Commit(commit)) => visit(commit.sent_writes().as_bytes()),
            Self::Request(_, Request::WriteBack(write_back)) => visit(write_back.writes.as_bytes()),
            Self::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => visit(&pages.bytes),
            // All are named, so that nobody adds one whose bytes are forgotten.
            Self::Request(
                _,
                Request::Fetch { .. }
                | Request::Evict { .. }
                | Request::Latest
                | Request::Durable { .. }
                | Request::Watch
                | Request::Token { .. }
                | Request::ReturnToken
                | Request::Heartbeat
                | Request::Leave
                | Request::Disconnect
                | Request::Stats(_),
            )
            | Self::TeamCheckpoint(..)
            | Self::Join(_)
            | Self::Resume(_)
            | Self::Status
            | Self::Shutdown
            | Self::Checkpoint
            | Self::Query(_)
            | Self::FollowerRead(_)
            | Self::ChangeServers { .. } => {}
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Request(_, Request::Commit(commit)) => attach(&mut commit.writes, take),
            Self::Request(_, Request::WriteBack(write_back)) => {
                attach(&mut write_back.writes, take)
            }
            Self::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => pages.attach(take()?),
            _ => Ok(()),
        }
    }
}

impl Message for ToStation {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::TeamCheckpoint(TeamCheckpointResponse::Pages(pages)) => {
                return visit(&pages.bytes);
            }
            Self::FollowerPages(reply) => {
                let contents = reply.pages.iter().map(|page| &page.content);
                return contents
                    .filter_map(PageContent::bytes)
                    .for_each(|bytes| visit(bytes));
            }
            _ => return,
        };
        for item in &batch.items {
            match item {
                StreamItem::Delta(delta) => visit(delta.writes.as_bytes()),
                StreamItem::CacheLines(lines) => visit(lines.writes.as_bytes()),
                StreamItem::Page(page) => {
                    page.content
                        .bytes()
                        .into_iter()
                        .for_each(|bytes| visit(bytes));
                    for delta in &page.deltas {
                        visit(delta.writes.as_bytes());
                    }
                }
                StreamItem::Committed { .. }
                | StreamItem::Rejected { .. }
                | StreamItem::Invalidated(_)
                | StreamItem::Recall(_)
                | StreamItem::WriteBackAck
                | StreamItem::Latest
                | StreamItem::Token
                | StreamItem::Joined(_)
                | StreamItem::Left(_) => {}
            }
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::TeamCheckpoint(TeamCheckpointResponse::Pages(pages)) => {
                return pages.attach(take()?);
            }
            Self::FollowerPages(reply) => {
                for page in &mut reply.pages {
                    if let PageContent::Bytes(bytes) = &mut page.content {
                        *bytes = take()?;
                    }
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        for item in &mut batch.items {
            match item {
                StreamItem::Delta(delta) => attach(&mut delta.writes, &mut take)?,
                StreamItem::CacheLines(lines) => attach(&mut lines.writes, &mut take)?,
                StreamItem::Page(page) => {
                    if let PageContent::Bytes(bytes) = &mut page.content {
                        *bytes = take()?;
                    }
                    for delta in &mut page.deltas {
                        attach(&mut delta.writes, &mut take)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn attach(
    writes: &mut WriteSet,
    mut take: impl FnMut() -> Result<Bytes, Error>,
) -> Result<(), Error> {
    *writes = WriteSet::parse(take()?)?;
    Ok(())
}

#[cfg(test)]
mod tests;
