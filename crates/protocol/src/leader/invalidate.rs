//! Invalidate mode: a commit says which lines it has changed, and their bytes stay with its station until somebody needs
//! them.
//!
//! ```text
//!   writer                    leader                     others
//!     | Commit(lines) ─────────►| validates, numbers       |
//!     |◄─────────── Committed ──|── Invalidated ──────────►| drop their copies
//!     |                         |◄───────────────── Fetch ─| miss the page
//!     |◄────────────── Recall ──|                          |
//!     | Changes ───────────────►|── Page ─────────────────►|
//! ```
//!
//! A page that is on its way from a station is waited for like one that comes from disk: see
//! [`parked`](super::parked). A checkpoint recalls what is not here, and nobody stops for it but those who
//! write a page that is recalled; where everybody is to wait, commits wait until no page is with a station.
//!
//! **Invariants**
//! 1. Nobody reads a page here whose newest bytes are with a station.
//! 2. What a life had alone when it ended never happened, if nobody has seen any of its commits from the first on that is
//!    lost; if somebody has, the heap goes back to the newest checkpoint.
//! 3. A commit is durable once a checkpoint holds it.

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

/// What is done once no page is with a station.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RecallReason {
    /// The first checkpoint: there is always one to go back to.
    FirstCheckpoint,
    /// A checkpoint that everybody waits for.
    BlockingCheckpoint,
    /// The end in order, which somebody has asked for.
    Shutdown(ConnectionId),
}

/// What is known of bytes that are with stations, beside [which pages lack them](super::pages).
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct InvalidateState {
    /// Commits wait until no page is with a station.
    pub(super) full_recall: Option<RecallReason>,
    /// Pages that stations were asked for since the last cut, because a checkpoint is to begin.
    recalled_pages: Unhashed<u64>,
    /// Of each process, the newest commit of which others may have seen anything.
    revealed: BTreeMap<ProcessKey, CommitNumber>,
    /// Lives whose last commits were lost, and the first that was.
    first_lost_commit: BTreeMap<Incarnation, CommitNumber>,
    /// Pages whose changes will never come, and who waits for them.
    abandoned_pages: Vec<(PageNumber, Vec<Waiter>)>,
    /// Lives that have to end, for their process knows of commits that are lost.
    orphans: Vec<Incarnation>,
    /// [`Command::RollBack`] was said.
    is_rolling_back: bool,
}

/// Stations that know without the heap what each other has done: by the number that they have told, or by a life if that
/// is alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum ProcessKey {
    Shared(u64),
    Single(Incarnation),
}

impl Leader {
    /// Whether commits may keep their bytes.
    pub(super) fn is_invalidate_mode(&self) -> bool {
        self.settings.coherence == Coherence::Invalidate
    }

    /// Commit `number` of the member at `slot` has changed these lines.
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

    /// Tells everybody else who holds one of these pages that it is out of date.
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

    /// The member at `slot` has sent what it had kept.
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

    /// Asks stations for the pages that are wanted.
    pub(super) fn send_recalls(&mut self) {
        while let Some((slot, page)) = self.pages.next_recall() {
            if !self.members.is_occupied(slot) {
                continue;
            }
            self.send_recall(slot, vec![PageRange::from(page)]);
            if self.settings.station_checkpoints == StationCheckpoints::Induced {
                // Nobody shall see what it did after something that another one may lose.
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

    /// The life of the member at `slot` ends; what it alone had is lost.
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

    /// Does what follows from losses: who waits for pages that will not come goes on, and who knows of what is lost ends.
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

    /// What whoever lives on must hear whose life has ended: its last commits may never have been. Of lives that an earlier
    /// leadership has ended that is not known.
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

    /// Has all pages brought here, while commits wait. Returns whether there is none to wait for.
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

    /// Whether commits wait for the first checkpoint, which may have failed before.
    pub(super) fn lacks_first_checkpoint(&self) -> bool {
        self.is_invalidate_mode() && self.checkpointing.durable == Stamp::default()
    }

    /// Before anything is kept there is a checkpoint.
    pub(super) fn ensure_first_checkpoint(&mut self, now: Time) {
        if self.lacks_first_checkpoint() {
            self.invalidation.full_recall = Some(RecallReason::FirstCheckpoint);
            self.request_checkpoint(now);
        }
    }

    /// Of the `changed` pages that a checkpoint takes, how many per cent no station has to be asked for; of those in recovery
    /// lines, if stations keep no others.
    pub(super) fn snooped_percent(&mut self, changed: u64) -> Option<u8> {
        if !self.is_invalidate_mode() {
            return self.snoop_cache.take_hit_percent();
        }
        let recalled = std::mem::take(&mut *self.invalidation.recalled_pages)
            + self.pages.owned_count() as u64;
        (changed > 0).then(|| (100 * changed.saturating_sub(recalled) / changed) as u8)
    }

    /// Does what all pages were brought here for, once they are.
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

    /// Pages whose newest bytes are with a station. For oracles.
    pub fn owned_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.pages.owned_pages()
    }
}
