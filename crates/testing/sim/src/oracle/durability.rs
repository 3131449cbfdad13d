//! Durability: a commit that was visible to any station survives the failures that the durability
//! mode covers. If it is lost, a new generation starts.
//!
//! | Mode | Process killed | Power failure |
//! |---|---|---|
//! | `memory` | all appended records survive | a new generation starts at the last surviving record |
//! | `durable` | all appended records survive | all synced records survive, in the same generation |
//!
//! In both modes, a commit that was reported as durable is on disk and survives a power failure.
//!
//! Source: docs/guide/concepts/failures.md, and ARCHITECTURE.md, invariant 4.

use std::collections::BTreeMap;

use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CheckpointId, CommitNumber, Generation, policy};

use super::{Model, Result, require};

const ORACLE: &str = "durability";

/// How the previous leader process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Termination {
    /// A graceful shutdown. All records are on disk.
    Graceful,
    /// The process was killed. Only a record that was being written may be missing.
    Killed { writing: bool },
    /// A power failure. Unsynced records may be missing.
    PowerFailure,
}

impl Termination {
    /// Returns how many of `written` records must survive, or `None` if only synced records must.
    fn survivors(self, written: u64) -> Option<u64> {
        match self {
            Self::Graceful => Some(written),
            Self::Killed { writing } => Some(written.saturating_sub(writing.into())),
            Self::PowerFailure => None,
        }
    }
}

/// Tracks which log records must survive a failure.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    synced: CommitNumber,
    /// The records that the leader appended and that no failure has discarded.
    appended: Vec<Record>,
    /// The records of each timeline that a rollback abandoned.
    abandoned_timelines: Vec<Vec<Record>>,
    /// The timeline and record count at the start of each checkpoint. The timeline is an index into
    /// `abandoned_timelines`; the index past the end is the current timeline.
    checkpoint_positions: BTreeMap<CheckpointId, (usize, usize)>,
}

impl Durability {
    /// Records that the log is on disk through this commit.
    pub(crate) fn on_sync(&mut self, through: CommitNumber) {
        self.synced = self.synced.max(through);
    }

    /// Checks that commit `number`, which is being reported to a station as durable, is on disk.
    pub(crate) fn check_reported_durable(&self, number: CommitNumber) -> Result<()> {
        require!(
            number <= self.synced,
            "{number} was reported to be durable, but the log is only synced through {}",
            self.synced
        );
        Ok(())
    }

    /// Records an append by the leader.
    pub(crate) fn on_append(&mut self, record: &Record) {
        if is_leader_record(record) {
            self.appended.push(record.clone());
        }
    }

    /// Records the log position at which a checkpoint begins.
    pub(crate) fn on_checkpoint_begin(&mut self, id: CheckpointId) {
        let position = (self.abandoned_timelines.len(), self.appended.len());
        self.checkpoint_positions.insert(id, position);
    }

    /// Returns the records that checkpoint `id` covers.
    pub(crate) fn records_in_checkpoint(&self, id: CheckpointId) -> Vec<Record> {
        let position = self.checkpoint_positions.get(&id);
        let (timeline, end) = position.copied().unwrap_or_default();
        let abandoned = self.abandoned_timelines.get(timeline);
        let records = abandoned.unwrap_or(&self.appended);
        records[..end.min(records.len())].to_vec()
    }

    /// Records that checkpoint `later` was restored from `earlier`, and so covers the same records.
    pub(crate) fn on_checkpoint_restored(&mut self, earlier: CheckpointId, later: CheckpointId) {
        if let Some(position) = self.checkpoint_positions.get(&earlier) {
            self.checkpoint_positions.insert(later, *position);
        }
    }

    /// Records a rollback to checkpoint `id`, whose last commit is `position`.
    pub(crate) fn on_rollback(&mut self, id: CheckpointId, position: CommitNumber) {
        let records = self.records_in_checkpoint(id);
        let abandoned = std::mem::replace(&mut self.appended, records);
        self.abandoned_timelines.push(abandoned);
        self.synced = position;
    }

    /// Checks that the leader has logged the commits up to `through`, as `mode` requires, before a
    /// message makes them visible.
    pub(crate) fn check_visible(
        &self,
        model: &Model,
        mode: policy::Durability,
        through: CommitNumber,
    ) -> Result<()> {
        let logged = match mode {
            policy::Durability::Memory => model.newest().number,
            policy::Durability::Durable => self.synced,
        };
        require!(
            through <= logged,
            "{through} was revealed to a station, but the log only held {logged}"
        );
        Ok(())
    }

    /// Checks the records that a restarted leader recovered. Returns the last commit among them.
    pub(crate) fn check_recovery(
        &mut self,
        model: &Model,
        mode: policy::Durability,
        termination: Termination,
        records: &[Record],
        generation: Option<Generation>,
    ) -> Result<CommitNumber> {
        let latest = model.newest();
        let number = records.last().map_or(CommitNumber(0), |r| r.stamp.number);
        let survivors = termination.survivors(latest.number.0);
        let min_required = survivors.map_or(self.synced, CommitNumber);
        require!(
            (min_required..=latest.number).contains(&number),
            "the log ends at {number} after {termination:?}; it must hold {min_required} \
             and was written up to {latest}"
        );
        // A clean-shutdown record at the end of the log proves that nothing is missing.
        let is_clean = records.last().map(|it| &it.body) == Some(&Body::CleanShutdown);
        let complete = number == latest.number && is_clean;
        let needs_new_generation = termination == Termination::PowerFailure
            && mode == policy::Durability::Memory
            && !complete;
        require!(
            generation.is_some() || !needs_new_generation,
            "no new generation after {termination:?} in memory mode"
        );
        self.synced = self.synced.min(number);
        self.check_records(termination, records)?;
        Ok(number)
    }

