//! Notifications between transactions: requesting the latest snapshot, and watching the previous
//! transaction's read set for changes.

use plurix_wire::message::{PageCacheLines, Request};

use super::{PageMemory, State, Station, Transaction};

impl Station {
    /// Returns whether updates from other stations are waiting to be applied.
    #[must_use]
    pub fn has_pending_updates(&self) -> bool {
        self.cache.has_updates()
    }

    /// Requests the leader's latest snapshot. [`has_latest`](Self::has_latest) reports when it has
    /// arrived. Does nothing unless the session is active.
    pub fn request_latest(&mut self) {
        if matches!(self.state, State::Active) {
            self.cache.on_latest_requested();
            self.request(Request::Latest);
        }
    }

    /// Returns whether the snapshot requested by [`request_latest`](Self::request_latest) has
    /// arrived and is waiting to be applied.
    #[must_use]
    pub fn has_latest(&self) -> bool {
        self.cache.has_latest()
    }

    /// Returns whether the current snapshot is the latest one received.
    #[must_use]
    pub fn is_snapshot_current(&self) -> bool {
        self.cache.through() == self.cache.snapshot()
    }

    /// Aborts the running transaction and watches `reads` for changes.
    /// [`has_watch_fired`](Self::has_watch_fired) reports a change until the next transaction
    /// begins.
    pub fn abort_until_change(&mut self, reads: &[PageCacheLines], memory: &mut impl PageMemory) {
        // Set no watch if the incarnation ended during the transaction. The data that it read may
        // already have changed, so the caller must retry immediately.
        let is_current_incarnation = matches!(self.transaction, Transaction::Running);
        // The leader sends updates only to a page's holders. The pages that were read therefore
        // stay cached until the next transaction begins, even if they exceed the cache capacity.
        self.abort_without_trim(memory);
        if is_current_incarnation {
            self.cache.watch(reads);
            self.request_watch();
        }
    }

    /// Returns whether a new transaction might read a different value from one of the watched cache
    /// lines.
    #[must_use]
    pub fn has_watch_fired(&self) -> bool {
        self.cache.has_watch_fired()
    }

    /// Asks the leader to send the next update without delay. Each request covers one update.
    pub(super) fn request_watch(&mut self) {
        if !self.cache.has_watch_fired() {
            self.request(Request::Watch);
        }
    }
}
