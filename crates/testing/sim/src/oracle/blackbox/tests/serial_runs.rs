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

#[test]
fn detects_lost_update() {
    assert_corruption_is_detected(|history, random| {
        // Of two updates of a register, make the second read the same value as the first.
        let pairs = pairs(history, |_, second, register| writes(second, register));
        let &(first, second, register) = pairs.get(random.index(pairs.len()))?;
        let value = read_of(&history[first], register)?;
        set_read(&mut history[second], register, value);
        Some(())
    });
}

#[test]
fn detects_stale_read() {
    assert_corruption_is_detected(|history, random| {
        // Make the second transaction of a pair read the value that the first overwrote. Only
        // real-time order exposes this, because the second does not write the register.
        let pairs = pairs(history, |first, second, register| {
            first.end < second.begin && !writes(second, register)
        });
        let &(first, second, register) = pairs.get(random.index(pairs.len()))?;
        let stale = read_of(&history[first], register)?;
        set_read(&mut history[second], register, stale);
        Some(())
    });
}

#[test]
fn detects_aborted_read() {
    assert_corruption_is_detected(|history, random| {
        let pairs = pairs(history, |_, _, _| true);
        let &(first, ..) = pairs.get(random.index(pairs.len()))?;
        history[first].outcome = Outcome::Aborted;
        Some(())
    });
}

/// Corrupts many histories and asserts that the checker rejects each. `corrupt` returns `None` if a
/// history has nothing to corrupt.
fn assert_corruption_is_detected(corrupt: impl Fn(&mut [Transaction], &mut Random) -> Option<()>) {
    let mut broken = 0;
    for seed in 0..RUNS {
        let mut history = Run::draw(seed).history;
        let mut random = Random::new(seed, RandomStream::Audit);
        if corrupt(&mut history, &mut random).is_some() {
            broken += 1;
            let verdict = check(&history, STEPS_MAX);
            assert!(verdict.is_err(), "seed {seed}: {verdict:?}");
        }
    }
    assert!(broken > RUNS / 3, "{broken} of {RUNS} runs were broken");
}

fn writes(transaction: &Transaction, register: Register) -> bool {
    transaction.writes.iter().any(|(r, _)| *r == register)
}

/// Returns pairs of committed updates in which the first reads and writes a register, and the
/// second reads the written value.
fn pairs(
    history: &[Transaction],
    is_wanted: impl Fn(&Transaction, &Transaction, Register) -> bool,
) -> Vec<(usize, usize, Register)> {
    let updates = history.iter().enumerate();
    let updates = updates.filter(|(_, t)| t.outcome == Outcome::Committed && !t.writes.is_empty());
    let mut pairs = Vec::new();
    for (first, a) in updates.clone() {
        for (second, b) in updates.clone() {
            for &(register, value) in &a.writes {
                let follows = b.reads.contains(&(register, value));
                let read = read_of(a, register).is_some();
                if follows && read && is_wanted(a, b, register) {
                    pairs.push((first, second, register));
                }
            }
        }
    }
    pairs
}

fn read_of(transaction: &Transaction, register: Register) -> Option<Value> {
    let mut reads = transaction.reads.iter();
    reads.find(|(r, _)| *r == register).map(|(_, value)| *value)
}

fn set_read(transaction: &mut Transaction, register: Register, value: Value) {
    transaction.reads.retain(|(r, _)| *r != register);
    transaction.reads.push((register, value));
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