    /// Checks that the recovered records are a long enough prefix of the appended records.
    fn check_records(&mut self, termination: Termination, records: &[Record]) -> Result<()> {
        let mut found = 0;
        for record in records.iter().filter(|record| is_leader_record(record)) {
            let appended = self.appended.get(found);
            require!(
                appended == Some(record),
                "the log has {record:?} where {appended:?} was appended"
            );
            found += 1;
        }
        let survivors = termination.survivors(self.appended.len() as u64);
        require!(
            found as u64 >= survivors.unwrap_or(0),
            "the log has {found} records after {termination:?}, but {} were appended",
            self.appended.len()
        );
        self.appended.truncate(found);
        Ok(())
    }
}

/// Returns whether the leader appends this kind of record. The store writes the others itself.
fn is_leader_record(record: &Record) -> bool {
    let body = &record.body;
    !matches!(body, Body::Term | Body::Generation | Body::CleanShutdown)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, commit, model, record, write};
    use super::*;
    use plurix_wire::Incarnation;
    use plurix_wire::policy::Durability::{Durable, Memory};

    /// Returns a log with the commits 1 to `last`.
    fn log(last: u64) -> Vec<Record> {
        let commits = (1..=last).map(|n| commit(at(0, n), n, write(0, n as u8)));
        commits.collect()
    }

    fn recovered(
        mode: policy::Durability,
        end: Termination,
        records: &[Record],
        generation: Option<u32>,
    ) -> Result<CommitNumber> {
        let mut oracle = Durability::default();
        oracle.on_sync(CommitNumber(2));
        log(3).iter().for_each(|record| oracle.on_append(record));
        let model = model(&[(0, 1), (0, 2), (0, 3)]);
        oracle.check_recovery(&model, mode, end, records, generation.map(Generation))
    }

    #[test]
    fn detects_commit_visible_before_it_is_logged() {
        let mut durability = Durability::default();
        durability.on_sync(CommitNumber(2));
        let model = model(&[(0, 1), (0, 2), (0, 3)]);
        let reveal = |mode, number| durability.check_visible(&model, mode, CommitNumber(number));
        assert_eq!(reveal(Memory, 3), Ok(()));
        assert_violation(reveal(Memory, 4), "was revealed");
        assert_eq!(reveal(Durable, 2), Ok(()));
        assert_violation(reveal(Durable, 3), "was revealed");
    }

    #[test]
    fn detects_commit_reported_durable_before_sync() {
        let mut durability = Durability::default();
        durability.on_sync(CommitNumber(2));
        // An earlier sync that completes later does not lower the synced position.
        durability.on_sync(CommitNumber(1));
        let report = |number| durability.check_reported_durable(CommitNumber(number));
        assert_eq!(report(2), Ok(()));
        assert_violation(report(3), "to be durable");
    }

    #[test]
    fn detects_commit_missing_after_kill() {
        let killed =
            |writing, last| recovered(Memory, Termination::Killed { writing }, &log(last), None);
        assert_eq!(killed(false, 3), Ok(CommitNumber(3)));
        assert_violation(killed(false, 2), "it must hold");
        assert_eq!(killed(true, 2), Ok(CommitNumber(2)));
        assert_violation(killed(true, 1), "it must hold");
        assert_violation(killed(false, 4), "it must hold");
    }

    #[test]
    fn detects_synced_commit_missing_after_power_failure() {
        let power_failure = |last| recovered(Durable, Termination::PowerFailure, &log(last), None);
        assert_eq!(power_failure(2), Ok(CommitNumber(2)));
        assert_violation(power_failure(1), "it must hold");
    }

    #[test]
    fn detects_data_loss_without_new_generation() {
        let power_failure = |records: &[Record], generation| {
            recovered(Memory, Termination::PowerFailure, records, generation)
        };
        assert_eq!(power_failure(&log(2), Some(1)), Ok(CommitNumber(2)));
        assert_violation(power_failure(&log(2), None), "no new generation");
        // A clean-shutdown record proves that nothing is missing.
        let mut complete = log(3);
        complete.push(record(at(0, 3), Body::CleanShutdown));
        assert_eq!(power_failure(&complete, None), Ok(CommitNumber(3)));
    }

    #[test]
    fn detects_altered_commit_record() {
        let mut other = log(3);
        other[1] = commit(at(0, 2), 2, write(0, 9));
        let verdict = recovered(Memory, Termination::Graceful, &other, None);
        assert_violation(verdict, "was appended");
    }

    #[test]
    fn detects_missing_or_altered_membership_record() {
        let left = |name| record(at(0, 0), Body::Left(Incarnation(name)));
        let recovered = |termination, records: &[Record]| {
            let mut durability = Durability::default();
            durability.on_append(&left(1));
            durability.on_append(&left(2));
            durability.check_recovery(&model(&[]), Memory, termination, records, None)
        };
        let killed = Termination::Killed { writing: false };
        let killed_writing = Termination::Killed { writing: true };
        assert!(recovered(killed, &[left(1), left(2)]).is_ok());
        assert_violation(recovered(killed, &[left(1)]), "were appended");
        assert!(recovered(killed_writing, &[left(1)]).is_ok());
        assert_violation(recovered(killed_writing, &[left(2)]), "was appended");
        assert_violation(recovered(killed_writing, &[]), "were appended");
    }
}
