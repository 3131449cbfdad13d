//! Write-invalidate coherence. A commit lists only the cache lines that it modified. The data stays
//! at the committing station, the page's owner, until it is needed elsewhere.
//!
//! ```text
//!   owner                      leader                     other stations
//!     | commit (cache lines) ──►| validates, numbers       |
//!     |◄─────────── committed ──|── invalidate ───────────►| drop their cached copies
//!     |                         |◄───────────────── fetch ─| page miss
//!     |◄────────────── recall ──|                          |
//!     | write-back ────────────►|── page ─────────────────►|
//! ```
//!
//! A request that needs a recalled page is [parked](super::parked), like one that needs a page from
//! disk. A non-blocking checkpoint recalls all owned pages, and delays only the commits that write
//! a page being recalled. A blocking checkpoint delays all commits until no page has an owner.
//!
//! **Invariants**
//! 1. The leader never serves a page whose current data is at its owner.
//! 2. If an owner fails, its commits that were not written back are lost. They are undone if no
//!    other station has seen any of the owner's commits from the first lost one onward. Otherwise
//!    the heap rolls back to the latest checkpoint.
//! 3. A commit is durable once it is in a checkpoint.

use std::collections::BTreeMap;

use plurix_wire::message::{
    PageCacheLines, PageRange, SessionRejection, StreamItem, Violation, WriteBack,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{Coherence, CommitNumber, Incarnation, PageNumber, StationCheckpoints};

use super::pages::{Slot, Waiter};
use super::{Command, Leader};
use crate::state_hash::Unhashed;
use crate::{ConnectionId, Time};

/// The operation for which commits are paused and all owned pages are recalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RecallReason {
    /// The initial checkpoint, which guarantees that a rollback point exists.
    FirstCheckpoint,
    /// A checkpoint with the blocking strategy.
    BlockingCheckpoint,
    /// A graceful shutdown that was requested on this connection.
    Shutdown(ConnectionId),
}

/// The leader's state for invalidate mode. Page ownership is tracked in the [page
/// table](super::pages).
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct InvalidateState {
    /// Set while commits are paused until all owned pages are written back.
    pub(super) full_recall: Option<RecallReason>,
    /// Number of pages recalled in preparation for the next checkpoint.
    recalled_pages: Unhashed<u64>,
    /// For each process, the latest of its commits that other stations may have seen in part.
    revealed: BTreeMap<ProcessKey, CommitNumber>,
    /// The first lost commit of each incarnation whose last commits were undone.
    first_lost_commit: BTreeMap<Incarnation, CommitNumber>,
    /// Pages whose owner has failed, with the waiters that must be resumed.
    abandoned_pages: Vec<(PageNumber, Vec<Waiter>)>,
    /// Incarnations that must be removed because their process has seen lost commits.
    orphans: Vec<Incarnation>,
    /// Set once [`Command::RollBack`] has been issued.
    is_rolling_back: bool,
}

/// Identifies a group of stations that run in one process, and can therefore communicate outside
/// the heap. A station that reported no process id forms a group of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum ProcessKey {
    Shared(u64),
    Single(Incarnation),
}

impl Leader {
    /// Returns whether stations may retain the data of their commits.
    pub(super) fn is_invalidate_mode(&self) -> bool {
        self.settings.coherence == Coherence::Invalidate
    }

    /// Makes the member at `slot` the owner of the pages that its commit `number` modified, and
    /// invalidates all other copies.
    pub(super) fn record_ownership(
        &mut self,
        slot: Slot,
        number: CommitNumber,
        dirty: &[PageCacheLines],
    ) {
        for changed in dirty {
            self.pages.set_owner(slot, number, *changed);
        }
        self.invalidate(slot, number, dirty);
    }

    /// Sends invalidations to all holders of these pages except the writer.
    fn invalidate(&mut self, writer: Slot, number: CommitNumber, dirty: &[PageCacheLines]) {
        for PageCacheLines { page, .. } in dirty {
            let holders = self.pages.holders(*page).iter().copied();
            let others: Vec<Slot> = holders.filter(|holder| *holder != writer).collect();
            for holder in others {
                if mutant::triggers(Mutant::LoseInvalidation) {
                    continue;
                }
                self.pages.remove_holder(*page, holder);
                let state = self.members.get_mut(holder);
                state.held.remove(page);
                state.stream.invalidate(number, *page);
                match state.is_watching {
                    true => self.make_urgent(holder),
                    false => self.make_lazy(holder),
                }
            }
        }
    }

