//! Deferred writes: pages that belong to a checkpoint although their contents arrive after its
//! barrier, such as the result of a copy from a GPU.
//!
//! ```text
//!   defer ──► dirty ── checkpoint barrier ──► pending, but not collected ── finish ──► collected
//!             └───────────── stores bypass the write protection ────────────┘
//! ```
//!
//! **Invariant**: a shard that has a deferred page is not complete until the write has finished.

use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use crate::team::{Peer, View};

impl<V: View> Peer<V> {
    /// Starts a deferred write of `range`, which must consist of readable weak pages that no other
    /// station uses. Returns `false` if one of them has another home or is deferred already, or if
    /// message logging needs to see all writes.
    #[must_use]
    pub fn begin_deferred_write(&mut self, range: PageRange) -> bool {
        let deferred = &self.context.checkpoint.deferred;
        let is_available = |page| self.sharing(page).is_some() && !deferred.contains(page);
        if self.message_logging.is_some() || !range.pages().all(is_available) {
            return false;
        }
        let (context, pages) = (&mut self.context, Vec::from_iter(range.pages()));
        context.checkpoint.before_write(&pages, &context.view);
        context.checkpoint.deferred.insert_all(pages);
        true
    }

    /// Stores `bytes` at the heap offset `offset`.
    ///
    /// # Panics
    /// If a page is not part of a [deferred write](Self::begin_deferred_write).
    pub fn store_deferred(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let page = PageNumber((offset / PAGE_BYTES as u64) as u32);
            let is_deferred = self.context.checkpoint.deferred.contains(page);
            assert!(is_deferred, "page {page} is not deferred");
            let at = (offset - page.offset()) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - at));
            self.context.view.store(page, at, part);
            (offset, bytes) = (offset + part.len() as u64, rest);
        }
    }

    /// Ends the deferred write of `range`, so that its pages can be collected.
    pub fn finish_deferred_write(&mut self, range: PageRange) {
        let checkpoint = &mut self.context.checkpoint;
        for page in range.pages() {
            checkpoint.deferred.remove(page);
        }
        checkpoint.cursor = checkpoint.cursor.min(range.first);
        // A write fault on a neighbor may have unprotected some pages since the barrier. The next
        // store to them would not fault, so copy them now.
        let dirty = range.pages().filter(|it| checkpoint.dirty.contains(*it));
        let dirty = Vec::from_iter(dirty);
        checkpoint.before_write(&dirty, &self.context.view);
    }
}
