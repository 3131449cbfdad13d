//! Requests in flight that nobody waits for: later transactions run on their changes before they are
//! answered.
//!
//! ```text
//!  submit --> in flight --Committed--> settled            the changes stay
//!                 |
//!                 +-------Refused----> settled            the changes of this one and of all behind it
//!                                                         are taken back; they are to be run again
//! ```
//!
//! Memory is then as of the snapshot, with the changes of all that is in flight on top. What others
//! change goes beneath, between transactions. If they changed a line that something in flight has read
//! or written, the two *clash*: its fate is unknown, and what a transaction would see may never come to
//! be. So none begins until everything in flight is answered.
//!
//! **Invariant**: outcomes are settled in the order of submission, and nothing behind a refused
//! request commits: the leader refuses what follows it.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, FetchedPage, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, CommitNumber, CommitSequence, PageNumber, WriteSet};
use rustc_hash::FxHashMap;

use crate::page_set::PageSet;
use crate::state_hash::Unordered;

use super::send_queue::PendingCommit;
use super::{CommitResult, Outcome, PageMemory, Station, Transaction};

/// What is in flight, and what has been settled and not been asked for.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Pipeline {
    /// Ascending by sequence, without gaps.
    in_flight: VecDeque<PendingCommit>,
    /// Bytes of the changes in flight.
    bytes: usize,
    accessed: Unordered<FxHashMap<PageNumber, PageAccess>>,
    /// Pages that were brought to this commit or beyond since something is in flight.
    refreshed: Unordered<FxHashMap<PageNumber, CommitNumber>>,
    has_conflict: bool,
    outcomes: VecDeque<(CommitSequence, Outcome)>,
}

/// What of one page was read or written by something in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct PageAccess {
    cache_lines: CacheLineMask,
    /// By so many requests; the lines are forgotten with the last of them.
    requests: u32,
}

impl Pipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    fn push(&mut self, submitted: PendingCommit) {
        let commit = submitted.commit();
        self.bytes += commit.writes.as_bytes().len();
        for (page, lines) in accessed_cache_lines(commit) {
            let entry = self.accessed.entry(page).or_default();
            entry.cache_lines.0 |= lines.0;
            entry.requests += 1;
        }
        self.in_flight.push_back(submitted);
    }

    fn pop(&mut self) -> Option<PendingCommit> {
        let submitted = self.in_flight.pop_front()?;
        let commit = submitted.commit();
        self.bytes -= commit.writes.as_bytes().len();
        for (page, _) in accessed_cache_lines(commit) {
            if let Some(entry) = self.accessed.get_mut(&page) {
                entry.requests -= 1;
                if entry.requests == 0 {
                    self.accessed.remove(&page);
                }
            }
        }
        self.reset_if_empty();
        Some(submitted)
    }

    fn clear(&mut self) {
        self.in_flight.clear();
        self.bytes = 0;
        self.accessed.clear();
        self.reset_if_empty();
    }

    /// With nothing in flight there is nothing to clash with.
    fn reset_if_empty(&mut self) {
        if self.in_flight.is_empty() {
            self.refreshed.clear();
            self.has_conflict = false;
        }
    }

    pub(super) fn get(&self, sequence: CommitSequence) -> Option<&PendingCommit> {
        let first = self.in_flight.front()?.commit().sequence;
        let index = sequence.0.checked_sub(first.0)?;
        self.in_flight.get(usize::try_from(index).ok()?)
    }

    pub(super) fn in_flight_mut(&mut self) -> impl Iterator<Item = &mut PendingCommit> {
        self.in_flight.iter_mut()
    }

    /// Whether something in flight has read or written the page.
    pub(super) fn accesses(&self, page: PageNumber) -> bool {
        self.accessed.contains_key(&page)
    }

    /// Others have changed this.
    pub(super) fn on_update(&mut self, writes: &WriteSet) {
        self.has_conflict = self.has_conflict
            || writes.sections().any(|section| {
                let access = self.accessed.get(&section.page());
                access.is_some_and(|access| access.cache_lines.0 & section.cache_lines().0 != 0)
            });
    }

    /// A page that was asked for takes its place in the stream; if it is `installed_at` already, what has
    /// changed since was not seen.
    pub(super) fn on_page(&mut self, page: &FetchedPage, installed_at: Option<CommitNumber>) {
        if let Some(seen) = installed_at {
            let unseen = page.deltas.iter().filter(|delta| delta.number > seen);
            unseen.for_each(|delta| self.on_update(&delta.writes));
        }
        self.refreshed.insert(page.page, page.held_from);
    }

    /// Lines were brought up to date.
    pub(super) fn on_cache_lines(&mut self, writes: &WriteSet, number: CommitNumber) {
        self.on_update(writes);
        let pages = writes.sections().map(|section| (section.page(), number));
        self.refreshed.extend(pages);
    }

    /// Others have changed something in a page, which leaves memory for that.
    pub(super) fn on_invalidated(&mut self, page: PageNumber) {
        self.has_conflict |= self.accesses(page);
    }

    /// A page leaves memory, and with it what was changed there.
    pub(super) fn on_evicted(&mut self) {
        self.has_conflict = !self.in_flight.is_empty();
    }

    /// The leader has answered; memory is as of just before that.
    pub(super) fn on_result(
        &mut self,
        sequence: CommitSequence,
        result: CommitResult,
        held: &PageSet,
        memory: &mut impl PageMemory,
    ) {
        let oldest = self.in_flight.front();
        if oldest.is_none_or(|oldest| oldest.commit().sequence != sequence) {
            return; // It followed one that was refused.
        }
        match result {
            Ok(number) => {
                let submitted = self.in_flight.front().expect("looked at above");
                for section in submitted.commit().writes.sections() {
                    let page = section.page();
                    // After a resume the refreshed lines contain it.
                    let refreshed = self.refreshed.get(&page);
                    let is_newer = refreshed.is_none_or(|refresh| *refresh < number);
                    memory.confirm_pending(sequence, &section, is_newer && held.contains(page));
                }
                self.pop();
            }
            Err(_) => {
                memory.rollback_pending();
                self.clear();
            }
        }
        self.outcomes.push_back((sequence, result.into()));
    }

    /// The life in which all this was submitted has ended; `answer` tells what it still learnt.
    pub(super) fn end_incarnation(
        &mut self,
        find_result: impl Fn(CommitSequence) -> Option<CommitResult>,
    ) {
        for submitted in &self.in_flight {
            let sequence = submitted.commit().sequence;
            let outcome = find_result(sequence).map_or(Outcome::Unknown, Outcome::from);
            self.outcomes.push_back((sequence, outcome));
            if matches!(outcome, Outcome::Rejected(_)) {
                break; // And with it all behind it.
            }
        }
        self.clear();
    }
}

