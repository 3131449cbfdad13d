//! Pipelined commits. Later transactions run speculatively on the writes of commits whose results
//! have not arrived.
//!
//! ```text
//!  submit --> in flight --Committed--> its writes become permanent
//!                 |
//!                 +-------Rejected---> its writes and those of all later commits are undone,
//!                                      and the transactions must be retried
//! ```
//!
//! Memory holds the snapshot with the writes of all in-flight commits on top. Updates from other
//! stations are applied underneath, between transactions. An update *conflicts* with the pipeline
//! if it modifies a cache line that an in-flight commit has read or written. A new transaction
//! could then observe a state that never commits, so none begins until all in-flight commits have
//! their results.
//!
//! **Invariant**: outcomes are reported in submission order. The leader rejects every commit that
//! follows a rejected one.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, FetchedPage, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, CommitNumber, CommitSequence, PageNumber, WriteSet};
use rustc_hash::FxHashMap;

use crate::page_set::PageSet;
use crate::state_hash::Unordered;

use super::send_queue::PendingCommit;
use super::{CommitResult, Outcome, PageMemory, Station, Transaction};

/// In-flight commits, and outcomes that the caller has not polled yet.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Pipeline {
    /// Ordered by sequence number, without gaps.
    in_flight: VecDeque<PendingCommit>,
    /// Total size of the in-flight write sets, in bytes.
    bytes: usize,
    accessed: Unordered<FxHashMap<PageNumber, PageAccess>>,
    /// Pages that were refreshed while commits were in flight, each with the commit that it
    /// reflects at least.
    refreshed: Unordered<FxHashMap<PageNumber, CommitNumber>>,
    has_conflict: bool,
    outcomes: VecDeque<(CommitSequence, Outcome)>,
}

