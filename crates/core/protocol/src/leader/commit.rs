//! The sequencer, which admits, validates, numbers and applies transactions.
//!
//! ```text
//!  commit --> admit --duplicate--> repeat the earlier reply
//!               | new
//!               v
//!             pipeline check --predecessor was rejected--> rejected
//!               |
//!             validate --cache line written after the snapshot--> rejected (conflict)
//!               |
//!             reserve log space --none left--> rejected (log full)
//!               |
//!             number = latest + 1 --> apply --> Append --> reply, deltas to the holders
//! ```
//!
//! Validation is backward-oriented (Härder 1984). Every cache line in the read set must be
//! unchanged since the transaction's snapshot, so the transaction can be serialized at its commit
//! number.

use plurix_wire::message::{
    COMMIT_BYTES_MAX, Commit, CommitRejection, Delta, PageCacheLines, StreamItem, Violation,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, CommitNumber, WriteSet};

use super::Leader;
use super::members::SendPriority;
use super::outcomes::{Admission, Outcome};
use super::pages::Slot;

impl Leader {
    /// Handles a member's commit request. The reply is queued on the member's update stream.
    pub(super) fn commit(&mut self, slot: Slot, commit: Commit) -> Result<(), Violation> {
        self.check_well_formed(&commit)?;
        match self.defer_commit(slot, commit)? {
            Some(commit) => self.process_commit(slot, commit),
            None => Ok(()),
        }
    }

    /// Commits or rejects a request that does not have to wait for the token, and queues the reply.
    pub(super) fn process_commit(&mut self, slot: Slot, commit: Commit) -> Result<(), Violation> {
        let limit = self.settings.outcomes_max;
        let outcomes = &mut self.members.get_mut(slot).outcomes;
        let sequence = commit.sequence;
        let outcome = match outcomes.admit(&commit, limit)? {
            Admission::Duplicate(Outcome::Committed(_))
                if mutant::triggers(Mutant::WrongNumber) =>
            {
                Outcome::Committed(self.last_commit)
            }
            Admission::Duplicate(outcome) => outcome,
            // The read-only transaction was serialized at or before the latest commit.
            Admission::DuplicateReadOnly => Outcome::Committed(self.last_commit),
            Admission::New => {
                let outcome = self.sequence_commit(slot, commit);
                self.members
                    .get_mut(slot)
                    .outcomes
                    .record(sequence, outcome);
                outcome
            }
        };
        let item = match outcome {
            Outcome::Committed(number) => StreamItem::Committed { sequence, number },
            Outcome::Refused(_) if mutant::triggers(Mutant::AcceptRejected) => {
                StreamItem::Committed {
                    sequence,
                    number: self.last_commit,
                }
            }
            Outcome::Refused(reason) => StreamItem::Rejected { sequence, reason },
        };
        self.members
            .get_mut(slot)
            .stream
            .push(self.last_commit, item);
        self.make_urgent(slot);
        Ok(())
    }

    fn check_well_formed(&self, commit: &Commit) -> Result<(), Violation> {
        if commit.snapshot > self.logged {
            return Err(Violation::SnapshotFromTheFuture);
        }
        if commit.sent_writes().as_bytes().len() > COMMIT_BYTES_MAX {
            return Err(Violation::CommitTooLarge);
        }
        let ascend =
            |lines: &[PageCacheLines]| lines.windows(2).all(|pair| pair[0].page < pair[1].page);
        let ascend = ascend(&commit.reads) && ascend(&commit.dirty);
        let empty = |lines: &[PageCacheLines]| lines.iter().any(|entry| entry.cache_lines.0 == 0);
        let empty = empty(&commit.reads) || empty(&commit.dirty);
        let is_noop = commit.is_read_only() && commit.follows.is_none();
        let follows_later_request = commit
            .follows
            .is_some_and(|predecessor| predecessor >= commit.sequence);
        let is_wrong_mode = !commit.dirty.is_empty() && !self.is_invalidate_mode();
        if !ascend || empty || is_noop || follows_later_request || is_wrong_mode {
            return Err(Violation::MalformedList);
        }
        let is_out_of_bounds = |page| !self.pages.contains(page);
        if commit
            .reads
            .last()
            .is_some_and(|read: &PageCacheLines| is_out_of_bounds(read.page))
            || commit
                .written_cache_lines()
                .any(|changed| is_out_of_bounds(changed.page))
        {
            return Err(Violation::PageBeyondHeap);
        }
        Ok(())
    }

