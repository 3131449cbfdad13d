//! Commit requests, and write-backs of dirty data in invalidate mode.

use serde::{Deserialize, Serialize};

use crate::ids::{CacheLineMask, CommitNumber, CommitSequence, PageNumber};
use crate::write_set::{Section, WriteSet};

/// A transaction submitted to the leader for validation and ordering.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Commit {
    /// Sequence number within the station's incarnation. A retransmitted request commits only once.
    pub sequence: CommitSequence,
    /// The station no longer needs the outcomes of its requests up to this sequence number.
    pub acknowledged: CommitSequence,
    /// The snapshot that the transaction read.
    pub snapshot: CommitNumber,
    /// Set for pipelined commits: the latest of the station's unanswered requests whose writes the
    /// transaction saw, or zero if there was none. The transaction commits only if that request
    /// did.
    pub follows: Option<CommitSequence>,
    /// The read set, in ascending page order and without empty masks.
    pub reads: Vec<PageCacheLines>,
    /// The modified cache lines, in ascending page order, if the station retains their contents
    /// under [`Coherence::Invalidate`](crate::Coherence::Invalidate). In that case `writes` is not
    /// sent.
    pub dirty: Vec<PageCacheLines>,
    /// The write set.
    #[serde(skip)]
    pub writes: WriteSet,
}

impl Commit {
    /// Creates a request that has an empty read set, is not pipelined, and acknowledges no
    /// outcomes.
    #[must_use]
    pub fn new(sequence: CommitSequence, snapshot: CommitNumber, writes: WriteSet) -> Self {
        Self {
            sequence,
            snapshot,
            writes,
            ..Self::default()
        }
    }

    /// Iterates over the modified cache lines in ascending page order.
    pub fn written_cache_lines(&self) -> impl Iterator<Item = PageCacheLines> {
        let lines = |it: Section<'_>| PageCacheLines::new(it.page(), it.cache_lines());
        let written = self.sent_writes().sections().map(lines);
        written.chain(self.dirty.iter().copied())
    }

    /// Returns `true` if the transaction modifies nothing.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.dirty.is_empty() && self.writes.is_empty()
    }

    /// Returns the write set that is sent to the leader. It is empty if the station retains the
    /// data.
    #[must_use]
    pub fn sent_writes(&self) -> &WriteSet {
        static NONE: WriteSet = WriteSet::EMPTY;
        match self.dirty.is_empty() {
            true => &self.writes,
            false => &NONE,
        }
    }
}

/// Current contents of dirty cache lines, which a station writes back to the leader in invalidate
/// mode.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WriteBack {
    /// The write-back covers all of the station's changes to these pages since their previous
    /// write-back, up to and including this commit.
    pub through: CommitNumber,
    /// The contents of the dirty cache lines.
    #[serde(skip)]
    pub writes: WriteSet,
}

/// A set of cache lines of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct PageCacheLines {
    /// The page number.
    pub page: PageNumber,
    /// The selected cache lines.
    pub cache_lines: CacheLineMask,
}

impl PageCacheLines {
    /// Creates the set of `cache_lines` in `page`.
    #[must_use]
    pub const fn new(page: PageNumber, cache_lines: CacheLineMask) -> Self {
        Self { page, cache_lines }
    }
}

/// The reason why the leader rejected a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CommitRejection {
    /// These cache lines of the read set were written after the transaction's snapshot.
    Conflict(PageCacheLines),
    /// The WAL is full. Nothing was modified, and the transaction can be retried later.
    LogFull,
    /// The preceding request in the pipeline did not commit.
    PredecessorRejected,
}
