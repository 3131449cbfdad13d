//! Deliberate corruptions of a run's evidence, one for each property that is checked. They test the
//! checker, which must detect every one.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{PageNumber, WriteSet, WriteSetBuilder};

use super::evidence::{Evidence, History};
use super::wal::extents;
use crate::history::{Access, Attempt, Entry, TransactionKind};

/// A deliberate corruption of the evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Falsification {
    /// An acknowledged commit is missing from the WAL.
    LostCommit,
    /// A commit appears twice in the WAL, with different numbers.
    RepeatedCommit,
    /// A read returns a value that was never written.
    WrongRead,
    /// An audit sees a wrong total.
    WrongSum,
    /// A written value differs from the WAL.
    WrongWrite,
    /// A commit is acknowledged with the number of the preceding commit.
    WrongNumber,
    /// A commit in the WAL is reported as rejected.
    Refused,
    /// A commit starts after a commit with a higher number was acknowledged.
    OutOfOrder,
    /// A transaction commits although its read set was overwritten after its snapshot.
    StaleRead,
    /// An attempt's snapshot precedes its station's own commit.
    ForgottenOwn,
    /// A read that requested the latest snapshot gets an older one.
    StaleLatest,
    /// A spawned task never runs.
    NotRun,
    /// A task completes twice.
    RanTwice,
    /// An `on_commit` callback runs twice.
    RepeatedEffect,
    /// An `on_commit` callback runs for a rejected attempt.
    EarlyEffect,
    /// The WAL contains a commit that no worker requested.
    Phantom,
}

impl Falsification {
    /// Returns the name of the oracle that must detect this corruption.
    pub(super) fn oracle(self) -> &'static str {
        match self {
            Self::LostCommit | Self::RepeatedCommit | Self::Refused | Self::Phantom => "numbering",
            Self::WrongRead => "opacity",
            Self::WrongSum => "bank",
            Self::WrongWrite | Self::WrongNumber | Self::OutOfOrder | Self::StaleRead => {
                "strict serializability"
            }
            Self::ForgottenOwn | Self::StaleLatest => "session",
            Self::NotRun | Self::RanTwice => "tasks",
            Self::RepeatedEffect | Self::EarlyEffect => "on_commit",
        }
    }

    /// Corrupts `evidence`. Returns `false` if it contains nothing to which this corruption
    /// applies.
    pub(crate) fn apply(self, evidence: &mut Evidence) -> bool {
        match self {
            Self::LostCommit | Self::RepeatedCommit => self.falsify_wal(evidence),
            Self::StaleRead => insert_conflicting_write(evidence),
            Self::RepeatedEffect | Self::EarlyEffect => {
                evidence.histories.iter_mut().any(|it| self.add_effect(it))
            }
            Self::Phantom => evidence.histories.iter_mut().any(remove_blind_write),
            Self::NotRun | Self::RanTwice => self.falsify_tasks(evidence),
            _ => self.falsify_attempts(evidence),
        }
    }

    fn falsify_wal(self, evidence: &mut Evidence) -> bool {
        let acked = acked_commits(evidence);
        let records = &mut evidence.records;
        let commit = |record: &Record| matches!(record.body, Body::Commit { .. });
        let Some(last) = records.iter().rposition(commit) else {
            return false;
        };
        let known = |record: &Record| commit(record) && acked.contains(&record.stamp.number.0);
        let Some(before) = records[..last].iter().rposition(known) else {
            return false;
        };
        if self == Self::LostCommit {
            records.remove(before);
        } else {
            let mut duplicate = records[before].clone();
            duplicate.stamp.number = records[last].stamp.number.next();
            records.insert(last + 1, duplicate);
        }
        true
    }

    /// Inserts a callback record after an existing one, or after a rejected attempt.
    fn add_effect(self, history: &mut History) -> bool {
        let entries = &mut history.entries;
        let is_target = |entry: &Entry| match self {
            Self::EarlyEffect => is_rejected(entry, entries),
            _ => matches!(entry, Entry::Effect { .. }),
        };
        let Some(index) = entries.iter().position(is_target) else {
            return false;
        };
        let attempt = entries[index].attempt();
        entries.insert(index + 1, Entry::Effect { attempt });
        true
    }

    fn falsify_tasks(self, evidence: &mut Evidence) -> bool {
        let mut first = None;
        for history in &mut evidence.histories {
            for index in 0..history.entries.len() {
                let Entry::Attempt(attempt) = &history.entries[index] else {
                    continue;
                };
                let acked = history.acked_commit(attempt);
                let (TransactionKind::Task(task), Some(_)) = (attempt.kind, acked) else {
                    continue;
                };
                let kind = match (self, first) {
                    (Self::NotRun, _) => TransactionKind::Churn,
                    (_, Some(first)) => TransactionKind::Task(first),
                    (_, None) => {
                        first = Some(task);
                        continue;
                    }
                };
                history.entries[index] = Entry::Attempt(Attempt {
                    kind,
                    ..attempt.clone()
                });
                return true;
            }
        }
        false
    }

    fn falsify_attempts(self, evidence: &mut Evidence) -> bool {
        let latest = acked_commits(evidence).last().copied().unwrap_or_default();
        for history in &mut evidence.histories {
            let entries = &mut history.entries;
            for index in (1..entries.len()).rev() {
                let (before, rest) = entries.split_at_mut(index);
                let (Some(Entry::Attempt(attempt)), Some(Entry::Done { at, number, .. })) =
                    (before.last_mut(), rest.first_mut())
                else {
                    continue;
                };
                if self.falsify_attempt(attempt, at, number, latest) {
                    if self == Self::Refused {
                        // Replace the acknowledgment with a retry that aborted.
                        rest[0] = Entry::Attempt(Attempt {
                            sequence: u64::MAX,
                            completed: false,
                            accesses: Vec::new(),
                            ..attempt.clone()
                        });
                    }
                    return true;
                }
            }
        }
        false
    }

    /// Corrupts one attempt or its acknowledgment. Returns `false` if the attempt is unsuitable.
    fn falsify_attempt(
        self,
        attempt: &mut Attempt,
        acked_at: &mut u64,
        number: &mut Option<u64>,
        latest: u64,
    ) -> bool {
        let kind = attempt.kind;
        let first_read = attempt.accesses.iter_mut().find_map(|access| match access {
            Access::Read(_, value) => Some(value),
            Access::Write(..) => None,
        });
        match (self, number) {
            (Self::WrongRead, _) if kind == TransactionKind::ReadOnly => {
                first_read.map(|value| *value ^= 1 << 40).is_some()
            }
            (Self::WrongSum, _) if kind == TransactionKind::Audit => {
                first_read.map(|value| *value += 1).is_some()
            }
            (Self::WrongWrite, Some(_)) if kind == TransactionKind::BlindWrite => {
                let Some(Access::Write(_, value)) = attempt.accesses.last_mut() else {
                    return false;
                };
                *value ^= 1;
                true
            }
            // Falsify the acknowledgment with the preceding commit number. A higher number would
            // also contradict the station's next snapshot, which another oracle would report first.
            (Self::WrongNumber, Some(number))
                if kind.is_fully_recorded() && *number > attempt.snapshot + 1 =>
            {
                *number -= 1;
                true
            }
            (Self::Refused, Some(_)) => kind.is_fully_recorded(),
            (Self::OutOfOrder, Some(number)) if *number < latest => {
                attempt.at = u64::MAX;
                *acked_at = u64::MAX;
                true
            }
            (Self::ForgottenOwn, _) if kind == TransactionKind::ReadOnly && attempt.number > 50 => {
                attempt.snapshot = 1;
                true
            }
            (Self::StaleLatest, _) if kind == TransactionKind::Audit => {
                attempt.latest_requested_at = Some(u64::MAX);
                attempt.snapshot < latest
            }
            _ => false,
        }
    }
}

