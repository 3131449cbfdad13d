//! Freezing: what a checkpoint is made of. At its cut the pages that changed since the last one are frozen;
//! one that changes again before it was collected is set aside as it was.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::canary::{self, Canary};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::{PageTable, Waiter};
use crate::page_set::PageSet;

/// Changed pages, on both sides of a cut.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Freezing {
    /// Changed since the last cut.
    dirty: PageSet,
    /// Changed between the cut before and the last one, while the checkpoint is being taken.
    frozen: PageSet,
    /// Those of them that are yet to be collected, and did not change since.
    left: PageSet,
    /// Those of them that changed before they were collected, as they were.
    saved: VecDeque<(PageNumber, Arc<PageBytes>)>,
    /// None of `left` comes before it.
    cursor: PageNumber,
}

impl Freezing {
    /// Pages changed since the last cut.
    pub(crate) fn changed(&self) -> u64 {
        self.dirty.len()
    }

    /// Pages that the running checkpoint and the next one will write.
    pub(crate) fn unstored(&self) -> u64 {
        self.frozen.len() + self.dirty.len()
    }

    /// A commit changes `page`; returns whether it is the first one since the last cut.
    pub(super) fn changes(&mut self, page: PageNumber) -> bool {
        self.dirty.insert(page)
    }

    /// Whether the bytes of `page` at the cut are yet to be collected.
    fn is_left(&self, page: PageNumber) -> bool {
        self.left.contains(page)
    }

    /// Sets aside the bytes of `page` at the cut, if they are yet to be collected.
    pub(super) fn save(&mut self, page: PageNumber, bytes: &Arc<PageBytes>) {
        if self.left.remove(page) {
            self.saved.push_back((page, Arc::clone(bytes)));
        }
    }

    /// Whether `page` has changed since the last cut.
    pub(super) fn has_changed(&self, page: PageNumber) -> bool {
        self.dirty.contains(page)
    }

    /// The cut: what has changed is to be collected, if the checkpoint `collects`. Returns how many
    /// pages that are.
    pub(crate) fn freeze(&mut self, collects: bool) -> u64 {
        assert!(self.frozen.is_empty(), "one checkpoint is taken at a time");
        self.frozen = std::mem::take(&mut self.dirty);
        if collects {
            self.left = self.frozen.clone();
        }
        self.cursor = PageNumber(0);
        self.left.len()
    }

    /// Frozen pages that are yet to be collected or set aside.
    pub(crate) fn left(&self) -> u64 {
        self.left.len()
    }

    /// Pages set aside that are yet to be collected.
    pub(crate) fn saved(&self) -> usize {
        self.saved.len()
    }

    fn take_saved(&mut self, most: usize) -> Vec<(PageNumber, Arc<PageBytes>)> {
        let most = most.min(self.saved.len());
        self.saved.drain(..most).collect()
    }

    /// The next pages to be collected.
    fn next_left(&mut self, most: usize) -> Vec<PageNumber> {
        let pages: Vec<_> = self.left.from(self.cursor).take(most).collect();
        self.cursor = pages.first().copied().unwrap_or(self.cursor);
        pages
    }

    fn is_collected(&self) -> bool {
        self.left.is_empty() && self.saved.is_empty()
    }

    /// The checkpoint is complete; returns its pages.
    fn release(&mut self) -> PageSet {
        debug_assert!(self.is_collected());
        std::mem::take(&mut self.frozen)
    }

    /// The checkpoint has failed: its pages are as good as not collected.
    pub(crate) fn thaw(&mut self) {
        let frozen = std::mem::take(&mut self.frozen);
        self.dirty.extend(&frozen);
        self.left = PageSet::default();
        self.saved.clear();
    }
}

impl PageTable {
    /// `page` changes; sees to it that its bytes are not lost for a checkpoint that is yet to collect
    /// them.
    pub(super) fn keep_for_cut(&mut self, page: PageNumber) {
        let is_left = self.freezing.changes(page) && self.freezing.is_left(page);
        if !is_left || canary::strikes(Canary::ForgetCopy) {
            return;
        }
        if self.is_on_disk(page) {
            self.loading.ask(page, Waiter::Checkpoint);
        } else if let Some(bytes) = self.image(page) {
            self.freezing.save(page, &bytes);
        }
    }

    /// At most `most` pages as of the cut, those first that were set aside; and whether there are no
    /// more. Of those that are on disk, as many are asked for, and collected when they have come.
    pub(crate) fn collect(&mut self, most: usize) -> (Vec<(PageNumber, Arc<PageBytes>)>, bool) {
        let mut pages = self.freezing.take_saved(most);
        for page in self.freezing.next_left(most - pages.len()) {
            if self.keepers.contains(page) {
                self.load(std::iter::once(page), Waiter::Checkpoint);
                continue;
            }
            // Also if a recovery line has replaced it since the cut.
            let is_replaced = self.loading.contains(page) && self.freezing.has_changed(page);
            if is_replaced || self.is_on_disk(page) {
                self.loading.ask(page, Waiter::Checkpoint);
                continue;
            }
            self.freezing.left.remove(page);
            let bytes = self.image(page).expect("a page that changed has bytes");
            pages.push((page, bytes));
        }
        (pages, self.freezing.is_collected())
    }

    /// The frozen pages are on disk, as of commit `cut`.
    pub(crate) fn stored(&mut self, cut: CommitNumber) {
        debug_assert!(cut >= self.base, "checkpoints follow each other");
        let frozen = self.freezing.release();
        for page in frozen.iter() {
            if self.loading.contains(page) {
                continue;
            }
            if self.freezing.has_changed(page) {
                // Here the log is still replayed. To write once more what the image has changes nothing.
                continue;
            }
            // What the log wrote before the cut is in the image.
            let mut redo = std::mem::take(&mut self.entry(page).image.redo);
            self.disk.redo.forget(&mut redo);
        }
        self.disk.stored.extend(&frozen);
    }
}
