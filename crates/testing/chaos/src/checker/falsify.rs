//! Deliberate corruptions of a run's evidence, one for each property that is checked. They test the
//! checker, which must detect every one.

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{PageNumber, WriteSet, WriteSetBuilder};

use super::evidence::{Evidence, History};
use super::wal::extents;
use crate::history::{Access, Attempt, Entry, TransactionKind as Kind};

/// Corrupts the evidence. Returns `None` if it contains nothing to which the corruption applies.
type Falsification = fn(&mut Evidence) -> Option<()>;

/// Each corruption, with the oracle that must detect it.
pub(super) const FALSIFICATIONS: [(&str, Falsification); 16] = [
    ("numbering", lose_commit),
    ("numbering", repeat_commit),
    ("numbering", reject_logged_commit),
    ("numbering", remove_request),
    ("opacity", |it| change_first_access(it, Kind::ReadOnly)),
    ("bank", |it| change_first_access(it, Kind::Audit)),
    ("strict serializability", change_write),
    ("strict serializability", acknowledge_wrong_number),
    ("strict serializability", begin_after_later_commit),
    ("strict serializability", insert_conflicting_write),
    ("session", miss_own_commit),
    ("session", miss_latest_commit),
    ("tasks", skip_task),
    ("tasks", repeat_task),
    ("on_commit", repeat_callback),
    ("on_commit", call_back_after_rejection),
];

/// Iterates backward over each history's attempts that succeeded, each with the time and the commit
/// number of its reply.
fn answered(
    evidence: &mut Evidence,
) -> impl Iterator<Item = (&mut Attempt, &mut u64, &mut Option<u64>)> {
    let histories = evidence.histories.iter_mut();
    let attempts = histories.flat_map(|history| {
        let attempts = history
            .entries
            .chunk_by_mut(|a, b| a.attempt() == b.attempt());
        attempts.rev()
    });
    attempts.filter_map(|entries| match entries {
        [Entry::Attempt(attempt), .., Entry::Done { at, number, .. }] => {
            Some((attempt, at, number))
        }
        _ => None,
    })
}

/// Returns a late attempt of `kind` that succeeded.
fn last_of(evidence: &mut Evidence, kind: Kind) -> Option<&mut Attempt> {
    answered(evidence).map(|it| it.0).find(|it| it.kind == kind)
}

/// Returns the positions in the WAL of the last commit, and of an acknowledged commit before it.
fn last_commits(evidence: &Evidence) -> Option<(usize, usize)> {
    let (acked, records) = (acked_commits(evidence), &evidence.records);
    let is_commit = |record: &Record| matches!(record.body, Body::Commit { .. });
    let is_acked = |record: &Record| is_commit(record) && acked.contains(&record.stamp.number.0);
    let last = records.iter().rposition(is_commit)?;
    Some((last, records[..last].iter().rposition(is_acked)?))
}

fn lose_commit(evidence: &mut Evidence) -> Option<()> {
    last_commits(evidence).map(|(_, acked)| drop(evidence.records.remove(acked)))
}

fn repeat_commit(evidence: &mut Evidence) -> Option<()> {
    let ((last, acked), records) = (last_commits(evidence)?, &mut evidence.records);
    records.insert(last + 1, records[acked].clone());
    records[last + 1].stamp.number = records[last].stamp.number.next();
    Some(())
}

/// Returns a history, and the position of an acknowledged blind write in it. Its reply follows.
fn blind_write(evidence: &mut Evidence) -> Option<(&mut Vec<Entry>, usize, Attempt)> {
    let history = evidence.histories.first_mut()?;
    let is_target =
        |it: &&Attempt| it.kind == Kind::BlindWrite && history.acked_commit(it).is_some();
    let attempt = history.attempts().find(is_target)?.clone();
    let at = (history.entries).partition_point(|it| it.attempt() < attempt.number);
    Some((&mut history.entries, at, attempt))
}

/// Replaces an acknowledgment with a retry that aborted.
fn reject_logged_commit(evidence: &mut Evidence) -> Option<()> {
    let (entries, at, mut retry) = blind_write(evidence)?;
    (retry.sequence, retry.completed, retry.accesses) = (u64::MAX, false, Vec::new());
    entries[at + 1] = Entry::Attempt(retry);
    Some(())
}

/// Leaves a commit in the WAL that no worker requested.
fn remove_request(evidence: &mut Evidence) -> Option<()> {
    blind_write(evidence).map(|(entries, at, _)| drop(entries.drain(at..at + 2)))
}

fn change_first_access(evidence: &mut Evidence, kind: Kind) -> Option<()> {
    change(last_of(evidence, kind)?.accesses.first_mut())
}

fn change_write(evidence: &mut Evidence) -> Option<()> {
    change(last_of(evidence, Kind::BlindWrite)?.accesses.last_mut())
}