/// Returns whether `entry` is an attempt whose transaction was retried.
fn is_rejected(entry: &Entry, entries: &[Entry]) -> bool {
    let Entry::Attempt(attempt) = entry else {
        return false;
    };
    entries.iter().any(|other| {
        matches!(other, Entry::Attempt(next)
            if next.transaction == attempt.transaction && next.number == attempt.number + 1)
    })
}

/// Removes the first acknowledged blind write from `history`. Returns `false` if there is none.
fn remove_blind_write(history: &mut History) -> bool {
    let is_target = |attempt: &&Attempt| {
        attempt.kind == TransactionKind::BlindWrite && history.acked_commit(attempt).is_some()
    };
    let removed = history.attempts().find(is_target).map(|it| it.number);
    history.entries.retain(|it| Some(it.attempt()) != removed);
    removed.is_some()
}

/// Adds a conflicting write to a commit that lies between another transaction's snapshot and its
/// commit. The write stores the existing value, so that no read changes.
fn insert_conflicting_write(evidence: &mut Evidence) -> bool {
    let acked = acked_commits(evidence);
    let mut reads = evidence.histories.iter().flat_map(|history| {
        history.attempts().filter_map(|attempt| {
            let read = attempt.accesses.iter().find_map(|access| match access {
                Access::Read(at, value) => Some((*at, *value)),
                Access::Write(..) => None,
            });
            let mut between = acked.range(attempt.snapshot + 1..history.acked_commit(attempt)?);
            Some((*between.next()?, read?))
        })
    });
    let Some((between, (at, value))) = reads.next() else {
        return false;
    };
    for record in &mut evidence.records {
        if let Body::Commit { writes, .. } = &mut record.body
            && record.stamp.number.0 == between
        {
            *writes = with_word(writes, at, value);
            return true;
        }
    }
    false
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