    /// Applies the dirty data that the member at `slot` has written back.
    pub(super) fn handle_write_back(
        &mut self,
        now: Time,
        slot: Slot,
        changes: &WriteBack,
    ) -> Result<(), Violation> {
        let is_out_of_bounds = |page| !self.pages.contains(page);
        if changes
            .writes
            .sections()
            .any(|section| is_out_of_bounds(section.page()))
        {
            return Err(Violation::PageBeyondHeap);
        }
        self.check_reply_backlog(slot)?;
        let state = self.members.get_mut(slot);
        state
            .stream
            .push(self.last_commit, StreamItem::WriteBackAck);
        self.make_urgent(slot);
        let pages = changes.writes.sections().map(|section| section.page());
        let seen = pages.map(|page| self.pages.version(page).min(changes.through));
        if let Some(seen) = seen.max() {
            let process = self.process_of(slot);
            let revealed = self.invalidation.revealed.entry(process).or_default();
            *revealed = seen.max(*revealed);
        }
        for section in changes.writes.sections() {
            let page = section.page();
            let waiters = self.pages.apply_write_back(slot, changes.through, &section);
            self.resume_waiters(now, page, waiters.unwrap_or_default());
        }
        Ok(())
    }

    fn process_of(&self, slot: Slot) -> ProcessKey {
        let state = self.members.get(slot);
        match state.process {
            0 => ProcessKey::Single(state.member.incarnation),
            process => ProcessKey::Shared(process),
        }
    }

    /// Sends the pending recalls to the pages' owners.
    pub(super) fn send_recalls(&mut self) {
        while let Some((slot, page)) = self.pages.next_recall() {
            if !self.members.is_occupied(slot) {
                continue;
            }
            self.send_recall(slot, vec![PageRange::from(page)]);
            if self.settings.station_checkpoints == StationCheckpoints::Induced {
                // Recall everything from the owner's whole process, so that no station sees a
                // commit that depends on data that a sibling could still lose.
                for sibling in self.members.siblings(slot) {
                    self.send_recall(sibling, Vec::new());
                }
            }
        }
    }

    fn send_recall(&mut self, slot: Slot, pages: Vec<PageRange>) {
        let stream = &mut self.members.get_mut(slot).stream;
        stream.push(self.last_commit, StreamItem::Recall(pages));
        self.make_urgent(slot);
    }

    /// Handles the loss of the dirty data of the member at `slot`, which is being removed. Either
    /// undoes its lost commits or requests a rollback.
    pub(super) fn handle_owner_failure(&mut self, slot: Slot) {
        let (process, siblings) = (self.process_of(slot), self.members.siblings(slot));
        let revealed = match siblings.is_empty() {
            true => self.invalidation.revealed.remove(&process),
            false => self.invalidation.revealed.get(&process).copied(),
        };
        let Some(first) = self.pages.first_missing(slot) else {
            return;
        };
        let is_seen = revealed.is_some_and(|revealed| first <= revealed);
        if is_seen && !mutant::triggers(Mutant::UndoSeen) {
            if !std::mem::replace(&mut self.invalidation.is_rolling_back, true) {
                self.commands.push_back(Command::RollBack);
            }
            return;
        }
        let incarnation = self.members.get(slot).member.incarnation;
        self.invalidation
            .first_lost_commit
            .insert(incarnation, first);
        self.commands
            .push_back(Command::CommitsLost { incarnation, first });
        let pages: Vec<_> = self.pages.owned_by(slot).collect();
        for page in pages {
            let waiters = self.pages.abandon_owned_page(page);
            self.invalidation.abandoned_pages.push((page, waiters));
        }
        for sibling in siblings {
            let incarnation = self.members.get(sibling).member.incarnation;
            self.invalidation
                .first_lost_commit
                .entry(incarnation)
                .or_insert(first);
            self.invalidation.orphans.push(incarnation);
        }
    }

