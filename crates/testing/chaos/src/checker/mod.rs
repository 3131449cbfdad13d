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

pub mod evidence;
mod exactly_once;
pub mod falsify;
mod list_append;
#[cfg(test)]
mod tests;
mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use plurix_sim::oracle::numbering::Numbering;
use plurix_sim::oracle::session::SessionTracker;
use plurix_sim::oracle::{
    Attempt as Judged, CommitPoint, Model, Violation, opacity, serializability,
};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PageBytes, PageNumber,
};
use serde::Serialize;

use crate::history::{Access, Attempt, TransactionKind};
use crate::tables::{ACCOUNTS, INITIAL_BALANCE};
use evidence::{Evidence, HistoryFiles, InitialState, Outcome};
use exactly_once::ExactlyOnce;
use list_append::ListAppend;
use wal::WalChecker;

/// Returns a violation unless the condition holds.
macro_rules! require {
    ($condition:expr, $oracle:expr, $($what:tt)+) => {
        if !$condition {
            let what = format_args!($($what)+);
            return Err(plurix_sim::oracle::Violation::new($oracle, what));
        }
    };
}
use require;

/// Counts of the items that the checker has verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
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
#[derive(Debug)]
pub struct Checker {
    initial: InitialState,
    files: HistoryFiles,
    model: Model,
    numbering: Numbering,
    wal: WalChecker,
    /// Session state of each worker process, keyed by history file. A process has one `Station`.
    sessions: BTreeMap<PathBuf, SessionTracker>,
    exactly_once: ExactlyOnce,
    appends: ListAppend,
    /// Acknowledgment times, each with the highest commit number acknowledged up to then.
    acks: Vec<(u64, u64)>,
    stats: CheckStats,
}

impl Checker {
    /// Creates a checker for a run that starts from `initial`.
    #[must_use]
    pub fn new(initial: InitialState) -> Self {
        Self {
            wal: WalChecker::new(initial.clone()),
            initial,
            files: HistoryFiles::default(),
            model: Model::default(),
            numbering: Numbering::default(),
            sessions: BTreeMap::new(),
            exactly_once: ExactlyOnce::default(),
            appends: ListAppend::default(),
            acks: Vec::new(),
            stats: CheckStats::default(),
        }
    }

    /// Returns the statistics of all checks so far.
    #[must_use]
    pub fn stats(&self) -> CheckStats {
        CheckStats {
            incarnations: self.files.count(),
            lists: self.appends.count(),
            ..self.stats
        }
    }

    /// Reads the new entries of the files in `histories`, and the whole WAL in `heap`, which must
    /// be a copy of the heap directory.
    pub fn collect_evidence(&mut self, histories: &Path, heap: &Path) -> anyhow::Result<Evidence> {
        Ok(Evidence {
            histories: self.files.read_new(histories)?,
            records: evidence::read_wal(heap)?,
        })
    }

    /// Checks `evidence`. All workers must be idle, and no tasks may be pending.
    pub fn check(&mut self, evidence: &Evidence) -> Result<(), Violation> {
        let new_records = self.wal.check_prefix(&evidence.records)?;
        let ids = self.wal.index(new_records);
        self.record_acks(evidence);
        let mut by_commit: BTreeMap<u64, Vec<(&Attempt, Outcome)>> = BTreeMap::new();
        let mut requested = BTreeSet::new();
        for history in &evidence.histories {
            self.check_session(history)?;
            self.exactly_once.check_effects(history, &ids)?;
            self.appends.add(history, &self.initial.lists);
            for (attempt, outcome) in history.outcomes(&ids) {
                self.check_rejected(history, attempt, outcome)?;
                self.count(attempt, outcome);
                let at = outcome.number().unwrap_or(attempt.snapshot);
                by_commit.entry(at).or_default().push((attempt, outcome));
                requested.insert(commit_id(attempt));
            }
        }
        // Attempts at an already replayed snapshot do not depend on the new records.
        let newest = self.model.newest().number.0;
        let later = by_commit.split_off(&(newest + 1));
        self.check_attempts(by_commit.into_values().flatten())?;
        let mut later = later;
        for record in new_records {
            let terms = self
                .wal
                .append(&self.model, &mut self.numbering, record, &requested)?;
            self.model.replay(record);
            self.stats.terms += terms;
            let number = self.model.newest().number.0;
            self.check_attempts(later.remove(&number).into_iter().flatten())?;
        }
        let newest = self.model.newest();
        self.stats.commits = newest.number.0;
        if let Some((number, _)) = later.first_key_value() {
            require!(
                false,
                "durability",
                "a worker observed c{number}, but the WAL ends at {newest}"
            );
        }
        self.exactly_once.check_all_completed()?;
        self.appends.check()
    }

