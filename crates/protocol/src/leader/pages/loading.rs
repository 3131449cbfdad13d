//! Loading: pages on their way from disk, or from the [station](super::owners) that has their newest bytes, and who
//! waits for them.
//!
//! ```text
//!   on disk ──somebody asks──▶ on its way ──Event::Loaded──▶ in memory: who asked goes on
//!                             Command::Load       └────────▶ handed to the checkpoint that asked
//! ```
//!
//! **Invariant**: what arrives is of the newest checkpoint, or of the one before, and becomes the newest
//! bytes by what the log wrote since the leader started. So that stays as long as the page is on its way,
//! also when a checkpoint holds it; and whoever replaces the page meanwhile keeps it in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::{PageBytes, PageNumber};

use super::{PageTable, Slot};
use crate::ConnectionId;

/// Who goes on when a page is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Waiter {
    /// What was said on a connection.
    Connection(ConnectionId),
    /// The stream of a member.
    Stream(Slot),
    /// A commit that has waited for the token.
    Token,
    /// Whoever uses it next.
    Prefetch,
    /// The running checkpoint. It alone is no reason to have the page in memory.
    Checkpoint,
}

/// Pages on their way.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct PendingLoads {
    waiters: BTreeMap<PageNumber, Vec<Waiter>>,
    /// Those that the driver has not been told of.
    unissued: VecDeque<PageNumber>,
}

impl PendingLoads {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn contains(&self, page: PageNumber) -> bool {
        self.waiters.contains_key(&page)
    }

    /// Somebody waits for a page, which is on disk.
    pub(super) fn request_read(&mut self, page: PageNumber, waiter: Waiter) {
        if self.add_waiter(page, waiter) {
            self.unissued.push_back(page);
        }
    }

    /// Somebody waits for a page; returns whether it is the first.
    fn add_waiter(&mut self, page: PageNumber, waiter: Waiter) -> bool {
        let waiters = self.waiters.entry(page).or_default();
        let is_first = waiters.is_empty();
        if !waiters.contains(&waiter) {
            waiters.push(waiter);
        }
        is_first
    }

    /// A page is here; returns who waits for it.
    pub(super) fn take_waiters(&mut self, page: PageNumber) -> Vec<Waiter> {
        self.waiters.remove(&page).unwrap_or_default()
    }
}

impl PageTable {
    /// Asks for those of `pages` that are not here; returns how many that are.
    pub(crate) fn load(
        &mut self,
        pages: impl Iterator<Item = PageNumber>,
        waiter: Waiter,
    ) -> usize {
        let mut count = 0;
        for page in pages {
            if self.owners.contains(page) {
                if self.loading.add_waiter(page, waiter) {
                    self.recall(page);
                }
                count += 1;
            } else if self.is_on_disk(page) {
                self.loading.request_read(page, waiter);
                count += 1;
            }
        }
        count
    }

    /// Asks for up to `limit` of the pages that are on disk, from page `first` on, while there is room for
    /// them; returns where to go on. Those asked for before come first.
    pub(crate) fn preload(&mut self, first: PageNumber, limit: usize) -> Option<PageNumber> {
        if !self.loading.is_empty() {
            return Some(first);
        }
        let free_frames = self
            .resident_set
            .limit
            .saturating_sub(self.resident_set.count);
        let pages = self.disk.stored.iter_from(first);
        let next = pages.filter(|page| self.is_on_disk(*page));
        let next: Vec<_> = next.take(free_frames.min(limit)).collect();
        self.load(next.iter().copied(), Waiter::Prefetch);
        next.last().copied()
    }

    /// The next page that the driver is to load.
    pub(crate) fn next_load(&mut self) -> Option<PageNumber> {
        self.loading.unissued.pop_front()
    }

    /// Whether there is a [`next_load`](Self::next_load).
    pub(crate) fn has_next_load(&self) -> bool {
        !self.loading.unissued.is_empty()
    }

    /// A checkpoint holds `bytes` of `page`, which was asked for; returns who waits for it.
    pub(crate) fn on_loaded(&mut self, page: PageNumber, bytes: Arc<PageBytes>) -> Vec<Waiter> {
        let Some(waiters) = self.loading.waiters.remove(&page) else {
            return Vec::new();
        };
        let bytes = self.apply_redo(page, Some(bytes));
        let bytes = bytes.expect("what is on disk has bytes");
        let is_replaced = !self.is_on_disk(page);
        if !is_replaced || self.checkpoint.is_dirty(page) {
            self.checkpoint.save(page, &bytes);
        }
        if is_replaced {
            // By a recovery line.
            let frame = &mut self.entry(page).frame;
            let mut redo = std::mem::take(&mut frame.redo);
            self.disk.redo.release(&mut redo);
        } else if waiters.iter().any(|waiter| *waiter != Waiter::Checkpoint) {
            self.install(page, bytes);
        }
        waiters
    }
}
