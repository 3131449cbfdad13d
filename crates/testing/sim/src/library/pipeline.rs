//! Pipelining workload: stations keep many conflicting transactions in flight.
//!
//! Audit transactions check that they see a consistent snapshot, even in attempts that later abort.
//! Each submission must take effect exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use plurix::{Commit, ErrorKind, Ptr, Result, Station, Transaction};

use super::machine::Machine;
use super::program::Program;
use super::report::{Env, Report};
use crate::oracle::Violation;
use crate::random::Random;

const ORACLE: &str = "pipeline";
const SLOTS: &str = "slots";
const TALLIES: &str = "tallies";
const SLOTS_MAX: usize = 6;
const TALLIES_MAX: usize = 64;
const WORDS_PER_CACHE_LINE: usize = 8;
/// Maximum number of transactions submitted in one iteration.
const BURST_MAX: u64 = 12;

/// A program that submits transactions without waiting for their outcomes.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    submissions: Option<Submissions>,
    commits: Vec<Commit<()>>,
}

/// Bookkeeping for the transactions submitted through one `Station` handle.
#[derive(Debug, Clone)]
struct Submissions {
    /// Two words in the heap: the number of committed submissions, and the sequence number of the
    /// last committed submission.
    counts: Ptr<[u64]>,
    submitted: u64,
    committed: Arc<AtomicU64>,
    /// Whether a submission may have committed although it returned an error or no result.
    has_unknown_outcomes: bool,
    /// Receives the inconsistencies that attempts observe.
    machine: Machine,
}

/// The words that all stations share.
///
/// The first word of a slot receives blind writes. The second is a counter that is incremented
/// together with the tally of the writing station, so the counters and the tallies have equal sums.
#[derive(Debug, Clone, Copy)]
struct Tables {
    slots: Ptr<[u64]>,
    tallies: Ptr<[u64]>,
}

#[derive(Debug, Clone, Copy)]
enum Op {
    Count(usize),
    Overwrite(usize, u64),
    /// Reads the blindly written word of a slot, and increments its counter.
    ReadAndCount(usize),
    Audit,
    Abort(usize),
}

/// Returns the word at `index` within a cache line of `table`.
fn word(table: Ptr<[u64]>, cache_line: usize, index: usize) -> Ptr<u64> {
    let word = table.get(cache_line * WORDS_PER_CACHE_LINE + index);
    word.expect("a word of the table")
}

impl Tables {
    fn of(tx: &mut Transaction<'_>) -> Result<Self> {
        let mut table = |name, words: usize| -> Result<_> {
            if let Some(table) = tx.find_root::<[u64]>(name)? {
                return Ok(table);
            }
            let table = tx.alloc_slice_from(&vec![0u64; words])?;
            tx.set_root(name, table)?;
            Ok(table)
        };
        Ok(Self {
            slots: table(SLOTS, SLOTS_MAX * WORDS_PER_CACHE_LINE)?,
            tallies: table(TALLIES, TALLIES_MAX * WORDS_PER_CACHE_LINE)?,
        })
    }

    fn count(self, tx: &mut Transaction<'_>, slot: usize, station: usize) -> Result<()> {
        *tx.get_mut(word(self.slots, slot, 1))? += 1;
        *tx.get_mut(word(self.tallies, station, 0))? += 1;
        Ok(())
    }

    /// Compares the sums of the slot counters and the tallies, and describes any mismatch.
    fn audit(self, tx: &Transaction<'_>) -> Result<Option<String>> {
        let sum = |words: &[u64]| words.iter().step_by(WORDS_PER_CACHE_LINE).sum::<u64>();
        let counted = sum(&tx.get(self.slots)?[1..]);
        let tallied = sum(tx.get(self.tallies)?);
        let at = tx.snapshot();
        Ok((counted != tallied)
            .then(|| format!("slot sum {counted}, tally sum {tallied}, at {at}")))
    }
}

impl Submissions {
    fn new(station: &mut Station, env: &Env) -> Result<Self> {
        Ok(Self {
            counts: station.transaction(|tx| tx.alloc_slice_from(&[0, 0]))?,
            submitted: 0,
            committed: Arc::default(),
            has_unknown_outcomes: false,
            machine: env.machine.clone(),
        })
    }