    /// Validates a transaction and, if it passes, assigns its commit number, applies it and logs
    /// it.
    fn sequence_commit(&mut self, slot: Slot, commit: Commit) -> Outcome {
        let id = CommitId::new(self.members.get(slot).member.incarnation, commit.sequence);
        if !self.check_predecessor(slot, &commit) {
            return Outcome::Refused(CommitRejection::PredecessorRejected);
        }
        let own_commits = &self.members.get(slot).own_commits;
        if let Some(lines) = self
            .pages
            .conflict(&commit.reads, commit.snapshot, own_commits)
        {
            self.counters.conflicts += 1;
            self.members.get_mut(slot).counters.conflicts += 1;
            self.count_conflict(slot, lines, &commit.writes);
            return Outcome::Refused(CommitRejection::Conflict(lines));
        }
        if commit.is_read_only() {
            return Outcome::Committed(self.last_commit);
        }
        let is_visible = self.is_visible_to_successors(slot, &commit);
        let writes = commit.sent_writes().clone();
        let Commit {
            acknowledged,
            dirty,
            ..
        } = commit;
        let bytes = Record::commit_bytes(&writes) as u64;
        if bytes > self.log_space {
            self.counters.log_full += 1;
            return Outcome::Refused(CommitRejection::LogFull);
        }
        self.log_space -= bytes;
        let number = self.last_commit.next();
        self.last_commit = number;
        if self.settings.reveals_on_append() || mutant::triggers(Mutant::AckBeforeFsync) {
            self.logged = number;
        }
        self.apply(slot, number, &writes);
        self.record_ownership(slot, number, &dirty);
        if is_visible {
            self.record_own_commit(slot, number);
        }
        self.append(match dirty.is_empty() {
            true => Body::Commit {
                id,
                acknowledged,
                writes,
            },
            false => Body::RetainedCommit { id, acknowledged },
        });
        Outcome::Committed(number)
    }

    fn apply(&mut self, writer: Slot, number: CommitNumber, writes: &WriteSet) {
        self.undo.clear();
        self.pages.apply(number, writes, &mut self.undo);
        self.queue_deltas(writer, number, writes);
        self.versions.push(number, writes, &self.undo);
        self.counters.commits += 1;
        let state = self.members.get_mut(writer);
        state.counters.commits += 1;
        self.conflict_counts
            .record_commit(number, state.member.station);
    }

    /// Queues a delta for every other member that holds a page in `writes`.
    fn queue_deltas(&mut self, writer: Slot, number: CommitNumber, writes: &WriteSet) {
        // A single-page write set needs no filtering per holder.
        let is_one_page = writes.sections().nth(1).is_none();
        for section in writes.sections() {
            let holders = self.pages.holders(section.page()).iter();
            for &holder in holders.filter(|holder| **holder != writer) {
                let state = self.members.get_mut(holder);
                if std::mem::replace(&mut *state.last_queued, number) == number {
                    continue;
                }
                let writes = if is_one_page {
                    writes.clone()
                } else {
                    writes.filter_pages(|page| state.held.contains(&page))
                };
                let delta = Delta::new(number, writes);
                state
                    .stream
                    .push_delta(delta, self.settings.backlog_bytes_max);
                let (priority, list) = match state.is_watching {
                    true => (SendPriority::Urgent, &mut self.urgent),
                    false => (SendPriority::Lazy, &mut self.lazy),
                };
                if state.priority < priority {
                    state.priority = priority;
                    list.push(holder);
                }
            }
        }
    }
}
