//! Validation: which lines of a page were written after a snapshot. A commit that has read one of them is
//! refused.
//!
//! The exact answer takes 64 commit numbers a page, so it is kept for a bounded number of recently
//! written pages; of any other page only the newest commit that touched it is known. Forgetting can
//! thus refuse a transaction that was fine, and never accepts one that was not.

use plurix_wire::message::PageCacheLines;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, CommitNumber, PageNumber};

use super::PageTable;
use crate::leader::pipeline::OwnCommits;

/// What is known of who wrote a page.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(super) struct LastWrite {
    /// The newest commit that did.
    pub(super) number: CommitNumber,
    /// Where [`CacheLineWriters`](super::cache_line_writers::CacheLineWriters) has its lines, if it is a recent page.
    pub(super) tracking_slot: Option<u32>,
}

impl PageTable {
    /// The first of `reads` that a commit after `snapshot` wrote, as far as is known; commits whose
    /// changes were `own_commits` do not count.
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

    /// Those of `lines` of `page` that commits after `snapshot` may have written, other than those
    /// whose changes were `own_commits`.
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

    /// The lines of `page` that commits after `snapshot` may have written.
    pub(crate) fn written_since(&self, page: PageNumber, snapshot: CommitNumber) -> CacheLineMask {
        let LastWrite {
            number,
            tracking_slot,
        } = self.last_write(page);
        match tracking_slot {
            _ if number <= snapshot => CacheLineMask(0),
            None => CacheLineMask::ALL,
            Some(slot) => self.cache_line_writers.written_since(slot, snapshot),
        }
    }

    /// The newest commit that wrote `page`.
    pub(crate) fn version(&self, page: PageNumber) -> CommitNumber {
        self.last_write(page).number
    }

    /// The commit that wrote `line` of `page` last; zero if that is not known.
    pub(crate) fn last_writer(&self, page: PageNumber, line: usize) -> CommitNumber {
        let slot = self.last_write(page).tracking_slot;
        let last = slot.and_then(|slot| self.cache_line_writers.last(slot, line));
        last.unwrap_or_default()
    }

    /// Makes `page` one of the recent pages; returns where its lines are, and whether it was not one
    /// before.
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
