//! Freezing: what a checkpoint is made of. At its cut the pages that changed since the last one are frozen;
//! one that changes again before it was collected is set aside as it was.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::{PageTable, Waiter};
use crate::page_set::PageSet;

/// Changed pages, on both sides of a cut.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct CheckpointPages {
    /// Changed since the last cut.
    dirty: PageSet,
    /// Changed between the cut before and the last one, while the checkpoint is being taken.
    frozen: PageSet,
    /// Those of them that are yet to be collected, and did not change since.
    uncollected: PageSet,
    /// Those of them that changed before they were collected, as they were.
    saved: VecDeque<(PageNumber, Arc<PageBytes>)>,
    /// None of `left` comes before it.
    cursor: PageNumber,
}

impl CheckpointPages {
    /// Pages changed since the last cut.
    pub(crate) fn dirty_count(&self) -> u64 {
        self.dirty.len()
    }

    /// Pages that the running checkpoint and the next one will write.
    pub(crate) fn uncheckpointed_count(&self) -> u64 {
        self.frozen.len() + self.dirty.len()
    }

    /// A commit changes `page`; returns whether it is the first one since the last cut.
    pub(super) fn mark_dirty(&mut self, page: PageNumber) -> bool {
        self.dirty.insert(page)
    }

    /// Whether the bytes of `page` at the cut are yet to be collected.
    fn is_uncollected(&self, page: PageNumber) -> bool {
        self.uncollected.contains(page)
    }

    /// Sets aside the bytes of `page` at the cut, if they are yet to be collected.
    pub(super) fn save(&mut self, page: PageNumber, bytes: &Arc<PageBytes>) {
        if self.uncollected.remove(page) {
            self.saved.push_back((page, Arc::clone(bytes)));
        }
    }

    /// Whether `page` has changed since the last cut.
    pub(super) fn is_dirty(&self, page: PageNumber) -> bool {
        self.dirty.contains(page)
    }

    /// The cut: what has changed is to be collected, if the checkpoint `collects`. Returns how many
    /// pages that are.
    pub(crate) fn freeze(&mut self, collects: bool) -> u64 {
        assert!(self.frozen.is_empty(), "one checkpoint is taken at a time");
        self.frozen = std::mem::take(&mut self.dirty);
        if collects {
            self.uncollected = self.frozen.clone();
        }
        self.cursor = PageNumber(0);
        self.uncollected.len()
    }

    /// Frozen pages that are yet to be collected or set aside.
    pub(crate) fn uncollected_count(&self) -> u64 {
        self.uncollected.len()
    }

    /// Pages set aside that are yet to be collected.
    pub(crate) fn saved_count(&self) -> usize {
        self.saved.len()
    }

    fn take_saved(&mut self, limit: usize) -> Vec<(PageNumber, Arc<PageBytes>)> {
        let limit = limit.min(self.saved.len());
        self.saved.drain(..limit).collect()
    }

    /// The next pages to be collected.
    fn next_uncollected(&mut self, limit: usize) -> Vec<PageNumber> {
        let pages: Vec<_> = self
            .uncollected
            .iter_from(self.cursor)
            .take(limit)
            .collect();
        self.cursor = pages.first().copied().unwrap_or(self.cursor);
        pages
    }

    fn is_collected(&self) -> bool {
        self.uncollected.is_empty() && self.saved.is_empty()
    }

    /// The checkpoint is complete; returns its pages.
    fn finish(&mut self) -> PageSet {
        debug_assert!(self.is_collected());
        std::mem::take(&mut self.frozen)
    }

    /// The checkpoint has failed: its pages are as good as not collected.
    pub(crate) fn abort(&mut self) {
        let frozen = std::mem::take(&mut self.frozen);
        self.dirty.extend(&frozen);
        self.uncollected = PageSet::default();
        self.saved.clear();
    }
}

impl PageTable {
    /// `page` changes; sees to it that its bytes are not lost for a checkpoint that is yet to collect
    /// them.
    pub(super) fn preserve_for_checkpoint(&mut self, page: PageNumber) {
        let is_uncollected =
            self.checkpoint.mark_dirty(page) && self.checkpoint.is_uncollected(page);
        if !is_uncollected || mutant::triggers(Mutant::ForgetCopy) {
            return;
        }
        if self.is_on_disk(page) {
            self.loading.request_read(page, Waiter::Checkpoint);
        } else if let Some(bytes) = self.contents(page) {
            self.checkpoint.save(page, &bytes);
        }
    }

    /// At most `limit` pages as of the cut, those first that were set aside; and whether there are no
    /// more. Of those that are on disk, as many are asked for, and collected when they have come.
    pub(crate) fn collect(&mut self, limit: usize) -> (Vec<(PageNumber, Arc<PageBytes>)>, bool) {
        let mut pages = self.checkpoint.take_saved(limit);
        for page in self.checkpoint.next_uncollected(limit - pages.len()) {
            if self.owners.contains(page) {
                self.load(std::iter::once(page), Waiter::Checkpoint);
                continue;
            }
            // Also if a recovery line has replaced it since the cut.
            let is_replaced = self.loading.contains(page) && self.checkpoint.is_dirty(page);
            if is_replaced || self.is_on_disk(page) {
                self.loading.request_read(page, Waiter::Checkpoint);
                continue;
            }
            self.checkpoint.uncollected.remove(page);
            let bytes = self.contents(page).expect("a page that changed has bytes");
            pages.push((page, bytes));
        }
        (pages, self.checkpoint.is_collected())
    }

    /// The frozen pages are on disk, as of commit `position`.
    pub(crate) fn on_checkpoint_stored(&mut self, position: CommitNumber) {
        debug_assert!(position >= self.base, "checkpoints follow each other");
        let frozen = self.checkpoint.finish();
        for page in frozen.iter() {
            if self.loading.contains(page) {
                continue;
            }
            if self.checkpoint.is_dirty(page) {
                // Here the log is still replayed. To write once more what the image has changes nothing.
                continue;
            }
            // What the log wrote before the cut is in the image.
            let mut redo = std::mem::take(&mut self.entry(page).frame.redo);
            self.disk.redo.release(&mut redo);
        }
        self.disk.stored.extend(&frozen);
    }
}
