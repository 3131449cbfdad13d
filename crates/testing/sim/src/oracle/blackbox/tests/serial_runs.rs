//! Generates histories from a serial execution, with the timing, outcomes and stale reads that
//! Plurix allows. They must pass, and must fail after an anomaly is injected.

use std::collections::BTreeMap;

use super::super::{OrderEntry, Outcome, Register, Transaction, Value, Verdict, check};
use crate::random::{Random, RandomStream};

const RUNS: u64 = 150;
const STEPS_MAX: u64 = 100_000;

#[test]
fn serial_histories_are_valid() {
    for seed in 0..RUNS {
        let run = Run::draw(seed);
        let verdict = check(&run.history, STEPS_MAX);
        let Ok(Verdict::Valid(order)) = verdict else {
            panic!("seed {seed}: {verdict:?}");
        };
        assert!(reads_match(&run.history, &order), "seed {seed}");
    }
}

/// Makes a committed update read the value that its predecessor had overwritten. That is a lost
/// update if it writes the same register, and otherwise a stale read that only real-time order
/// exposes. Aborting the predecessor instead yields an aborted read.
#[test]
fn detects_lost_updates_stale_reads_and_aborted_reads() {
    let mut counts = [0; 2];
    for seed in 0..RUNS {
        let history = Run::draw(seed).history;
        let mut random = Random::new(seed, RandomStream::Audit);
        for (is_lost_update, count) in [false, true].into_iter().zip(&mut counts) {
            let pairs = pairs(&history, is_lost_update);
            let Some((first, second, (register, stale))) = random.pick_any(&pairs) else {
                continue;
            };
            *count += 1;
            let (mut with_stale_read, mut with_abort) = (history.clone(), history.clone());
            let reads = &mut with_stale_read[second].reads;
            reads.retain(|read| read.0 != register);
            reads.push((register, stale));
            with_abort[first].outcome = Outcome::Aborted;
            assert!(check(&with_stale_read, STEPS_MAX).is_err(), "seed {seed}");
            assert!(check(&with_abort, STEPS_MAX).is_err(), "seed {seed}");
        }
    }
    assert!(counts.iter().all(|count| *count > RUNS / 3), "{counts:?}");
}

/// Returns pairs of committed updates, and a read of the first. The first overwrites that register,
/// and the second reads the new value. The second either `overwrites` the register again, or begins
/// after the first has ended.
fn pairs(history: &[Transaction], overwrites: bool) -> Vec<(usize, usize, (Register, Value))> {
    let updates = history.iter().enumerate();
    let updates = updates.filter(|(_, t)| t.outcome == Outcome::Committed && !t.writes.is_empty());
    let mut pairs = Vec::new();
    for (first, a) in updates.clone() {
        for (second, b) in updates
            .clone()
            .filter(|(_, b)| overwrites || a.end < b.begin)
        {
            for &read in &a.reads {
                let write_of = |it: &Transaction| it.writes.iter().copied().find(|w| w.0 == read.0);
                let follows = write_of(a).is_some_and(|write| b.reads.contains(&write));
                if follows && write_of(b).is_some() == overwrites {
                    pairs.push((first, second, read));
                }
            }
        }
    }
    pairs
}

/// Returns whether executing the transactions serially in `order` reproduces their reads.
fn reads_match(history: &[Transaction], order: &[OrderEntry]) -> bool {
    let mut heap: BTreeMap<Register, Value> = BTreeMap::new();
    order.iter().all(|entry| {
        let transaction = &history[entry.transaction];
        let mut reads = transaction.reads.iter();
        let matches = reads.all(|(r, value)| heap.get(r).copied().unwrap_or(0) == *value);
        if entry.took_effect {
            heap.extend(transaction.writes.iter().copied());
        }
        matches
    })
}

/// A serial execution in which each transaction takes effect between its begin and its end.
struct Run {
    history: Vec<Transaction>,
    /// The heap after each update.
    states: Vec<BTreeMap<Register, Value>>,
    registers: u64,
    /// For each session, when it becomes idle and the latest state that it has observed.
    sessions: Vec<(u64, usize)>,
}

impl Run {
    fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed, RandomStream::Plan);
        let mut run = Self {
            history: Vec::new(),
            states: vec![BTreeMap::new()],
            registers: random.within(1..12),
            sessions: vec![(0, 0); random.within(1..9) as usize],
        };
        let count = random.within(20..200);
        for step in 1..=count {
            run.execute(step * 10, &mut random);
        }
        // Shuffle, so that the checker cannot rely on the order of the history.
        for last in (1..run.history.len()).rev() {
            let other = random.below(last as u64 + 1) as usize;
            run.history.swap(last, other);
        }
        run
    }

    /// Executes one transaction at time `now`, if its randomly chosen session is idle.
    fn execute(&mut self, now: u64, random: &mut Random) {
        let session = random.index(self.sessions.len());
        let (free, seen) = self.sessions[session];
        if free >= now {
            return;
        }
        let begin = free.max(now.saturating_sub(random.log_uniform(1..100))) + 1;
        let end = now + random.log_uniform(1..60);
        let outcome = match random.below(20) {
            0 => Outcome::Aborted,
            1 => Outcome::Unknown,
            _ => Outcome::Committed,
        };
        let latest = self.states.len() - 1;
        let update = random.chance(70) && outcome == Outcome::Committed;
        // A transaction with an unknown outcome may commit after its end, or never.
        let happens = update || outcome == Outcome::Unknown && random.chance(50);
        let at = match happens {
            true => latest,
            false => random.within(seen as u64..latest as u64 + 1) as usize,
        };
        let mut state = self.states[at].clone();
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        for register in 0..self.registers {
            if random.chance(30) {
                reads.push((register, state.get(&register).copied().unwrap_or(0)));
            }
            if random.chance(20) {
                writes.push((register, now));
            }
        }
        if outcome == Outcome::Committed && !update {
            writes.clear();
        }
        if happens && !writes.is_empty() {
            state.extend(writes.iter().copied());
            self.states.push(state);
        }
        let at = if update { self.states.len() - 1 } else { at };
        self.sessions[session] = (end, at);
        // After an unknown outcome, a station continues under a new session.
        let mut session = session as u64;
        if outcome == Outcome::Unknown {
            session += (self.history.len() as u64) << 8;
        }
        self.history.push(Transaction {
            session,
            begin,
            // A transaction without reads may have been abandoned long before it committed.
            end: match outcome {
                Outcome::Unknown if reads.is_empty() => begin,
                _ => end,
            },
            latest_requested_at: (at == latest && !happens).then_some(begin),
            reads,
            writes,
            outcome,
        });
    }
}