    /// Returns every page that the WAL modifies, with its expected content.
    pub fn pages(&self) -> impl Iterator<Item = (PageNumber, Box<PageBytes>)> {
        let model = &self.model;
        let pages = self.wal.pages().iter();
        pages.map(|page| (*page, model.page(*page, model.newest())))
    }

    /// Returns the numbers of all spawned tasks.
    pub fn spawned(&self) -> impl Iterator<Item = u64> {
        self.exactly_once.spawned()
    }

    /// Indexes acknowledgments by time. A commit that is requested after an acknowledgment must
    /// have a higher number.
    fn record_acks(&mut self, evidence: &Evidence) {
        let histories = evidence.histories.iter();
        let acks = histories.flat_map(|history| history.acks());
        self.acks.extend(acks);
        self.acks.sort_unstable();
        let mut newest = 0;
        for (_, number) in &mut self.acks {
            newest = newest.max(*number);
            *number = newest;
        }
    }

    /// Returns the latest commit that was acknowledged to any worker before `time`.
    fn latest_acked_before(&self, time: u64) -> CommitPoint {
        let after = self.acks.partition_point(|(at, _)| *at < time);
        let last = after.checked_sub(1);
        moment(last.map_or(0, |last| self.acks[last].1))
    }

    fn check_session(&mut self, history: &evidence::History) -> Result<(), Violation> {
        for attempt in history.attempts() {
            let incarnation = Incarnation(attempt.incarnation);
            let at = moment(attempt.snapshot);
            let strict = attempt
                .latest_requested_at
                .map(|asked| self.latest_acked_before(asked));
            let session = self.sessions.entry(history.path.clone()).or_default();
            session.on_begin(incarnation, at)?;
            if let Some(answered) = strict {
                session.check_latest(at, answered)?;
            }
            if let Some(number) = history.acked_commit(attempt) {
                session.on_commit(moment(number));
            }
        }
        Ok(())
    }

    /// Checks that an attempt whose transaction was retried never commits.
    fn check_rejected(
        &mut self,
        history: &evidence::History,
        attempt: &Attempt,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        if outcome == Outcome::Failed
            && attempt.completed
            && attempt.writes()
            && history.has_unique_id(attempt)
        {
            let oracle_attempt = self.to_oracle_attempt(attempt);
            self.numbering
                .on_commit_rejected(&self.model, &oracle_attempt)?;
        }
        Ok(())
    }

    fn check_attempts<'a>(
        &mut self,
        attempts: impl Iterator<Item = (&'a Attempt, Outcome)>,
    ) -> Result<(), Violation> {
        for (attempt, outcome) in attempts {
            self.check_attempt(attempt, outcome)?;
        }
        Ok(())
    }

    fn check_attempt(&mut self, attempt: &Attempt, outcome: Outcome) -> Result<(), Violation> {
        if attempt.kind == TransactionKind::Audit && attempt.completed {
            check_audit(attempt)?;
        }
        let mut oracle_attempt = self.to_oracle_attempt(attempt);
        let model = &self.model;
        for access in &attempt.accesses {
            match *access {
                Access::Read(at, value) => {
                    let range = at..at + 8;
                    opacity::check_read(
                        model,
                        &oracle_attempt,
                        range.clone(),
                        &value.to_le_bytes(),
                    )?;
                    oracle_attempt.reads.push(range);
                }
                Access::Write(at, value) => oracle_attempt
                    .writes
                    .extend((at..).zip(value.to_le_bytes())),
            }
        }
        let Some(number) = outcome.number() else {
            return Ok(());
        };
        if !attempt.kind.is_fully_recorded() {
            self.wal
                .add_unrecorded_writes(model, moment(number), &mut oracle_attempt.writes);
        }
        serializability::check_commit(model, &oracle_attempt, moment(number))?;
        self.exactly_once
            .on_commit(&self.initial, attempt, CommitNumber(number))
    }

    fn to_oracle_attempt(&self, attempt: &Attempt) -> Judged {
        Judged {
            is_rolled_back: false,
            at: moment(attempt.snapshot),
            acknowledged_before: self.latest_acked_before(attempt.at),
            reads: Vec::new(),
            writes: BTreeMap::new(),
            id: Some(commit_id(attempt)),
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
    CommitId::new(
        Incarnation(attempt.incarnation),
        CommitSequence(attempt.sequence),
    )
}

/// Converts a commit number. Process failures never cause a rollback, so the generation is always
/// 0.
fn moment(number: u64) -> CommitPoint {
    CommitPoint::new(Generation(0), CommitNumber(number))
}
