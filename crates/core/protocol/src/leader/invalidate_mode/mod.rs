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
//! A commit may also carry the data of some of its pages, which are then updated as in write-update
//! coherence. Stations use this *write-through* for pages that are recalled repeatedly.
//!
//! A request that needs a recalled page is parked, like one that needs a page from disk. A
//! non-blocking checkpoint recalls all owned pages, and delays only the commits that write a page
//! being recalled. A blocking checkpoint delays all commits until no page has an owner.
//!
//! **Invariants**
//! 1. The leader never serves a page whose current data is at its owner.
//! 2. If an owner fails, its commits that were not written back are lost. They are undone if no
//!    other station has seen any of the owner's commits from the first lost one onward. Otherwise
//!    the heap rolls back to the latest checkpoint.
//! 3. A commit is durable once it is in a checkpoint.

use std::collections::BTreeMap;

use plurix_wire::message::{SessionRejection, StreamItem, Violation, WriteBack};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, Incarnation, PageNumber, StationCheckpoints};

use super::Command;
use super::context::Context;
use super::pages::{PageTable, Waiter};
use super::sessions::Sessions;
use super::slots::Slot;
use super::update_streams::UpdateStreams;
use crate::ConnectionId;
use crate::state_hash::Unhashed;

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
pub(super) struct InvalidateMode {
    /// Set while commits are paused until all owned pages are written back.
    full_recall: Option<RecallReason>,
    /// Number of pages recalled in preparation for the next checkpoint.
    recalled_pages: Unhashed<u64>,
    /// For each process, the latest of its commits that has been at least partly written back or
    /// through, so that other stations may have seen it.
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

impl ProcessKey {
    fn of(slot: Slot, sessions: &Sessions) -> Self {
        match sessions.process(slot) {
            0 => Self::Single(sessions.member(slot).incarnation),
            process => Self::Shared(process),
        }
    }
}

impl InvalidateMode {
    /// Returns whether commits are paused until all owned pages are written back.
    pub(super) fn pauses_commits(&self) -> bool {
        self.full_recall.is_some()
    }

    /// Validates and acknowledges a write-back, and records which of the owner's commits other
    /// stations may now see. The caller applies the data.
    pub(super) fn accept_write_back(
        &mut self,
        slot: Slot,
        changes: &WriteBack,
        sessions: &Sessions,
        streams: &mut UpdateStreams,
        cx: &Context,
    ) -> Result<(), Violation> {
        let pages = || changes.writes.pages();
        if !pages().all(|page| cx.pages.contains(page)) {
            return Err(Violation::PageBeyondHeap);
        }
        streams.check_reply_backlog(slot, cx)?;
        streams.reply(slot, StreamItem::WriteBackAck, cx);
        if let Some(newest) = pages().map(|page| cx.pages.version(page)).max() {
            self.reveal(slot, newest.min(changes.through), sessions);
        }
        Ok(())
    }

    /// Records that other stations may see a part of commit `number` by the member at `slot`.
    pub(super) fn reveal(&mut self, slot: Slot, number: CommitNumber, sessions: &Sessions) {
        let process = ProcessKey::of(slot, sessions);
        let revealed = self.revealed.entry(process).or_default();
        *revealed = number.max(*revealed);
    }

    /// Sends the pending recalls to the pages' owners.
    pub(super) fn send_recalls(sessions: &Sessions, streams: &mut UpdateStreams, cx: &mut Context) {
        while let Some((slot, recall)) = cx.pages.next_recall() {
            if !sessions.is_occupied(slot) {
                continue;
            }
            streams.reply(slot, recall, cx);
            if cx.settings.station_checkpoints == StationCheckpoints::Induced {
                // Also recall all dirty pages of the other stations in the owner's process. The
                // recalled page may depend on their commits, which they could otherwise still lose.
                for sibling in sessions.siblings(slot) {
                    let (ranges, is_shared) = (Vec::new(), false);
                    streams.reply(sibling, StreamItem::Recall { ranges, is_shared }, cx);
                }
            }
        }
    }

