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

mod conflict_counts;
mod outcomes;
mod pipeline;
mod priority_token;

use plurix_wire::message::{
    COMMIT_BYTES_MAX, Commit, CommitRejection, Member, PageCacheLines, StationStatus, StreamItem,
    Violation,
};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, CommitNumber};

use super::context::Context;
use super::pages::{PageTable, Waiter};
use super::slots::{Slot, Slots};
use super::update_streams::UpdateStreams;
use crate::state_hash::Unhashed;
use conflict_counts::ConflictCounts;
use outcomes::{Admission, Outcome};
pub(super) use outcomes::{Outcomes, SavedOutcomes};
pub(super) use pipeline::OwnCommits;
pub(super) use priority_token::{PriorityToken, commit_size};

/// Decides the commit requests of all members.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Sequencer {
    writers: Slots<Writer>,
    pub(super) token: PriorityToken,
    /// In invalidate mode, the commit that has just been decided, if it carried data.
    pub(super) written_through: Option<CommitNumber>,
    /// Reusable buffer for the before-image of the commit being applied.
    undo: Unhashed<Vec<u8>>,
    pub(super) conflict_counts: Unhashed<ConflictCounts>,
}

/// The recent commit requests of one member.
#[derive(Debug, Clone, Hash)]
struct Writer {
    member: Member,
    outcomes: Outcomes,
    own_commits: OwnCommits,
    commits: Unhashed<u64>,
    conflicts: Unhashed<u64>,
}

impl Sequencer {
    pub(super) fn add_member(&mut self, slot: Slot, member: Member, outcomes: Outcomes) {
        let writer = Writer {
            member,
            outcomes,
            own_commits: OwnCommits::default(),
            commits: Unhashed::default(),
            conflicts: Unhashed::default(),
        };
        self.writers.insert(slot, writer);
    }

    pub(super) fn remove_member(&mut self, slot: Slot) {
        self.writers.remove(slot);
    }

    pub(super) fn outcomes(&self, slot: Slot) -> &Outcomes {
        &self.writers[slot].outcomes
    }

    pub(super) fn outcomes_mut(&mut self, slot: Slot) -> &mut Outcomes {
        &mut self.writers[slot].outcomes
    }

