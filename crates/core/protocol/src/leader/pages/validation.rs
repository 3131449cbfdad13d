//! Conflict detection. A commit is rejected if it read a cache line that was written after its
//! snapshot.
//!
//! Exact detection needs 64 commit numbers per page, so it is limited to a bounded number of
//! recently written pages. For all other pages, only the last commit that wrote the page is known.
//! This can cause a false conflict, but never misses a real one.

use plurix_wire::message::PageCacheLines;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, CommitNumber, PageNumber};

use super::PageTable;
use crate::leader::sequencer::OwnCommits;

/// Version information for one page.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct LastWrite {
    /// The latest commit that wrote the page.
    pub(super) number: CommitNumber,
    /// The page's slot in [`CacheLineWriters`](super::cache_line_writers::CacheLineWriters), if its
    /// cache lines are tracked.
    pub(super) tracking_slot: Option<u32>,
}

impl PageTable {
    /// Returns the conflicting cache lines of the first page in `reads` that may have been written
    /// after `snapshot`. Writes by `own_commits` do not conflict.
    pub(crate) fn conflict(
        &self,
        reads: &[PageCacheLines],
        snapshot: CommitNumber,
        own_commits: &OwnCommits,
    ) -> Option<PageCacheLines> {
        reads.iter().find_map(|read| {
            let mut lines = read.cache_lines.0;
            if mutant::triggers(Mutant::SkipReadValidation) {
                lines &= lines - 1;
            }
            let written =
                self.written_by_others(read.page, CacheLineMask(lines), snapshot, own_commits);
            (written.0 != 0).then_some(PageCacheLines::new(read.page, written))
        })
    }

    /// Returns those of `lines` in `page` that may have been written after `snapshot` by a commit
    /// that is not in `own_commits`.
    pub(crate) fn written_by_others(
        &self,
        page: PageNumber,
        lines: CacheLineMask,
        snapshot: CommitNumber,
        own_commits: &OwnCommits,
    ) -> CacheLineMask {
        let written = CacheLineMask(self.written_since(page, snapshot).0 & lines.0);
        if written.0 == 0 || own_commits.is_empty() {
            return written;
        }
        let Some(slot) = self.last_write(page).tracking_slot else {
            return written;
        };
        let is_own = |line: &usize| {
            let last = self.cache_line_writers.last(slot, *line);
            last.is_some_and(|number| own_commits.contains(number))
        };
        let known = written.indices().filter(is_own);
        CacheLineMask(known.fold(written.0, |mask, line| mask & !(1 << line)))
    }

    /// Returns the cache lines of `page` that may have been written after `snapshot`.
    pub(crate) fn written_since(&self, page: PageNumber, snapshot: CommitNumber) -> CacheLineMask {
        let last_write = self.last_write(page);
        match last_write.tracking_slot {
            _ if last_write.number <= snapshot => CacheLineMask(0),
            None => CacheLineMask::ALL,
            Some(slot) => self.cache_line_writers.written_since(slot, snapshot),
        }
    }

    /// Returns the latest commit that wrote `page`.
    pub(crate) fn version(&self, page: PageNumber) -> CommitNumber {
        self.last_write(page).number
    }

    /// Returns the commit that last wrote cache line `line` of `page`, or zero if it is unknown.
    pub(crate) fn last_writer(&self, page: PageNumber, line: usize) -> CommitNumber {
        let slot = self.last_write(page).tracking_slot;
        let last = slot.and_then(|slot| self.cache_line_writers.last(slot, line));
        last.unwrap_or_default()
    }

    /// Tracks `page` at cache-line granularity. Returns its slot, and whether the slot was newly
    /// allocated.
    pub(super) fn track_cache_lines(&mut self, page: PageNumber) -> (u32, bool) {
        if let Some(slot) = self.entry(page).last_write.tracking_slot {
            self.cache_line_writers.touch(slot);
            return (slot, false);
        }
        let (slot, evicted) = self.cache_line_writers.allocate(page);
        if let Some(evicted) = evicted {
            self.entry(evicted).last_write.tracking_slot = None;
        }
        self.entry(page).last_write.tracking_slot = Some(slot);
        (slot, true)
    }
}
