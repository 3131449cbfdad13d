//! The judge: compares what the workers wrote down with the page server's log, by the oracles of
//! the simulator, which do not care whether time was virtual.
//!
//! ```text
//!   histories of all lives ──► attempts, each with its fate ─┐
//!                                                            ├─► in the order of commits: oracles
//!   copy of the heap's directory ──► records ────────────────┘
//! ```
//!
//! What an attempt without an answer came to, the log says, by its commit's id: it is unknown until
//! it is looked up, never assumed.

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

/// Fails with a violation unless the condition holds.
macro_rules! demand {
    ($condition:expr, $oracle:expr, $($what:tt)+) => {
        if !$condition {
            let what = format_args!($($what)+);
            return Err(plurix_sim::oracle::Violation::new($oracle, what));
        }
    };
}
use demand;

/// What was judged, counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct CheckStats {
    /// Commits in the log.
    pub commits: u64,
    /// Attempts in the histories.
    pub attempts: u64,
    /// Those whose commit was answered.
    pub acked: u64,
    /// Those that were refused or gave up.
    pub failed: u64,
    /// Those without an answer that the log has.
    pub unknown_committed: u64,
    /// Those without an answer that the log has not.
    pub unknown_aborted: u64,
    /// Words read, and compared with the log.
    pub words_read: u64,
    /// Transactions on lists.
    pub lists: u64,
    /// Audits of the bank.
    pub audits: u64,
    /// Reads that asked for the newest snapshot.
    pub strict_reads: u64,
    /// Activities completed.
    pub tasks: u64,
    /// Lives of workers.
    pub incarnations: u64,
    /// Leaderships of the page server.
    pub terms: u64,
}

/// Judges a run piece by piece.
#[derive(Debug)]
pub struct Checker {
    initial: InitialState,
    files: HistoryFiles,
    model: Model,
    numbering: Numbering,
    wal: WalChecker,
    /// What each life of a worker, which has one handle, has seen.
    sessions: BTreeMap<PathBuf, SessionTracker>,
    exactly_once: ExactlyOnce,
    appends: ListAppend,
    /// When commits were answered, and the newest answered by then.
    acks: Vec<(u64, u64)>,
    stats: CheckStats,
}

impl Checker {
    /// Knows what was there before the workers began.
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

    /// What was judged so far.
    #[must_use]
    pub fn stats(&self) -> CheckStats {
        CheckStats {
            incarnations: self.files.count(),
            lists: self.appends.count(),
            ..self.stats
        }
    }

    /// What has been added to the histories in `histories` and to the log in `heap`, a copy of the
    /// heap's directory.
    pub fn collect_evidence(&mut self, histories: &Path, heap: &Path) -> anyhow::Result<Evidence> {
        Ok(Evidence {
            histories: self.files.read_new(histories)?,
            records: evidence::read_wal(heap)?,
        })
    }

    /// Judges. All workers must be quiet, and no activity be left to run.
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
        // An attempt at a snapshot that was judged before sees nothing new.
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
            demand!(
                false,
                "durability",
                "c{number} was seen, but the log ends at {newest}"
            );
        }
        self.exactly_once.check_all_completed()?;
        self.appends.check()
    }

    /// Pages that the log has written, with what it says is in them now.
    pub fn pages(&self) -> impl Iterator<Item = (PageNumber, Box<PageBytes>)> {
        let model = &self.model;
        let pages = self.wal.pages().iter();
        pages.map(|page| (*page, model.page(*page, model.newest())))
    }

    /// The activities that were spawned.
    pub fn spawned(&self) -> impl Iterator<Item = u64> {
        self.exactly_once.spawned()
    }

    /// Orders the answers by time: a commit that is asked for later has a higher number.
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

    /// The newest commit answered to anybody before `time`.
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

    /// An attempt after which its transaction ran again has not happened, and never will.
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

/// Transfers change no sum, so whoever reads all accounts at one commit sees the first one.
fn check_audit(attempt: &Attempt) -> Result<(), Violation> {
    let values = attempt.accesses.iter().map(|access| match access {
        Access::Read(_, value) | Access::Write(_, value) => *value,
    });
    let sum = values.fold(0, u64::wrapping_add);
    let expected = ACCOUNTS as u64 * INITIAL_BALANCE;
    demand!(
        sum == expected,
        "bank",
        "an audit at c{} finds {sum} instead of {expected}",
        attempt.snapshot
    );
    Ok(())
}

/// The id under which an attempt asks to commit.
fn commit_id(attempt: &Attempt) -> CommitId {
    CommitId::new(
        Incarnation(attempt.incarnation),
        CommitSequence(attempt.sequence),
    )
}

/// No process of a run loses what another one was told, so all of it is one generation.
fn moment(number: u64) -> CommitPoint {
    CommitPoint::new(Generation(0), CommitNumber(number))
}
