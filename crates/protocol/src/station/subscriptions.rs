//! What a station between transactions wants to hear of: the newest snapshot, or a change of what its
//! last transaction has read.

use plurix_wire::message::{PageCacheLines, Request};

use super::{PageMemory, State, Station, Transaction};

impl Station {
    /// Whether changes of others wait to be applied.
    #[must_use]
    pub fn has_pending_updates(&self) -> bool {
        !self.cache.is_idle()
    }

    /// Asks for the newest snapshot; [`has_latest`](Self::has_latest) tells when the next
    /// transaction will have it. Nothing is asked while the station is no member.
    pub fn request_latest(&mut self) {
        if matches!(self.state, State::Active) {
            self.cache.on_latest_requested();
            self.request(Request::Latest);
        }
    }

    /// Whether the newest snapshot, as of [`ask_latest`](Self::ask_latest), waits to be applied.
    #[must_use]
    pub fn has_latest(&self) -> bool {
        self.cache.has_latest()
    }

    /// Whether the snapshot is the newest that has arrived.
    #[must_use]
    pub fn is_snapshot_current(&self) -> bool {
        self.cache.through() == self.cache.snapshot()
    }

    /// Ends the running transaction without a trace, and waits for a change of what it has read:
    /// [`has_watch_fired`](Self::has_watch_fired) tells of it until the next one begins.
    pub fn abort_until_change(&mut self, reads: &[PageCacheLines], memory: &mut impl PageMemory) {
        // What was read in a life that has ended may have changed before this one began.
        let is_current_incarnation = matches!(self.transaction, Transaction::Running);
        // The leader tells of changes only to who holds the page. So what was read stays, even where the cache has
        // no room for all of it, until the next transaction begins.
        self.abort_without_trim(memory);
        if is_current_incarnation {
            self.cache.watch(reads);
            self.request_watch();
        }
    }

    /// Whether a transaction that begins now may find another value in one of the lines that are
    /// waited for.
    #[must_use]
    pub fn has_watch_fired(&self) -> bool {
        self.cache.has_watch_fired()
    }

    /// The leader tells of one change at once for each time that it is asked.
    pub(super) fn request_watch(&mut self) {
        if !self.cache.has_watch_fired() {
            self.request(Request::Watch);
        }
    }
}
