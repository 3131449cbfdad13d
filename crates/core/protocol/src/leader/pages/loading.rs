//! Pending page loads, from disk or from a page's [owner](super::owners), and their waiters.
//!
//! ```text
//!   on disk ──requested──▶ loading ──Event::Loaded──▶ in memory: waiters resume
//!                       Command::Load      └────────▶ passed to the checkpoint that requested it
//! ```
//!
//! **Invariant**: a loaded page comes from the latest checkpoint or its predecessor, and its
//! deferred writes bring it up to date. Those writes are therefore retained while the load is
//! pending, even if a newer checkpoint contains them. A page that is replaced during the load stays
//! in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::{PageBytes, PageNumber};

use super::{PageTable, Slot};
use crate::ConnectionId;

/// The operation to resume when a page becomes available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Waiter {
    /// A parked message on this connection.
    Connection(ConnectionId),
    /// The update stream of this member.
    Stream(Slot),
    /// A commit that had to wait for the priority token.
    Token,
    /// No operation is waiting. The page is loaded for future use.
    Prefetch,
    /// The checkpoint in progress. A page that has no other waiter is not retained in memory.
    Checkpoint,
}

/// The pages that are being loaded or recalled.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct PendingLoads {
    waiters: BTreeMap<PageNumber, Vec<Waiter>>,
    /// Disk reads that have not been passed to the driver yet.
    unissued: VecDeque<PageNumber>,
}

impl PendingLoads {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn contains(&self, page: PageNumber) -> bool {
        self.waiters.contains_key(&page)
    }

    /// Adds a waiter for a page on disk, and queues a read unless one is pending.
    pub(super) fn request_read(&mut self, page: PageNumber, waiter: Waiter) {
        if self.add_waiter(page, waiter) {
            self.unissued.push_back(page);
        }
    }

    /// Adds a waiter for `page`. Returns `true` if it is the first.
    pub(super) fn add_waiter(&mut self, page: PageNumber, waiter: Waiter) -> bool {
        let waiters = self.waiters.entry(page).or_default();
        let is_first = waiters.is_empty();
        if !waiters.contains(&waiter) {
            waiters.push(waiter);
        }
        is_first
    }

    /// Completes the load of `page` and returns its waiters.
    pub(super) fn take_waiters(&mut self, page: PageNumber) -> Vec<Waiter> {
        self.waiters.remove(&page).unwrap_or_default()
    }
}

impl PageTable {
    /// Requests those of `pages` that are on disk or at their owner, and returns their number.
    pub(crate) fn load(
        &mut self,
        pages: impl IntoIterator<Item = PageNumber>,
        waiter: Waiter,
    ) -> usize {
        let mut count = 0;
        for page in pages {
            if self.owners.contains(page) {
                if self.loading.add_waiter(page, waiter) {
                    let is_shared = matches!(waiter, Waiter::Connection(_) | Waiter::Token);
                    self.recall(page, is_shared);
                }
                count += 1;
            } else if self.is_on_disk(page) {
                self.loading.request_read(page, waiter);
                count += 1;
            }
        }
        count
    }

    /// Requests up to `limit` pages from disk, starting at `first`, without exceeding the memory
    /// limit. Does nothing while other loads are pending. Returns the page to continue from.
    pub(crate) fn preload(&mut self, first: PageNumber, limit: usize) -> Option<PageNumber> {
        if !self.loading.is_empty() {
            return Some(first);
        }
        let free_frames = self.resident_set.limit.saturating_sub(self.resident());
        let pages = self.disk.stored.iter_from(first);
        let next = pages.filter(|page| self.is_on_disk(*page));
        let next: Vec<_> = next.take(free_frames.min(limit)).collect();
        self.load(next.iter().copied(), Waiter::Prefetch);
        next.last().copied()
    }

    /// Returns the next page that the driver must read from disk.
    pub(crate) fn next_load(&mut self) -> Option<PageNumber> {
        self.loading.unissued.pop_front()
    }

    /// Returns whether [`next_load`](Self::next_load) would return a page.
    pub(crate) fn has_next_load(&self) -> bool {
        !self.loading.unissued.is_empty()
    }

    /// Completes a disk read with the checkpoint's `bytes` of `page`, and returns the page's
    /// waiters.
    pub(crate) fn on_loaded(&mut self, page: PageNumber, bytes: Arc<PageBytes>) -> Vec<Waiter> {
        let Some(waiters) = self.loading.waiters.remove(&page) else {
            return Vec::new();
        };
        let bytes = self.apply_redo(page, Some(bytes));
        let bytes = bytes.expect("a page read from disk has contents");
        let is_replaced = !self.is_on_disk(page);
        if !is_replaced || self.checkpoint.is_dirty(page) {
            self.checkpoint.save(page, &bytes);
        }
        if is_replaced {
            // A team checkpoint replaced the page during the load, so the loaded bytes and the
            // deferred log writes are obsolete.
            self.release_redo(page);
        } else if waiters.iter().any(|waiter| *waiter != Waiter::Checkpoint) {
            self.install(page, bytes);
        }
        waiters
    }
}
