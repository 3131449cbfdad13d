//! The consistency checker. It compares the workers' histories with the page server's WAL, using
//! the simulator's oracles, which work with real time as well as virtual time.
//!
//! ```text
//!   histories of all incarnations ──► attempts and their outcomes ─┐
//!                                                                  ├─► oracles, in commit order
//!   copy of the heap directory ──► WAL records ────────────────────┘
//! ```
//!
//! The outcome of an attempt that received no reply is never assumed. It is looked up in the WAL by
//! its commit ID.

pub(crate) mod evidence;
mod exactly_once;
#[cfg(test)]
mod falsify;
mod list_append;
#[cfg(test)]
mod tests;
mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context;
use plurix_sim::oracle::numbering::Numbering;
use plurix_sim::oracle::session::SessionTracker;
use plurix_sim::oracle::{self, CommitPoint, Model, Violation, opacity, serializability};
use plurix_sim::{fail, require};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageBytes, PageNumber,
};

use crate::history::{Access, Attempt, HistoryReader, TransactionKind};
use crate::tables::{ACCOUNTS, INITIAL_BALANCE};
use evidence::{Evidence, History, InitialState, Outcome};
use exactly_once::ExactlyOnce;
use wal::WalChecker;

/// Checks a run incrementally, one round at a time.
#[derive(Debug, Default)]
pub(crate) struct Checker {
    readers: BTreeMap<PathBuf, HistoryReader>,
    model: Model,
    numbering: Numbering,
    wal: WalChecker,
    /// Session state of each worker process, keyed by history file. A process has one `Station`.
    sessions: BTreeMap<PathBuf, SessionTracker>,
    exactly_once: ExactlyOnce,
    /// All list-append transactions since the start of the run.
    appends: Vec<list_append::Transaction>,
    /// Acknowledgment times, each with the highest commit number acknowledged up to then.
    acks: Vec<(u64, u64)>,
    /// Number of checked attempts of each kind and with each outcome.
    pub(crate) counts: BTreeMap<String, u64>,
}

impl Checker {
    /// Creates a checker for a run that starts from `initial`.
    pub(crate) fn new(initial: InitialState) -> Self {
        let mut checker = Self::default();
        checker.wal.initial = initial;
        checker
    }

    /// Reads the new entries of the history files in `directory`, and the whole WAL in `heap`,
    /// which must be a copy of the heap directory.
    pub(crate) fn collect_evidence(
        &mut self,
        directory: &Path,
        heap: &Path,
    ) -> anyhow::Result<Evidence> {
        for entry in std::fs::read_dir(directory).context("cannot list the histories")? {
            self.readers.entry(entry?.path()).or_default();
        }
        let mut histories = Vec::new();
        for (path, reader) in &mut self.readers {
            let (path, entries) = (path.clone(), reader.read_new(path)?);
            histories.push(History { path, entries });
        }
        let records = evidence::read_wal(heap)?;
        Ok(Evidence { histories, records })
    }

    /// Checks `evidence`. All workers must be idle, and no tasks may be pending.
    pub(crate) fn check(&mut self, evidence: &Evidence) -> Result<(), Violation> {
        let new_records = self.wal.check_prefix(&evidence.records)?;
        let ids = wal::commit_numbers(new_records);
        self.record_acks(evidence);
        let mut by_commit: BTreeMap<u64, Vec<(&Attempt, Outcome)>> = BTreeMap::new();
        let mut requested = BTreeSet::new();
        for history in &evidence.histories {
            self.check_session(history)?;
            exactly_once::check_effects(history, &ids)?;
            let appends = list_append::transactions(history, &self.wal.initial.lists);
            self.appends.extend(appends);
            for (attempt, outcome) in history.outcomes(&ids) {
                // An attempt whose transaction was retried must never commit.
                let is_rejected = outcome == Outcome::Failed && attempt.completed;
                if is_rejected && attempt.writes() && history.has_unique_id(attempt) {
                    let rejected = self.to_oracle_attempt(attempt);
                    self.numbering.on_commit_rejected(&self.model, &rejected)?;
                }
                self.count(attempt, outcome);
                let at = outcome.number().unwrap_or(attempt.snapshot);
                by_commit.entry(at).or_default().push((attempt, outcome));
                requested.insert(commit_id(attempt));
            }
        }
        // First check the attempts whose snapshot was replayed in an earlier round.
        let mut later = by_commit.split_off(&(self.model.newest().number.0 + 1));
        for (attempt, outcome) in by_commit.into_values().flatten() {
            self.check_attempt(attempt, outcome)?;
        }
        for record in new_records {
            self.wal
                .append(&self.model, &mut self.numbering, record, &requested)?;
            self.model.replay(record);
            let number = self.model.newest().number.0;
            for (attempt, outcome) in later.remove(&number).unwrap_or_default() {
                self.check_attempt(attempt, outcome)?;
            }
        }
        let end = self.model.newest();
        if let Some((seen, _)) = later.first_key_value() {
            fail!(in "durability", "a worker saw c{seen}; the WAL ends at {end}");
        }
        self.exactly_once.check_all_completed()?;
        list_append::check(&self.appends)
    }

