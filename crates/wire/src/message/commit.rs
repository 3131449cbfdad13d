//! What a station asks to be committed, and what it has kept of that.

use serde::{Deserialize, Serialize};

use crate::ids::{CacheLineMask, CommitNumber, CommitSequence, PageNumber};
use crate::write_set::WriteSet;

/// One transaction, ready to be ordered.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Commit {
    /// Which request of this incarnation; the same one sent twice commits once.
    pub sequence: CommitSequence,
    /// The station needs no outcome up to here any more.
    pub acknowledged: CommitSequence,
    /// The commit that the transaction saw the heap at.
    pub snapshot: CommitNumber,
    /// One of a pipeline: it saw the heap with the changes of the station's unanswered requests
    /// through this one, the newest of them; zero if there were none. It commits only if that one
    /// did.
    pub follows: Option<CommitSequence>,
    /// The lines read, ascending by page, no mask empty.
    pub reads: Vec<PageCacheLines>,
    /// The lines changed, ascending by page, if their bytes stay with the station: in a heap of
    /// [`Coherence::Invalidate`](crate::Coherence::Invalidate). Then `writes` are not sent.
    pub dirty: Vec<PageCacheLines>,
    /// The bytes changed.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl Commit {
    /// The lines changed, ascending by page.
    pub fn written_cache_lines(&self) -> impl Iterator<Item = PageCacheLines> {
        let sections = self.sent_writes().sections();
        let written =
            sections.map(|section| PageCacheLines::new(section.page(), section.cache_lines()));
        written.chain(self.dirty.iter().copied())
    }

    /// Whether it changes nothing.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.dirty.is_empty() && self.writes.is_empty()
    }

    /// The bytes changed that the leader gets.
    #[must_use]
    pub fn sent_writes(&self) -> &WriteSet {
        static NONE: WriteSet = WriteSet::EMPTY;
        match self.dirty.is_empty() {
            true => &self.writes,
            false => &NONE,
        }
    }
}

/// The newest bytes of lines that a station's commits have changed, and that nobody else had.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WriteBack {
    /// All that the station's commits up to this one have changed in these pages since it said so last.
    pub through: CommitNumber,
    /// The bytes.
    #[serde(skip)]
    pub writes: WriteSet,
}

/// Some lines of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct PageCacheLines {
    /// The page.
    pub page: PageNumber,
    /// Its lines.
    pub cache_lines: CacheLineMask,
}

impl PageCacheLines {
    /// These lines of this page.
    #[must_use]
    pub const fn new(page: PageNumber, cache_lines: CacheLineMask) -> Self {
        Self { page, cache_lines }
    }
}

/// Why a transaction did not commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CommitRejection {
    /// A line read was written by a later commit than the snapshot.
    Conflict(PageCacheLines),
    /// The log has no room; nothing was changed, and it may be tried again later.
    LogFull,
    /// The request that it follows did not commit.
    PredecessorRejected,
}