    /// Removes the stations that depend on lost commits, and resumes the requests that were waiting
    /// for a failed owner's pages.
    pub(super) fn finish_owner_failures(&mut self, now: Time) {
        while let Some(incarnation) = self.invalidation.orphans.pop() {
            let Some(slot) = self.members.find_by_incarnation(incarnation) else {
                continue;
            };
            let connection = self.members.get(slot).connection();
            self.remove_member(slot);
            if let Some(connection) = connection {
                self.refuse(connection, self.removal_reason(incarnation));
            }
        }
        for (page, waiters) in std::mem::take(&mut self.invalidation.abandoned_pages) {
            self.resume_waiters(now, page, waiters);
        }
    }

    /// Returns the error for a station whose incarnation was removed. It reports a rollback if the
    /// incarnation's last commits were undone, or if that is unknown because the incarnation is
    /// from an earlier term.
    pub(super) fn removal_reason(&self, incarnation: Incarnation) -> SessionRejection {
        let first_lost = self.invalidation.first_lost_commit.get(&incarnation);
        let rollback_point = first_lost.map(|first| CommitNumber(first.0 - 1));
        let is_from_earlier_term = self.is_invalidate_mode() && incarnation.term() < self.term;
        let generation = self.generation;
        match rollback_point.or(is_from_earlier_term.then_some(self.complete_through)) {
            None => SessionRejection::UnknownIncarnation,
            Some(rollback_point) => SessionRejection::RolledBack {
                generation,
                rollback_point,
            },
        }
    }

    /// Pauses commits and recalls all owned pages. Returns `true` if there is nothing to recall.
    pub(super) fn start_full_recall(&mut self, reason: RecallReason) -> bool {
        if !self.pages.has_owned_pages() {
            return true;
        }
        if !matches!(
            self.invalidation.full_recall,
            Some(RecallReason::Shutdown(_))
        ) {
            self.invalidation.full_recall = Some(reason);
        }
        *self.invalidation.recalled_pages =
            (*self.invalidation.recalled_pages).max(self.pages.owned_count() as u64);
        self.pages.recall_all();
        false
    }

    /// Returns whether commits are waiting for the initial checkpoint of invalidate mode. An
    /// earlier attempt may have failed.
    pub(super) fn lacks_first_checkpoint(&self) -> bool {
        self.is_invalidate_mode() && self.checkpointing.durable == Stamp::default()
    }

    /// In invalidate mode, pauses commits until the heap has a checkpoint to roll back to.
    pub(super) fn ensure_first_checkpoint(&mut self, now: Time) {
        if self.lacks_first_checkpoint() {
            self.invalidation.full_recall = Some(RecallReason::FirstCheckpoint);
            self.request_checkpoint(now);
        }
    }

    /// Returns the percentage of a checkpoint's `changed` pages that did not have to be recalled.
    /// Outside invalidate mode, returns the snoop hit rate of team checkpoints instead.
    pub(super) fn snooped_percent(&mut self, changed: u64) -> Option<u8> {
        if !self.is_invalidate_mode() {
            return self.snoop_cache.take_hit_percent();
        }
        let recalled = std::mem::take(&mut *self.invalidation.recalled_pages)
            + self.pages.owned_count() as u64;
        (changed > 0).then(|| (100 * changed.saturating_sub(recalled) / changed) as u8)
    }

    /// Once all owned pages are written back, runs the operation that recalled them.
    pub(super) fn poll_full_recall(&mut self, now: Time) {
        if self.pages.has_owned_pages() || self.lacks_first_checkpoint() {
            return;
        }
        match self.invalidation.full_recall.take() {
            None | Some(RecallReason::FirstCheckpoint) => {}
            Some(RecallReason::BlockingCheckpoint) => self.request_checkpoint(now),
            Some(RecallReason::Shutdown(connection)) => self.shutdown(connection),
        }
    }

    /// Returns the pages whose current data is at a station. Used by test oracles.
    pub fn owned_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.pages.owned_pages()
    }
}