    /// Returns every page that the WAL modifies, with its expected content.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (PageNumber, Box<PageBytes>)> {
        let model = &self.model;
        let pages = self.wal.pages.iter();
        pages.map(|page| (*page, model.page(*page, model.newest())))
    }

    /// Returns the numbers of all spawned tasks.
    pub(crate) fn spawned(&self) -> impl Iterator<Item = u64> {
        self.exactly_once.spawned.keys().copied()
    }

    /// Indexes acknowledgments by time. A commit that is requested after an acknowledgment must
    /// have a higher number.
    fn record_acks(&mut self, evidence: &Evidence) {
        self.acks.extend(evidence.acks());
        self.acks.sort_unstable();
        let mut highest = 0;
        for (_, number) in &mut self.acks {
            highest = highest.max(*number);
            *number = highest;
        }
    }

    /// Returns the latest commit that was acknowledged to any worker before `time`.
    fn latest_acked_before(&self, time: u64) -> CommitPoint {
        let after = self.acks.partition_point(|(at, _)| *at < time);
        let last = after.checked_sub(1);
        commit_point(last.map_or(0, |last| self.acks[last].1))
    }

    fn check_session(&mut self, history: &History) -> Result<(), Violation> {
        for attempt in history.attempts() {
            let incarnation = Incarnation(attempt.incarnation);
            let at = commit_point(attempt.snapshot);
            let requested_at = attempt.latest_requested_at;
            let strict = requested_at.map(|time| self.latest_acked_before(time));
            let session = self.sessions.entry(history.path.clone()).or_default();
            session.on_begin(incarnation, at)?;
            if let Some(answered) = strict {
                session.check_latest(at, answered)?;
            }
            if let Some(number) = history.acked_commit(attempt) {
                session.on_commit(commit_point(number));
            }
        }
        Ok(())
    }

    fn check_attempt(&mut self, attempt: &Attempt, outcome: Outcome) -> Result<(), Violation> {
        if attempt.kind == TransactionKind::Audit && attempt.completed {
            check_audit(attempt)?;
        }
        let mut checked = self.to_oracle_attempt(attempt);
        let model = &self.model;
        for access in &attempt.accesses {
            match *access {
                Access::Read(at, value) => {
                    opacity::check_read(model, &checked, at..at + 8, &value.to_le_bytes())?;
                    checked.reads.push(at..at + 8);
                }
                Access::Write(at, value) => checked.writes.extend((at..).zip(value.to_le_bytes())),
            }
        }
        let Some(number) = outcome.number() else {
            return Ok(());
        };
        if !attempt.kind.is_fully_recorded()
            && let Some(commit) = model.commit(commit_point(number))
        {
            self.wal.add_unrecorded(&commit.writes, &mut checked.writes);
        }
        serializability::check_commit(model, &checked, commit_point(number))?;
        self.exactly_once
            .on_commit(&self.wal.initial, attempt, CommitNumber(number))
    }

    fn to_oracle_attempt(&self, attempt: &Attempt) -> oracle::Attempt {
        oracle::Attempt {
            at: commit_point(attempt.snapshot),
            acknowledged_before: self.latest_acked_before(attempt.at),
            id: Some(commit_id(attempt)),
            ..oracle::Attempt::default()
        }
    }

    fn count(&mut self, attempt: &Attempt, outcome: Outcome) {
        for name in [
            format!("{:?}", attempt.kind),
            format!("outcome {outcome:?}"),
        ] {
            // Omit task numbers and commit numbers.
            let name = name.split('(').next().unwrap_or_default();
            *self.counts.entry(name.to_owned()).or_default() += 1;
        }
    }
}

/// Checks that an audit saw the initial total, which transfers preserve.
fn check_audit(attempt: &Attempt) -> Result<(), Violation> {
    let values = attempt.accesses.iter().map(|access| match access {
        Access::Read(_, value) | Access::Write(_, value) => *value,
    });
    let sum = values.fold(0, u64::wrapping_add);
    let expected = ACCOUNTS as u64 * INITIAL_BALANCE;
    let at = attempt.snapshot;
    require!(sum == expected, in "bank", "the total at c{at} is {sum}, not {expected}");
    Ok(())
}

/// Returns the ID of the attempt's commit request.
fn commit_id(attempt: &Attempt) -> CommitId {
    let sequence = CommitSequence(attempt.sequence);
    CommitId::new(Incarnation(attempt.incarnation), sequence)
}

/// Returns the commit point of a commit number. Process failures never cause a rollback, so the
/// generation is always 0.
fn commit_point(number: u64) -> CommitPoint {
    CommitPoint::new(Generation(0), CommitNumber(number))
}
