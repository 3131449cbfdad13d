//! Commit requests, and write-backs of dirty data in invalidate mode.

use serde::{Deserialize, Serialize};

use crate::ids::{CacheLineMask, CommitNumber, CommitSequence, PageNumber};
use crate::write_set::{Section, WriteSet, WriteSetBuilder};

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
    #[serde(with = "runs")]
    pub reads: Vec<PageCacheLines>,
    /// The modified cache lines, in ascending page order, of the pages whose new contents the
    /// station retains under [`Coherence::Invalidate`](crate::Coherence::Invalidate).
    #[serde(with = "runs")]
    pub dirty: Vec<PageCacheLines>,
    /// The write set. The leader receives only the [part that is sent](Self::sent_writes).
    #[serde(skip)]
    pub writes: WriteSet,
    /// The part of `writes` that is sent, if the station retains the rest.
    #[serde(skip)]
    pub sent: Option<WriteSet>,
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

    /// Sends only the writes to the pages for which `is_sent` returns `true`, and lists the other
    /// pages as dirty.
    pub fn retain(&mut self, mut is_sent: impl FnMut(&Section<'_>) -> bool) {
        let mut sent = WriteSetBuilder::new();
        for section in self.writes.sections() {
            let page = section.page();
            if is_sent(&section) {
                let extents = section.extents();
                extents.for_each(|it| sent.push(page, it.offset.into(), it.bytes));
            } else {
                let lines = PageCacheLines::new(page, section.cache_lines());
                self.dirty.push(lines);
            }
        }
        self.sent = Some(sent.finish());
    }

    /// Iterates over the modified cache lines of each page.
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

    /// Returns the writes that are sent to the leader, which exclude those to the dirty pages.
    #[must_use]
    pub fn sent_writes(&self) -> &WriteSet {
        self.sent.as_ref().unwrap_or(&self.writes)
    }
}

/// Run-length encoding of page lists. A transaction on a large array accesses all cache lines of
/// thousands of consecutive pages.
mod runs {
    use serde::de::{Deserialize, Deserializer, Error};
    use serde::ser::{SerializeSeq, Serializer};

    use super::{PageCacheLines, PageNumber};

    /// Maximum number of pages in a list (64 GiB), which bounds the memory for decoding it.
    const PAGES_MAX: usize = 1 << 24;

    pub(super) fn serialize<S: Serializer>(
        pages: &[PageCacheLines],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let runs = pages.chunk_by(|a, b| {
            a.cache_lines == b.cache_lines && a.page.0.checked_add(1) == Some(b.page.0)
        });
        let runs = runs.flat_map(|run| run.chunks(1 + usize::from(u8::MAX)));
        let mut sequence = serializer.serialize_seq(Some(runs.clone().count()))?;
        for run in runs {
            sequence.serialize_element(&(run[0], (run.len() - 1) as u8))?;
        }
        sequence.end()
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<PageCacheLines>, D::Error> {
        let runs = Vec::<(PageCacheLines, u8)>::deserialize(deserializer)?;
        let count: usize = runs.iter().map(|(_, more)| 1 + usize::from(*more)).sum();
        if count > PAGES_MAX {
            return Err(D::Error::custom("page list is too long"));
        }
        let mut pages = Vec::with_capacity(count);
        for (PageCacheLines { page, cache_lines }, more) in runs {
            // The leader rejects a list that does not ascend.
            let numbers = (0..=more).map(|it| PageNumber(page.0.wrapping_add(it.into())));
            pages.extend(numbers.map(|page| PageCacheLines::new(page, cache_lines)));
        }
        Ok(pages)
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
