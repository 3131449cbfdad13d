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
use plurix_wire::wal_record::Body;
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageBytes, PageNumber,
};

use crate::history::{Access, Attempt, HistoryReader, TransactionKind};
use crate::tables::{ACCOUNTS, INITIAL_BALANCE};
use evidence::{Evidence, History, InitialState, Outcome};
use exactly_once::ExactlyOnce;
use wal::WalChecker;

/// Returns from the function with a violation that is attributed to an oracle.
macro_rules! fail {
    ($oracle:expr, $($what:tt)+) => {
        return Err(plurix_sim::oracle::Violation::new($oracle, format_args!($($what)+)))
    };
}

/// Like `fail!`, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($violation:tt)+) => {
        if !$condition {
            $crate::checker::fail!($($violation)+);
        }
    };
}
use {fail, require};

/// Counts of the items that the checker has verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckStats {
    /// Commits in the WAL.
    pub commits: u64,
    /// Attempts in the histories.
    pub attempts: u64,
    /// Attempts whose commit was acknowledged.
    pub acked: u64,
    /// Attempts that were rejected or aborted.
    pub failed: u64,
    /// Unacknowledged attempts that are in the WAL.
    pub unknown_committed: u64,
    /// Unacknowledged attempts that are not in the WAL.
    pub unknown_aborted: u64,
    /// Word reads that were compared with the WAL.
    pub words_read: u64,
    /// List-append transactions.
    pub lists: u64,
    /// Completed bank audits.
    pub audits: u64,
    /// Reads that requested the latest snapshot.
    pub strict_reads: u64,
    /// Completed tasks.
    pub tasks: u64,
    /// Worker processes, including restarts.
    pub incarnations: u64,
    /// Leader terms in the WAL.
    pub terms: u64,
}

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
    stats: CheckStats,
}

impl Checker {
    /// Creates a checker for a run that starts from `initial`.
    pub(crate) fn new(initial: InitialState) -> Self {
        let mut checker = Self::default();
        checker.wal.initial = initial;
        checker
    }

    /// Returns the statistics of all checks so far.
    pub(crate) fn stats(&self) -> CheckStats {
        CheckStats {
            incarnations: self.readers.len() as u64,
            lists: self.appends.len() as u64,
            ..self.stats
        }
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
            self.stats.terms += u64::from(matches!(record.body, Body::Term));
            let number = self.model.newest().number.0;
            for (attempt, outcome) in later.remove(&number).unwrap_or_default() {
                self.check_attempt(attempt, outcome)?;
            }
        }
        let end = self.model.newest();
        self.stats.commits = end.number.0;
        if let Some((seen, _)) = later.first_key_value() {
            fail!("durability", "a worker saw c{seen}; the WAL ends at {end}");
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
        let stats = &mut self.stats;
        stats.attempts += 1;
        match outcome {
            Outcome::Acked(_) => stats.acked += 1,
            Outcome::ReadOnly => {}
            Outcome::Failed => stats.failed += 1,
            Outcome::FoundInWal(_) => stats.unknown_committed += 1,
            Outcome::NotInWal => stats.unknown_aborted += 1,
        }
        let reads = |access: &&Access| matches!(access, Access::Read(..));
        stats.words_read += attempt.accesses.iter().filter(reads).count() as u64;
        stats.audits += u64::from(attempt.kind == TransactionKind::Audit && attempt.completed);
        stats.strict_reads += u64::from(attempt.latest_requested_at.is_some());
        let task = matches!(attempt.kind, TransactionKind::Task(_));
        stats.tasks += u64::from(task && outcome.number().is_some());
    }
}

/// Checks that an audit saw the initial total, which transfers preserve.
fn check_audit(attempt: &Attempt) -> Result<(), Violation> {
    let values = attempt.accesses.iter().map(|access| match access {
        Access::Read(_, value) | Access::Write(_, value) => *value,
    });
    let sum = values.fold(0, u64::wrapping_add);
    let expected = ACCOUNTS as u64 * INITIAL_BALANCE;
    require!(
        sum == expected,
        "bank",
        "audit at c{} found a total of {sum}, expected {expected}",
        attempt.snapshot
    );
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
