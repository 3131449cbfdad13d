//! Page frames: the contents of pages, in memory or on disk.
//!
//! A page that is in a checkpoint on disk need not be in memory. It is [loaded](super::loading) on
//! demand and [evicted](super::eviction) under memory pressure. Writes that were replayed from the
//! log after the checkpoint are applied when the page is loaded. See [`RedoBuffer`].

use std::sync::Arc;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::redo::{RedoBuffer, RedoChain};
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::validation::LastWrite;
use super::{Entry, PageTable, zeros};
use crate::page_set::PageSet;
use crate::state_hash::Unhashed;

/// The current contents of one page.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Frame {
    /// `None` if the page is not in memory or was never written. The frame is shared with replies
    /// in flight and with checkpoints being written, and is copied on write.
    pub(super) bytes: Option<Arc<PageBytes>>,
    /// The reference bit of the clock algorithm.
    pub(super) is_referenced: Unhashed<bool>,
    /// Replayed writes to apply when the page is loaded, either for use or for a checkpoint.
    pub(super) redo: RedoChain,
}

impl Frame {
    /// Returns whether the page has neither a frame in memory nor replayed writes that are yet to
    /// be applied.
    pub(super) fn is_untouched(&self) -> bool {
        self.bytes.is_none() && self.redo.is_empty()
    }
}

/// The state needed to reconstruct pages that are not in memory.
#[derive(Debug, Clone)]
pub(super) struct OnDisk {
    /// The pages in the latest checkpoint on disk.
    pub(super) stored: PageSet,
    pub(super) redo: RedoBuffer,
}

impl OnDisk {
    /// Returns the initial version of `page`: the checkpoint position `base` if the page is on
    /// disk, and zero otherwise.
    pub(super) fn initial_write(&self, page: PageNumber, base: CommitNumber) -> LastWrite {
        let is_stored = self.stored.contains(page);
        LastWrite {
            number: if is_stored { base } else { CommitNumber(0) },
            tracking_slot: None,
        }
    }
}

impl PageTable {
    /// Returns whether `page` must be [loaded](Self::load) from disk before use.
    pub(crate) fn is_on_disk(&self, page: PageNumber) -> bool {
        let is_in_memory = |entry: &Entry| entry.frame.bytes.is_some();
        !self.get(page).is_some_and(is_in_memory) && self.disk.stored.contains(page)
    }

    /// Returns whether `page` must be [loaded](Self::load) before use, either from disk or from its
    /// owner.
    pub(crate) fn is_absent(&self, page: PageNumber) -> bool {
        self.owners.contains(page) && !mutant::triggers(Mutant::ServeStale) || self.is_on_disk(page)
    }

    /// Returns the current contents of `page`, or `None` if it was never written. The page must not
    /// require a disk read.
    pub(crate) fn contents(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.contents_with(page, |page| {
            unreachable!("page {page} was accessed before it was loaded")
        })
    }

    /// Returns the current contents of `page`, calling `read` to get it from the latest checkpoint
    /// if necessary.
    pub(crate) fn contents_with(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        if let Some(bytes) = self.get(page).and_then(|entry| entry.frame.bytes.as_ref()) {
            return Some(Arc::clone(bytes));
        }
        self.apply_redo(page, self.disk.stored.contains(page).then(|| read(page)))
    }

    /// Applies the log writes to `page` that were deferred during replay. `stored` is the page's
    /// contents in the checkpoint.
    pub(super) fn apply_redo(
        &self,
        page: PageNumber,
        stored: Option<Arc<PageBytes>>,
    ) -> Option<Arc<PageBytes>> {
        let redo = self.get(page).map(|entry| entry.frame.redo);
        let Some(redo) = redo.filter(|redo| !redo.is_empty()) else {
            return stored;
        };
        let mut bytes = stored.unwrap_or_else(zeros);
        self.disk.redo.apply(redo, Arc::make_mut(&mut bytes));
        Some(bytes)
    }

    /// Brings `page` into memory, calling `read` if it is on disk. Returns its contents, or `None`
    /// if it was never written.
    pub(crate) fn load_blocking<E>(
        &mut self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Result<Arc<PageBytes>, E>,
    ) -> Result<Option<Arc<PageBytes>>, E> {
        if self.is_on_disk(page)
            && let Some(bytes) = self.apply_redo(page, Some(read(page)?))
        {
            self.install(page, bytes);
        }
        self.touch(page);
        Ok(self.contents(page))
    }

    /// Marks `page` as recently used, and applies the log writes to it that were deferred during
    /// replay. The page must not require a disk read.
    pub(crate) fn touch(&mut self, page: PageNumber) {
        let frame = &mut self.entry(page).frame;
        *frame.is_referenced = true;
        if frame.bytes.is_none()
            && let Some(bytes) = self.contents(page)
        {
            self.install(page, bytes);
        }
    }

    /// Installs `bytes` as the in-memory frame of `page`, and drops the page's deferred writes.
    pub(super) fn install(&mut self, page: PageNumber, bytes: Arc<PageBytes>) {
        let frame = &mut self.entry(page).frame;
        (frame.bytes, *frame.is_referenced) = (Some(bytes), true);
        self.release_redo(page);
        self.resident_set.count += 1;
    }

    /// Drops the log writes to `page` that were deferred during replay.
    pub(super) fn release_redo(&mut self, page: PageNumber) {
        let mut redo = std::mem::take(&mut self.entry(page).frame.redo);
        self.disk.redo.release(&mut redo);
    }
}