    /// Handles a member's commit request. A new request is deferred while another member holds the
    /// priority token, or if `is_paused` is set.
    pub(super) fn commit(
        &mut self,
        slot: Slot,
        commit: Commit,
        is_paused: bool,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> Result<(), Violation> {
        streams.check_reply_backlog(slot, cx)?;
        check_well_formed(&commit, cx)?;
        let outcomes = &self.writers[slot].outcomes;
        // Never defer a retransmission of a decided commit. In invalidate mode, other stations may
        // be waiting for its data, which the sender writes back only after it gets the reply.
        if !outcomes.is_decided(commit.sequence) && self.token.must_defer(slot, is_paused) {
            return self.token.defer(slot, commit, outcomes, &cx.settings);
        }
        self.decide(slot, commit, streams, cx)
    }

    /// Commits or rejects a request that does not have to wait for the priority token, and queues
    /// the reply.
    pub(super) fn decide(
        &mut self,
        slot: Slot,
        commit: Commit,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> Result<(), Violation> {
        let outcomes = &mut self.writers[slot].outcomes;
        let sequence = commit.sequence;
        let outcome = match outcomes.admit(&commit, cx.settings.outcomes_max)? {
            Admission::Duplicate(Outcome::Committed(_))
                if mutant::triggers(Mutant::WrongNumber) =>
            {
                Outcome::Committed(cx.log.last_commit())
            }
            Admission::Duplicate(outcome) => outcome,
            // The read-only transaction was serialized at or before the latest commit.
            Admission::DuplicateReadOnly => Outcome::Committed(cx.log.last_commit()),
            Admission::New => {
                let outcome = self.execute(slot, commit, streams, cx);
                self.writers[slot].outcomes.record(sequence, outcome);
                outcome
            }
        };
        let item = match outcome {
            Outcome::Committed(number) => StreamItem::Committed { sequence, number },
            Outcome::Rejected(_) if mutant::triggers(Mutant::AcceptRejected) => {
                let number = cx.log.last_commit();
                StreamItem::Committed { sequence, number }
            }
            Outcome::Rejected(reason) => StreamItem::Rejected { sequence, reason },
        };
        streams.reply(slot, item, cx);
        Ok(())
    }

    /// Validates a transaction and, if it passes, assigns its commit number, applies it and logs
    /// it.
    fn execute(
        &mut self,
        slot: Slot,
        commit: Commit,
        streams: &mut UpdateStreams,
        cx: &mut Context,
    ) -> Outcome {
        let writer = &mut self.writers[slot];
        let (own, station) = (&mut writer.own_commits, writer.member.station);
        if !own.check_predecessor(&commit, &writer.outcomes) {
            return Outcome::Rejected(CommitRejection::PredecessorRejected);
        }
        if let Some(lines) = cx.pages.conflict(&commit.reads, commit.snapshot, own) {
            cx.counters.conflicts += 1;
            *writer.conflicts += 1;
            self.conflict_counts
                .record_conflict(station, lines, &commit.writes, cx);
            return Outcome::Rejected(CommitRejection::Conflict(lines));
        }
        if commit.is_read_only() {
            return Outcome::Committed(cx.log.last_commit());
        }
        let is_visible = own.is_visible_to_successors(&commit, &cx.pages);
        let writes = commit.sent_writes().clone();
        if !cx.log.reserve(Record::commit_bytes(&writes) as u64) {
            cx.counters.log_full += 1;
            return Outcome::Rejected(CommitRejection::LogFull);
        }
        let reveals = cx.settings.reveals_on_append() || mutant::triggers(Mutant::AckBeforeFsync);
        let number = cx.log.next_commit(reveals);

        self.undo.clear();
        cx.pages.apply(number, &writes, &mut self.undo);
        streams.queue_deltas(slot, &writes, cx);
        cx.versions.push(number, &writes, &self.undo);
        for changed in &commit.dirty {
            cx.pages.set_owner(slot, number, *changed);
        }
        streams.invalidate(slot, &commit.dirty, cx);
        if is_visible {
            own.push(number, cx.settings.outcomes_max);
        }
        cx.counters.commits += 1;
        *writer.commits += 1;
        self.conflict_counts.record_commit(number, station);

        let id = CommitId::new(writer.member.incarnation, commit.sequence);
        let acknowledged = commit.acknowledged;
        if cx.is_invalidate_mode() {
            self.written_through = (!writes.is_empty()).then_some(number);
            cx.append(Body::RetainedCommit { id, acknowledged });
        } else {
            cx.append(Body::commit(id, acknowledged, writes));
        }
        Outcome::Committed(number)
    }

    /// Adds a member's numbers of commits and conflicts to its `status`.
    pub(super) fn fill_status(&self, slot: Slot, status: &mut StationStatus) {
        let writer = &self.writers[slot];
        (status.commits, status.conflicts) = (*writer.commits, *writer.conflicts);
    }
}

/// Requests the `dirty` pages of a member's commit that are on disk or at another owner. Returns
/// their number.
pub(super) fn load_dirty_pages(
    writer: Slot,
    dirty: impl Iterator<Item = PageCacheLines>,
    waiter: Waiter,
    pages: &mut PageTable,
) -> usize {
    let is_needed = |page: &_| !pages.is_exclusive_to(*page, writer);
    let needed: Vec<_> = dirty.map(|it| it.page).filter(is_needed).collect();
    pages.load(needed, waiter)
}

fn check_well_formed(commit: &Commit, cx: &Context) -> Result<(), Violation> {
    if commit.snapshot > cx.log.logged() {
        return Err(Violation::SnapshotFromTheFuture);
    }
    if commit.sent_writes().as_bytes().len() > COMMIT_BYTES_MAX {
        return Err(Violation::CommitTooLarge);
    }
    let is_valid_list = |lines: &[PageCacheLines]| {
        lines.is_sorted_by(|a, b| a.page < b.page) && lines.iter().all(|it| it.cache_lines.0 != 0)
    };
    let has_valid_lists = is_valid_list(&commit.reads) && is_valid_list(&commit.dirty);
    let is_noop = commit.is_read_only() && commit.follows.is_none();
    let follows_later_request = commit.follows >= Some(commit.sequence);
    let is_wrong_mode = !commit.dirty.is_empty() && !cx.is_invalidate_mode();
    let dirty = &commit.dirty;
    let is_dirty = |page| dirty.binary_search_by_key(&page, |it| it.page).is_ok();
    let overlaps = commit.sent_writes().pages().any(is_dirty);
    if !has_valid_lists || overlaps || is_noop || follows_later_request || is_wrong_mode {
        return Err(Violation::MalformedList);
    }
    let last_read = commit.reads.last().copied();
    let mut accessed = commit.written_cache_lines().chain(last_read);
    if !accessed.all(|lines| cx.pages.contains(lines.page)) {
        return Err(Violation::PageBeyondHeap);
    }
    Ok(())
}