    /// Handles the loss of the dirty data of the member at `slot`, which is being removed. Either
    /// undoes its lost commits or requests a rollback.
    pub(super) fn on_owner_failure(&mut self, slot: Slot, sessions: &Sessions, cx: &mut Context) {
        let (process, siblings) = (ProcessKey::of(slot, sessions), sessions.siblings(slot));
        let revealed = match siblings.is_empty() {
            true => self.revealed.remove(&process),
            false => self.revealed.get(&process).copied(),
        };
        let Some(first) = cx.pages.first_missing(slot) else {
            return;
        };
        let is_seen = revealed.is_some_and(|revealed| first <= revealed);
        if is_seen && !mutant::triggers(Mutant::UndoSeen) {
            if !std::mem::replace(&mut self.is_rolling_back, true) {
                cx.emit(Command::RollBack);
            }
            return;
        }
        let incarnation = sessions.member(slot).incarnation;
        self.first_lost_commit.insert(incarnation, first);
        cx.emit(Command::CommitsLost { incarnation, first });
        let pages: Vec<_> = cx.pages.owned_by(slot).collect();
        for page in pages {
            let waiters = cx.pages.abandon_owned_page(page);
            self.abandoned_pages.push((page, waiters));
        }
        for sibling in siblings {
            let incarnation = sessions.member(sibling).incarnation;
            self.first_lost_commit.entry(incarnation).or_insert(first);
            self.orphans.push(incarnation);
        }
    }

    /// Returns a member that must be removed because its process has seen lost commits.
    pub(super) fn pop_orphan(&mut self, sessions: &Sessions) -> Option<Slot> {
        let mut orphans = std::iter::from_fn(|| self.orphans.pop());
        orphans.find_map(|incarnation| sessions.find_by_incarnation(incarnation))
    }

    /// Removes and returns the pages whose owner has failed, with the waiters to resume.
    pub(super) fn take_abandoned_pages(&mut self) -> Vec<(PageNumber, Vec<Waiter>)> {
        std::mem::take(&mut self.abandoned_pages)
    }

    /// Returns the error for a station whose incarnation was removed. It reports a rollback if the
    /// incarnation's last commits were undone, or if that is unknown because the incarnation is
    /// from an earlier term.
    pub(super) fn removal_reason(&self, removed: Incarnation, cx: &Context) -> SessionRejection {
        let first_lost = self.first_lost_commit.get(&removed);
        let rollback_point = first_lost.map(|first| CommitNumber(first.0 - 1));
        let is_unknown = cx.is_invalidate_mode() && removed.term() < cx.log.stamp().term;
        match rollback_point.or(cx.log.term_start.filter(|_| is_unknown)) {
            None => SessionRejection::UnknownIncarnation,
            Some(rollback_point) => SessionRejection::RolledBack {
                generation: cx.log.stamp().generation,
                rollback_point,
            },
        }
    }

    /// Pauses commits until the heap has a checkpoint to roll back to.
    pub(super) fn await_first_checkpoint(&mut self) {
        self.full_recall = Some(RecallReason::FirstCheckpoint);
    }

    /// Pauses commits and recalls all owned pages. Returns `true` if there is nothing to recall.
    pub(super) fn start_full_recall(&mut self, reason: RecallReason, cx: &mut Context) -> bool {
        if !cx.pages.has_owned_pages() {
            return true;
        }
        if !matches!(self.full_recall, Some(RecallReason::Shutdown(_))) {
            self.full_recall = Some(reason);
        }
        *self.recalled_pages = (*self.recalled_pages).max(cx.pages.owned_count() as u64);
        cx.pages.recall_all();
        false
    }

    /// Once all owned pages are written back, resumes commits and returns the operation that
    /// recalled the pages.
    pub(super) fn finish_full_recall(&mut self, cx: &Context) -> Option<RecallReason> {
        let is_complete = !cx.pages.has_owned_pages() && !cx.lacks_first_checkpoint();
        self.full_recall.take_if(|_| is_complete)
    }

    /// Returns the percentage of a checkpoint's `changed` pages that did not have to be recalled,
    /// and resets the count.
    pub(super) fn take_snooped_percent(&mut self, changed: u64, pages: &PageTable) -> Option<u8> {
        let recalled = std::mem::take(&mut *self.recalled_pages) + pages.owned_count() as u64;
        (changed > 0).then(|| (100 * changed.saturating_sub(recalled) / changed) as u8)
    }
}