    /// Runs the body of the latest submission.
    fn execute(&self, tx: &mut Transaction<'_>, station: usize, op: Op) -> Result<()> {
        let (tables, number) = (Tables::of(tx)?, self.submitted);
        match op {
            Op::Audit => {
                let anomaly = tables.audit(tx)?;
                self.record_anomaly(anomaly);
                return Ok(());
            }
            Op::Abort(slot) => {
                tables.count(tx, slot, station)?;
                return Err(tx.abort("deliberate abort"));
            }
            Op::Count(slot) => tables.count(tx, slot, station)?,
            Op::ReadAndCount(slot) => {
                let first = slot * WORDS_PER_CACHE_LINE;
                tx.get(tables.slots.range(first..first + 2).expect("a slot"))?;
                tables.count(tx, slot, station)?;
            }
            Op::Overwrite(slot, value) => tx.set(word(tables.slots, slot, 0), value)?,
        }
        let committed = Arc::clone(&self.committed);
        tx.on_commit(move || {
            committed.fetch_add(1, Ordering::Relaxed);
        });
        let counts = tx.get_mut(self.counts)?;
        let last = std::mem::replace(&mut counts[1], number);
        counts[0] += 1;
        let anomaly = (last >= number).then(|| format!("submission {number} ran after {last}"));
        self.record_anomaly(anomaly);
        Ok(())
    }

    fn record_anomaly(&self, message: Option<String>) {
        if let Some(message) = message {
            let violation = Violation::new(ORACLE, message);
            self.machine.report(Report::Violation(violation));
        }
    }

    /// Checks that each submission took effect once. No transaction may be in flight.
    fn check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let count = station.transaction(|tx| Ok(tx.get(self.counts)?[0]))?;
        let committed = self.committed.load(Ordering::Relaxed);
        let submitted = self.submitted;
        let most = if self.has_unknown_outcomes {
            submitted
        } else {
            committed.min(submitted)
        };
        let message = format_args!("{committed} of {submitted} committed, but {count} took effect");
        env.require((committed..=most).contains(&count), ORACLE, message);
        Ok(())
    }
}

impl Pipeline {
    fn submit(&mut self, station: &mut Station, env: &Env, random: &mut Random) {
        let submissions = self.submissions.as_mut().expect("initialized");
        let slot = random.index(SLOTS_MAX);
        let op = match random.below(10) {
            0..3 => Op::Count(slot),
            3..5 => Op::Overwrite(slot, env.unique()),
            5..7 => Op::ReadAndCount(slot),
            7..9 => Op::Audit,
            _ => Op::Abort(slot),
        };
        if !matches!(op, Op::Audit | Op::Abort(_)) {
            submissions.submitted += 1;
        }
        let (shared, index) = (submissions.clone(), env.config.index);
        let commit = station.submit(move |tx| shared.execute(tx, index, op));
        if random.chance(30) {
            self.commits.push(commit);
        }
    }

    /// Waits for all transactions in flight, and checks their effects.
    fn drain(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let waits = self.commits.drain(..).map(|commit| commit.wait(station));
        let mut results: Vec<_> = waits.collect();
        results.push(station.flush());
        let mut errors = results.into_iter().filter_map(Result::err);
        let last_error = errors.rfind(|error| !matches!(error.kind(), ErrorKind::Aborted(_)));
        let submissions = self.submissions.as_mut().expect("initialized");
        submissions.has_unknown_outcomes |= last_error.is_some();
        submissions.check(station, env)?;
        last_error.map_or(Ok(()), Err)
    }
}

impl Program for Pipeline {
    fn open(&mut self, _: &mut Station) {
        self.submissions = None;
        self.commits.clear();
    }

    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        if self.submissions.is_none() {
            self.submissions = Some(Submissions::new(station, env)?);
        }
        for _ in 0..random.within(1..BURST_MAX) {
            self.submit(station, env, random);
            env.maybe_think(env.think_time(random, 20));
        }
        if random.chance(40) {
            return self.drain(station, env);
        }
        Ok(())
    }

    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        if self.submissions.is_none() {
            return Ok(());
        }
        self.drain(station, env)
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        if let Some(anomaly) = station.transaction(|tx| Tables::of(tx)?.audit(tx))? {
            env.report_violation(ORACLE, anomaly);
        }
        Ok(())
    }
}
