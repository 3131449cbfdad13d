//! Dirty-page tracking and copy-on-write for checkpoints. Starting a checkpoint freezes the set of
//! dirty pages. If a frozen page is modified before it is collected, its old frame is saved for the
//! checkpoint.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::{PageTable, Waiter};
use crate::page_set::PageSet;

/// The pages that the checkpoint in progress and the next checkpoint must write.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct CheckpointPages {
    /// Pages modified since the last checkpoint started.
    pub(super) dirty: PageSet,
    /// All pages of the checkpoint in progress.
    frozen: PageSet,
    /// Frozen pages that are neither collected nor saved yet.
    uncollected: PageSet,
    /// The old frames of frozen pages that were modified before they were collected.
    saved: VecDeque<(PageNumber, Arc<PageBytes>)>,
    /// Lower bound of the pages in `uncollected`.
    cursor: PageNumber,
}

impl CheckpointPages {
    /// Returns the number of pages modified since the last checkpoint started.
    pub(crate) fn dirty_count(&self) -> u64 {
        self.dirty.len()
    }

    /// Returns the number of pages that the checkpoint in progress and the next one will write.
    pub(crate) fn uncheckpointed_count(&self) -> u64 {
        self.frozen.len() + self.dirty.len()
    }

    /// Saves `bytes` as the checkpoint's version of `page`, if the checkpoint in progress has not
    /// collected the page yet.
    pub(super) fn save(&mut self, page: PageNumber, bytes: &Arc<PageBytes>) {
        if self.uncollected.remove(page) {
            self.saved.push_back((page, Arc::clone(bytes)));
        }
    }

    /// Returns whether `page` was modified since the last checkpoint started.
    pub(super) fn is_dirty(&self, page: PageNumber) -> bool {
        self.dirty.contains(page)
    }

    /// Starts a checkpoint by freezing the dirty set. Returns the number of pages to collect, which
    /// is zero unless `collects` is set.
    pub(crate) fn freeze(&mut self, collects: bool) -> u64 {
        assert!(self.frozen.is_empty(), "checkpoint in progress");
        self.frozen = std::mem::take(&mut self.dirty);
        if collects {
            self.uncollected = self.frozen.clone();
        }
        self.cursor = PageNumber(0);
        self.uncollected.len()
    }

    /// Returns the number of pages that the checkpoint in progress has neither collected nor saved
    /// by copy-on-write.
    pub(crate) fn uncollected_count(&self) -> u64 {
        self.uncollected.len()
    }

    /// Returns the number of pages that were saved by copy-on-write and are not collected yet.
    pub(crate) fn saved_count(&self) -> usize {
        self.saved.len()
    }

    /// Returns up to `limit` pages to collect next.
    fn next_uncollected(&mut self, limit: usize) -> Vec<PageNumber> {
        let pages = self.uncollected.iter_from(self.cursor);
        let pages: Vec<_> = pages.take(limit).collect();
        self.cursor = pages.first().copied().unwrap_or(self.cursor);
        pages
    }

    fn is_collected(&self) -> bool {
        self.uncollected.is_empty() && self.saved.is_empty()
    }

    /// Ends a failed checkpoint and marks its pages as dirty again.
    pub(crate) fn abort(&mut self) {
        let frozen = std::mem::take(&mut self.frozen);
        self.dirty.extend(&frozen);
        self.uncollected = PageSet::default();
        self.saved.clear();
    }
}

impl PageTable {
    /// Marks `page` as dirty, and preserves its contents if the checkpoint in progress still needs
    /// them. Call this before modifying the page.
    pub(super) fn preserve_for_checkpoint(&mut self, page: PageNumber) {
        let needs_copy =
            self.checkpoint.dirty.insert(page) && self.checkpoint.uncollected.contains(page);
        if !needs_copy || mutant::triggers(Mutant::ForgetCopy) {
            return;
        }
        if self.is_on_disk(page) {
            self.loading.request_read(page, Waiter::Checkpoint);
        } else if let Some(bytes) = self.contents(page) {
            self.checkpoint.save(page, &bytes);
        }
    }

    /// Returns up to `limit` pages as of the checkpoint position, saved pages first, and whether
    /// collection is complete. Pages that are not in memory are requested, and returned by a later
    /// call.
    pub(crate) fn collect(&mut self, limit: usize) -> (Vec<(PageNumber, Arc<PageBytes>)>, bool) {
        let saved = &mut self.checkpoint.saved;
        let mut pages: Vec<_> = saved.drain(..limit.min(saved.len())).collect();
        for page in self.checkpoint.next_uncollected(limit - pages.len()) {
            if self.owners.contains(page) {
                self.load([page], Waiter::Checkpoint);
                continue;
            }
            // If a team checkpoint replaced the page while it was being loaded, the contents that
            // this heap checkpoint needs are still on disk, so wait for the read.
            let is_replaced = self.loading.contains(page) && self.checkpoint.is_dirty(page);
            if is_replaced || self.is_on_disk(page) {
                self.loading.request_read(page, Waiter::Checkpoint);
                continue;
            }
            self.checkpoint.uncollected.remove(page);
            let bytes = self.contents(page).expect("a modified page has contents");
            pages.push((page, bytes));
        }
        (pages, self.checkpoint.is_collected())
    }

    /// Records that the checkpoint at commit `position` is on disk.
    pub(crate) fn on_checkpoint_stored(&mut self, position: CommitNumber) {
        debug_assert!(position >= self.base && self.checkpoint.is_collected());
        let frozen = std::mem::take(&mut self.checkpoint.frozen);
        for page in frozen.iter() {
            // The checkpoint file now contains the page's deferred writes, but they are kept if a
            // pending load needs them or if replay is still adding to them. Reapplying writes that
            // the checkpoint already contains is harmless.
            if !self.loading.contains(page) && !self.checkpoint.is_dirty(page) {
                self.release_redo(page);
            }
        }
        self.disk.stored.extend(&frozen);
    }
}
