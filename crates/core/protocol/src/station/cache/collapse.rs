//! Bounds the update queue by merging updates to the same bytes.

use std::collections::VecDeque;

use plurix_wire::message::{CacheLineUpdate, PageRange};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, WriteSet};

use super::super::overlay::Overlay;
use super::{Cache, Entry};

impl Cache {
    /// Merges `lines` with the previous update of the same page in the incomplete group, and
    /// removes that update from the queue. If a page is written faster than a slow link can
    /// transfer it, its cache lines arrive repeatedly before the group completes.
    pub(super) fn merge_cache_lines(&mut self, lines: &mut CacheLineUpdate) {
        let Some(page) = lines.writes.pages().next() else {
            return;
        };
        // Skip the search for a page's first update. Most pages appear only once, and the group may
        // be very large.
        if self.updated_pages.insert(page) {
            return;
        }
        let writes_page = |writes: &WriteSet| writes.pages().any(|written| written == page);
        let incomplete = self.queue.range(self.complete_len..).enumerate().rev();
        // An update must not be reordered with another entry for the page or with a commit result.
        let mut related = incomplete.filter(|(_, entry)| match entry {
            Entry::Delta(delta) => writes_page(&delta.writes),
            Entry::CacheLines(older) => writes_page(&older.writes),
            Entry::Page(number) => *number == page,
            Entry::Invalidated(ranges) => ranges.iter().any(|range| range.contains(page)),
            Entry::CommitResult(..) => true,
            Entry::Membership(_) | Entry::GroupEnd(_) => false,
        });
        let Some((index, Entry::CacheLines(older))) = related.next() else {
            return;
        };
        let mut overlay = Overlay::default();
        overlay.add(&older.writes);
        overlay.add(&lines.writes);
        self.queued_bytes -= older.writes.as_bytes().len();
        lines.writes = overlay.finish();
        self.queue.remove(self.complete_len + index);
    }

    /// Merges the queued updates into one, whose size is bounded by the held pages. All groups must
    /// be complete.
    ///
    /// Commit results must keep their position, so only the entries after the last result are
    /// merged. The queue holds at most one result per in-flight commit.
    pub(super) fn collapse(&mut self) {
        let last_result = self.queue.iter().rposition(Entry::is_commit_result);
        let prefix_len = last_result.map_or(0, |last| last + 1);
        let mut overlay = Overlay::default();
        let mut collapsed: VecDeque<_> = self.queue.drain(..prefix_len).collect();
        let mut end = self.snapshot;
        let mut number = CommitNumber(0);
        for entry in self.queue.drain(..) {
            match entry {
                Entry::Delta(delta) => overlay.add(&delta.writes),
                Entry::CacheLines(lines) => {
                    number = lines.number;
                    overlay.add(&lines.writes);
                }
                Entry::Page(page) => {
                    if !mutant::triggers(Mutant::KeepOldChanges) {
                        overlay.remove(page);
                    }
                    collapsed.push_back(Entry::Page(page));
                }
                Entry::Invalidated(ranges) => {
                    let pages = ranges.iter().copied().flat_map(PageRange::pages);
                    pages.for_each(|page| _ = overlay.remove(page));
                    collapsed.push_back(Entry::Invalidated(ranges));
                }
                Entry::GroupEnd(through) => end = through,
                other => collapsed.push_back(other),
            }
        }
        let merged = CacheLineUpdate::new(number, overlay.finish());
        collapsed.push_back(Entry::CacheLines(Box::new(merged)));
        collapsed.push_back(Entry::GroupEnd(end));
        self.complete_len = collapsed.len();
        self.queue = collapsed;
        self.mark_checked();
        self.queued_bytes = self.compute_queued_bytes();
        self.collapse_threshold = self.collapse_threshold.max(2 * self.queued_bytes);
    }
}