/// The cache lines of one page that in-flight commits have read or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct PageAccess {
    cache_lines: CacheLineMask,
    /// Number of accesses by in-flight commits. The entry is removed when it reaches zero.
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

    /// Resets conflict tracking if no commit is in flight.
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

    /// Returns whether an in-flight commit has read or written `page`.
    pub(super) fn accesses(&self, page: PageNumber) -> bool {
        self.accessed.contains_key(&page)
    }

    /// Checks another station's writes for a conflict with the in-flight commits.
    pub(super) fn on_update(&mut self, writes: &WriteSet) {
        self.has_conflict = self.has_conflict
            || writes.sections().any(|section| {
                let access = self.accessed.get(&section.page());
                access.is_some_and(|access| access.cache_lines.0 & section.cache_lines().0 != 0)
            });
    }

    /// Handles a fetched page that has reached the front of the update queue. If the page was
    /// installed early, the deltas after `installed_at` are checked for conflicts.
    pub(super) fn on_page(&mut self, page: &FetchedPage, installed_at: Option<CommitNumber>) {
        if let Some(seen) = installed_at {
            let unseen = page.deltas.iter().filter(|delta| delta.number > seen);
            unseen.for_each(|delta| self.on_update(&delta.writes));
        }
        self.refreshed.insert(page.page, page.held_from);
    }

    /// Handles cache lines that were refreshed to commit `number`.
    pub(super) fn on_cache_lines(&mut self, writes: &WriteSet, number: CommitNumber) {
        self.on_update(writes);
        self.refreshed
            .extend(writes.pages().map(|page| (page, number)));
    }

    /// Handles the invalidation of `page` by another station's write.
    pub(super) fn on_invalidated(&mut self, page: PageNumber) {
        self.has_conflict |= self.accesses(page);
    }

    /// Handles the forced eviction of a page, which also discards any pending writes to it.
    pub(super) fn on_evicted(&mut self) {
        self.has_conflict = !self.in_flight.is_empty();
    }

    /// Handles the leader's result for a commit. Memory must reflect all updates that precede the
    /// result.
    pub(super) fn on_result(
        &mut self,
        sequence: CommitSequence,
        result: CommitResult,
        held: &PageSet,
        memory: &mut impl PageMemory,
    ) {
        let oldest = self.in_flight.front();
        if oldest.is_none_or(|oldest| oldest.commit().sequence != sequence) {
            return; // This commit followed a rejected one.
        }
        match result {
            Ok(number) => {
                let submitted = self.in_flight.front().expect("checked above");
                for section in submitted.commit().writes.sections() {
                    let page = section.page();
                    // After a session resume, the page may have been refreshed to this commit or a
                    // later one. Applying the writes again could then overwrite newer data.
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

    /// Reports an outcome for the in-flight commits after the incarnation has ended. `find`
    /// looks up results that were received. Other outcomes are `Unknown`.
    pub(super) fn end_incarnation(
        &mut self,
        find: impl Fn(CommitSequence) -> Option<CommitResult>,
    ) {
        for submitted in &self.in_flight {
            let sequence = submitted.commit().sequence;
            let outcome = find(sequence).map_or(Outcome::Unknown, Outcome::from);
            self.outcomes.push_back((sequence, outcome));
            if matches!(outcome, Outcome::Rejected(_)) {
                break; // All later commits are implicitly rejected.
            }
        }
        self.clear();
    }
}

impl Station {
    /// Returns whether another commit may be pipelined. If not, wait for results and call
    /// [`apply_updates`](Self::apply_updates). The leader announces the maximum number of in-flight
    /// commits.
    #[must_use]
    pub fn can_submit(&self) -> bool {
        self.session.as_ref().is_none_or(|session| {
            let unacknowledged = session.sequence.0 - session.acknowledged.0;
            unacknowledged < u64::from(session.in_flight_max)
                && self.pipeline.bytes <= self.settings.queue_bytes_max
        })
    }

    /// Returns the number of pipelined commits in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.pipeline.in_flight.len()
    }

    /// Returns whether another station's update conflicts with an in-flight commit. If so, no
    /// transaction can begin until the results have arrived.
    #[must_use]
    pub fn has_pipeline_conflict(&self) -> bool {
        self.pipeline.has_conflict && !mutant::triggers(Mutant::IgnorePipelineConflict)
    }

    /// Ends the running transaction and requests its commit without waiting for the result. Its
    /// writes stay in memory and are undone if the commit is rejected.
    ///
    /// A read-only transaction must also be submitted while other commits are in flight, because
    /// only the leader can tell whether it saw a consistent state. Returns the request's sequence
    /// number, or `None` if the incarnation has ended and the transaction was rolled back.
    ///
    /// Call [`can_submit`](Self::can_submit) before the transaction begins. If the station then
    /// reconnects and the leader announces a lower limit on commits in flight, the new limit
    /// applies only from the next transaction on.
    ///
    /// # Panics
    /// If no transaction is running.
    pub fn submit(
        &mut self,
        reads: Vec<PageCacheLines>,
        writes: WriteSet,
        memory: &mut impl PageMemory,
    ) -> Option<CommitSequence> {
        match std::mem::take(&mut self.transaction) {
            Transaction::Running => {}
            Transaction::Doomed => {
                memory.rollback();
                return None;
            }
            _ => panic!("no transaction is running"),
        }
        let latest = self.pipeline.in_flight.back();
        let follows = latest.map_or(CommitSequence(0), |latest| latest.commit().sequence);
        let submitted = self.new_commit(self.cache.snapshot(), Some(follows), reads, writes);
        let sequence = submitted.commit().sequence;
        memory.finish_pending(sequence, &submitted.commit().writes);
        self.pipeline.push(submitted);
        Some(sequence)
    }

    /// Applies the received updates to memory. Must be called between transactions.
    pub fn apply_updates(&mut self, memory: &mut impl PageMemory) {
        debug_assert!(self.is_between_transactions());
        if self.cache.is_idle() {
            return;
        }
        if self.pipeline.is_empty() {
            self.cache.apply(memory, None);
            return;
        }
        self.cache.apply_pipelined(memory, &mut self.pipeline);
        if let Some(session) = &mut self.session {
            let oldest = self.pipeline.in_flight.front();
            session.acknowledged = oldest.map_or(session.sequence, |oldest| {
                CommitSequence(oldest.commit().sequence.0 - 1)
            });
        }
    }

    /// Returns whether an outcome is available, either now or after
    /// [`apply_updates`](Self::apply_updates).
    #[must_use]
    pub fn has_outcomes(&self) -> bool {
        !self.pipeline.outcomes.is_empty() || self.cache.has_commit_results()
    }

    /// Returns the next outcome, in submission order. A rejection also applies to all later
    /// in-flight commits, for which no outcome is reported.
    pub fn poll_outcome(&mut self) -> Option<(CommitSequence, Outcome)> {
        self.pipeline.outcomes.pop_front()
    }

    /// Abandons all in-flight commits. Their results are never received, so the station must not
    /// begin another transaction.
    pub fn abandon_pipeline(&mut self, memory: &mut impl PageMemory) {
        memory.rollback_pending();
        for submitted in self.pipeline.in_flight_mut() {
            self.dirty.abandon(submitted.clone());
        }
        self.pipeline.end_incarnation(|_| None);
    }
}

/// Returns the cache lines that `commit` has read or written, by page. A page may appear twice.
fn accessed_cache_lines(commit: &Commit) -> impl Iterator<Item = (PageNumber, CacheLineMask)> {
    let reads = commit.reads.iter().map(|it| (it.page, it.cache_lines));
    let sections = commit.writes.sections();
    reads.chain(sections.map(|section| (section.page(), section.cache_lines())))
}