fn change(access: Option<&mut Access>) -> Option<()> {
    access.map(|(Access::Read(_, value) | Access::Write(_, value))| *value ^= 1)
}

/// Acknowledges a commit with the preceding number. A higher number would also contradict the
/// station's next snapshot, which another oracle would report first.
fn acknowledge_wrong_number(evidence: &mut Evidence) -> Option<()> {
    let (.., number) = answered(evidence).find(|(attempt, _, number)| {
        attempt.kind.is_fully_recorded() && **number > Some(attempt.snapshot + 1)
    })?;
    number.as_mut().map(|number| *number -= 1)
}

fn begin_after_later_commit(evidence: &mut Evidence) -> Option<()> {
    let latest = acked_commits(evidence).pop_last()?;
    let earlier = answered(evidence).find(|it| it.2.is_some_and(|number| number < latest));
    earlier.map(|(attempt, acked_at, _)| (attempt.at, *acked_at) = (u64::MAX, u64::MAX))
}

fn miss_own_commit(evidence: &mut Evidence) -> Option<()> {
    last_of(evidence, Kind::ReadOnly).map(|attempt| attempt.snapshot = 1)
}

fn miss_latest_commit(evidence: &mut Evidence) -> Option<()> {
    let latest = acked_commits(evidence).pop_last()?;
    let stale = answered(evidence).find(|it| it.0.snapshot < latest);
    stale.map(|(attempt, ..)| attempt.latest_requested_at = Some(u64::MAX))
}

/// Returns the attempts that completed a task, in commit order.
fn tasks(evidence: &mut Evidence) -> Vec<&mut Attempt> {
    let tasks = answered(evidence).filter(|it| matches!(it.0.kind, Kind::Task(_)));
    let by_commit: BTreeMap<_, _> = tasks.map(|(task, _, number)| (*number, task)).collect();
    by_commit.into_values().collect()
}

fn skip_task(evidence: &mut Evidence) -> Option<()> {
    tasks(evidence).pop().map(|task| task.kind = Kind::Churn)
}

fn repeat_task(evidence: &mut Evidence) -> Option<()> {
    let mut tasks = tasks(evidence);
    let last = tasks.pop()?;
    tasks.first().map(|first| last.kind = first.kind)
}

/// Inserts a callback record for the first attempt that `select` finds.
fn add_callback(evidence: &mut Evidence, select: fn(&History) -> Option<u64>) -> Option<()> {
    let mut histories = evidence.histories.iter_mut();
    let (attempt, history) = histories.find_map(|it| Some((select(it)?, it)))?;
    let at = history
        .entries
        .partition_point(|it| it.attempt() <= attempt);
    history.entries.insert(at, Entry::Effect { attempt });
    Some(())
}

fn repeat_callback(evidence: &mut Evidence) -> Option<()> {
    add_callback(evidence, |history| {
        let mut entries = history.entries.iter();
        Some(
            entries
                .find(|it| matches!(it, Entry::Effect { .. }))?
                .attempt(),
        )
    })
}

fn call_back_after_rejection(evidence: &mut Evidence) -> Option<()> {
    add_callback(evidence, |history| {
        let mut attempts = history.attempts_with_retries();
        Some(attempts.find(|(_, is_retried)| *is_retried)?.0.number)
    })
}

/// Adds a conflicting write to a commit that lies between another transaction's snapshot and its
/// commit. The write stores the existing value, so that no read changes.
fn insert_conflicting_write(evidence: &mut Evidence) -> Option<()> {
    let acked = acked_commits(evidence);
    let (between, at, value) = answered(evidence).find_map(|(attempt, _, number)| {
        let between = *acked.range(attempt.snapshot + 1..(*number)?).next()?;
        match *attempt.accesses.first()? {
            Access::Read(at, value) => Some((between, at, value)),
            Access::Write(..) => None,
        }
    })?;
    let mut records = evidence.records.iter_mut();
    records.find_map(|record| match &mut record.body {
        Body::Commit { writes, .. } if record.stamp.number.0 == between => {
            *writes = with_word(writes, at, value);
            Some(())
        }
        _ => None,
    })
}

/// Returns the numbers of all acknowledged commits.
fn acked_commits(evidence: &Evidence) -> BTreeSet<u64> {
    evidence.acks().map(|(_, number)| number).collect()
}

/// Returns `writes` with an additional write of `value` at offset `at`.
fn with_word(writes: &WriteSet, at: u64, value: u64) -> WriteSet {
    let mut bytes: BTreeMap<u64, u8> = (at..).zip(value.to_le_bytes()).collect();
    for (start, extent) in extents(writes) {
        bytes.extend((start..).zip(extent.iter().copied()));
    }
    let mut builder = WriteSetBuilder::new();
    for (at, byte) in bytes {
        let page = PageNumber::containing(at);
        builder.push(page, (at - page.offset()) as usize, &[byte]);
    }
    builder.finish()
}