impl Station {
    /// Whether one more request may be in flight; else [`apply_updates`](Self::apply_updates) answers first. The
    /// leader says how many outcomes it remembers.
    #[must_use]
    pub fn can_submit(&self) -> bool {
        self.session.as_ref().is_none_or(|session| {
            let unacknowledged = session.sequence.0 - session.acknowledged.0;
            unacknowledged < u64::from(session.in_flight_max)
                && self.pipeline.bytes <= self.settings.queue_bytes_max
        })
    }

    /// How many requests are in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.pipeline.in_flight.len()
    }

    /// Whether something in flight may be refused because of what others have changed, so that no
    /// transaction begins before it is answered.
    #[must_use]
    pub fn has_pipeline_conflict(&self) -> bool {
        self.pipeline.has_conflict && !mutant::triggers(Mutant::IgnorePipelineConflict)
    }

    /// Asks the leader to commit the running transaction and ends it: its changes stay, until they
    /// are answered and, if need be, taken back. One that has changed nothing is asked for, too, if
    /// something is in flight: whether it has seen one state of the heap, the leader knows. Returns
    /// the request's number; `None`, and the transaction has not happened, if its life has ended.
    ///
    /// Ask [`can_submit`](Self::can_submit) before the transaction begins. What a leader has said since
    /// then, on a new connection, holds for the next one.
    ///
    /// # Panics
    /// If no transaction is running.
    pub fn submit(
        &mut self,
        reads: Vec<PageCacheLines>,
        writes: WriteSet,
        memory: &mut impl PageMemory,
    ) -> Option<CommitSequence> {
        match std::mem::replace(&mut self.transaction, Transaction::None) {
            Transaction::Running => {}
            Transaction::Doomed => {
                memory.rollback();
                return None;
            }
            _ => panic!("no transaction is running"),
        }
        let snapshot = self.cache.snapshot();
        let session = self.session.as_mut();
        let session = session.expect("a transaction runs in a session");
        session.sequence = session.sequence.next();
        let newest = self.pipeline.in_flight.back();
        let commit = Commit {
            sequence: session.sequence,
            acknowledged: session.acknowledged,
            snapshot,
            follows: Some(newest.map_or(CommitSequence(0), |newest| newest.commit().sequence)),
            dirty: Vec::new(),
            reads,
            writes,
        };
        let sequence = commit.sequence;
        memory.finish_pending(sequence, &commit.writes);
        let submitted = PendingCommit::new(session.tag(), commit, self.dirty.coherence);
        self.pipeline.push(submitted);
        self.send_commit(sequence);
        Some(sequence)
    }

    /// Takes what has arrived into memory, between transactions.
    pub fn apply_updates(&mut self, memory: &mut impl PageMemory) {
        debug_assert!(matches!(self.transaction, Transaction::None));
        if self.cache.is_idle() {
            return;
        }
        if self.pipeline.is_empty() {
            self.cache.apply(memory, None);
            return;
        }
        self.cache.apply_under_pipeline(memory, &mut self.pipeline);
        if let Some(session) = &mut self.session {
            let oldest = self.pipeline.in_flight.front();
            session.acknowledged = oldest.map_or(session.sequence, |oldest| {
                CommitSequence(oldest.commit().sequence.0 - 1)
            });
        }
    }

    /// Whether [`apply_updates`](Self::apply_updates) would settle something, or something is settled.
    #[must_use]
    pub fn has_outcomes(&self) -> bool {
        !self.pipeline.outcomes.is_empty() || self.cache.has_commit_results()
    }

    /// The next request that was settled, in the order of submission. With a refused one, all that
    /// were submitted behind it are refused; of those nothing more is said.
    pub fn poll_outcome(&mut self) -> Option<(CommitSequence, Outcome)> {
        self.pipeline.outcomes.pop_front()
    }

    /// Gives up what is in flight: what becomes of it is never learnt, so the station must not begin
    /// another transaction.
    pub fn abandon_pipeline(&mut self, memory: &mut impl PageMemory) {
        memory.rollback_pending();
        for submitted in self.pipeline.in_flight_mut() {
            self.dirty.abandon(submitted.clone());
        }
        self.pipeline.end_incarnation(|_| None);
    }
}

/// The lines that a request has read or written, by page; a page may come twice.
fn accessed_cache_lines(commit: &Commit) -> impl Iterator<Item = (PageNumber, CacheLineMask)> {
    let reads = commit
        .reads
        .iter()
        .map(|read| (read.page, read.cache_lines));
    let sections = commit.writes.sections();
    reads.chain(sections.map(|section| (section.page(), section.cache_lines())))
}
