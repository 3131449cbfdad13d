//! Images: the bytes of pages, in memory or on disk.
//!
//! Bytes that a checkpoint on disk holds need not be in memory: they are [loaded](super::loading) before
//! they are used, and [evicted](super::eviction) again when there is too much. What the log behind the
//! checkpoint wrote is added when the page is loaded: see [`RedoBuffer`].

use std::sync::Arc;

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::redo::{RedoBuffer, RedoChain};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageBytes, PageNumber};

use super::validation::LastWrite;
use super::{Entry, PageTable};
use crate::page_set::PageSet;
use crate::state_hash::Unhashed;

/// The newest bytes of one page.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Frame {
    /// Absent if they are not in memory, and until the first commit writes the page. Shared with
    /// answers under way and images being written: a commit that finds them shared changes a copy.
    pub(super) bytes: Option<Arc<PageBytes>>,
    /// They were used since the clock's hand passed.
    pub(super) is_referenced: Unhashed<bool>,
    /// What the log wrote, if they are not in memory, or on their way for a checkpoint.
    pub(super) redo: RedoChain,
}

impl Frame {
    /// Whether nothing is known of the page that the newest checkpoint does not hold.
    pub(super) fn is_untouched(&self) -> bool {
        self.bytes.is_none() && self.redo.is_empty()
    }
}

/// What is known of the bytes that are not in memory.
#[derive(Debug, Clone)]
pub(super) struct OnDisk {
    /// Pages that the newest checkpoint on disk holds.
    pub(super) stored: PageSet,
    pub(super) redo: RedoBuffer,
}

impl OnDisk {
    /// Who wrote `page` before anybody did in this leadership: the checkpoint of commit `base` counts.
    pub(super) fn initial_write(&self, page: PageNumber, base: CommitNumber) -> LastWrite {
        let is_stored = self.stored.contains(page);
        LastWrite {
            number: if is_stored { base } else { CommitNumber(0) },
            tracking_slot: None,
        }
    }
}

impl PageTable {
    /// Whether the bytes of `page` must be [loaded](Self::load) before they can be used.
    pub(crate) fn is_on_disk(&self, page: PageNumber) -> bool {
        let is_in_memory = |entry: &Entry| entry.frame.bytes.is_some();
        !self.get(page).is_some_and(is_in_memory) && self.disk.stored.contains(page)
    }

    /// Whether the newest bytes of `page` are not here: it must be [loaded](Self::load) before it is used.
    pub(crate) fn is_absent(&self, page: PageNumber) -> bool {
        self.owners.contains(page) && !mutant::triggers(Mutant::ServeStale) || self.is_on_disk(page)
    }

    /// The newest bytes of `page`, which are not on disk, or `None` while it is all zero.
    pub(crate) fn contents(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.contents_with(page, |page| unreachable!("{page} was not loaded"))
    }

    /// The newest bytes of `page`; `read` has those of the newest checkpoint.
    pub(crate) fn contents_with(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        match self.get(page).and_then(|entry| entry.frame.bytes.as_ref()) {
            Some(bytes) => Some(Arc::clone(bytes)),
            None => {
                let stored = self.disk.stored.contains(page).then(|| read(page));
                self.apply_redo(page, stored)
            }
        }
    }

    /// What the log wrote to `page`, applied to the bytes that a checkpoint has of it.
    pub(super) fn apply_redo(
        &self,
        page: PageNumber,
        stored: Option<Arc<PageBytes>>,
    ) -> Option<Arc<PageBytes>> {
        let redo = self
            .get(page)
            .map_or(RedoChain::default(), |it| it.frame.redo);
        if redo.is_empty() {
            return stored;
        }
        let mut bytes = stored.unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        self.disk.redo.apply(redo, Arc::make_mut(&mut bytes));
        Some(bytes)
    }

    /// The newest bytes of `page`, which are in memory from now on, or `None` while it is all zero; `read` has those of
    /// the newest checkpoint.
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

    /// The bytes of `page` are used. They are not on disk.
    pub(crate) fn touch(&mut self, page: PageNumber) {
        let frame = &mut self.entry(page).frame;
        *frame.is_referenced = true;
        if frame.bytes.is_none()
            && let Some(bytes) = self.contents(page)
        {
            self.install(page, bytes);
        }
    }

    /// Has the newest bytes of `page` in memory from now on.
    pub(super) fn install(&mut self, page: PageNumber, bytes: Arc<PageBytes>) {
        let frame = &mut self.entry(page).frame;
        (frame.bytes, *frame.is_referenced) = (Some(bytes), true);
        let mut redo = std::mem::take(&mut frame.redo);
        self.disk.redo.release(&mut redo);
        self.resident_set.count += 1;
    }
}
