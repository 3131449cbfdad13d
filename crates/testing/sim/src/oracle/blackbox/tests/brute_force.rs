//! Compares the checker with a brute-force reference. The reference tries every subset of the
//! transactions with unknown outcomes and every order, and implements the table in the checker's
//! documentation literally.

use super::super::Outcome::{Aborted, Committed, Unknown};
use super::super::{Transaction, Verdict, check};
use super::committed;
use crate::random::{Random, RandomStream};

const HISTORIES: u64 = 4000;

#[test]
fn agrees_with_brute_force() {
    compare_checkers(short_history);
}

#[test]
fn agrees_with_brute_force_on_blind_writes() {
    compare_checkers(blind_write_history);
}

/// Compares both checkers on random histories.
fn compare_checkers(draw: impl Fn(&mut Random) -> Vec<Transaction>) {
    let mut valid = 0;
    for seed in 0..HISTORIES {
        let history = draw(&mut Random::new(seed, RandomStream::Plan));
        let expected = some_order_explains(&history);
        match check(&history, 100_000) {
            Ok(Verdict::Valid(_)) => assert!(expected, "{history:#?}"),
            Ok(Verdict::Undecided) => panic!("undecided: {history:#?}"),
            Err(violation) => assert!(!expected, "{violation}: {history:#?}"),
        }
        valid += u64::from(expected);
    }
    // Both verdicts must be common, or the agreement would prove little.
    let common = HISTORIES / 8..HISTORIES * 7 / 8;
    assert!(common.contains(&valid), "{valid}");
}

/// Generates up to five transactions with any outcome, which read arbitrary values.
fn short_history(random: &mut Random) -> Vec<Transaction> {
    let count = random.within(2..6);
    let mut history = Vec::new();
    let mut free = [0; 3];
    for index in 0..count {
        let session = random.below(3);
        let begin = free[session as usize] + random.below(3);
        let end = begin + random.below(12);
        free[session as usize] = end;
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for register in 0..2 {
            if random.chance(40) {
                reads.push((register, random.below(count + 3) % (count + 1)));
            }
            if random.chance(40) {
                writes.push((register, index + 1));
            }
        }
        history.push(Transaction {
            session,
            begin,
            end,
            latest_requested_at: random.chance(20).then_some(begin),
            reads,
            writes,
            outcome: random.pick(&[Committed, Committed, Committed, Aborted, Unknown]),
        });
    }
    history
}

/// Generates concurrent blind writers and readers, so that only the reads-from relation constrains
/// the order.
fn blind_write_history(random: &mut Random) -> Vec<Transaction> {
    let writers = 4;
    let registers = 4;
    let mut history: Vec<Transaction> = (1..=writers)
        .map(|name| {
            let written = (0..registers).filter(|_| random.chance(70));
            let written: Vec<_> = written.map(|register| (register, name)).collect();
            committed(name, (1, 9), &[], &written)
        })
        .collect();
    for name in writers + 1..writers + 5 {
        let mut reads = Vec::new();
        for register in 0..registers {
            let value = random.within(1..writers + 1);
            let written = &history[value as usize - 1].writes;
            if random.chance(60) && written.contains(&(register, value)) {
                reads.push((register, value));
            }
        }
        history.push(committed(name, (1, 9), &reads, &[]));
    }
    history
}

/// An element of the order: a transaction, and whether its writes take effect.
type Slot = (usize, bool);

fn some_order_explains(history: &[Transaction]) -> bool {
    (0..1u32 << history.len()).any(|happened| {
        let mut slots: Vec<Slot> = Vec::new();
        for (index, transaction) in history.iter().enumerate() {
            let chosen = happened >> index & 1 == 1;
            let effect = match transaction.outcome {
                Committed => true,
                Aborted => false,
                Unknown => chosen,
            };
            if chosen && transaction.outcome != Unknown {
                // Skip this subset: only transactions with unknown outcomes can be chosen to take
                // effect.
                return false;
            }
            let update = effect && !transaction.writes.is_empty();
            if transaction.outcome == Unknown || !update {
                slots.push((index, false));
            }
            if update {
                slots.push((index, true));
            }
        }
        explains(history, &mut slots, 0)
    })
}

/// Returns whether a valid order starts with the first `fixed` elements of `slots`.
fn explains(history: &[Transaction], slots: &mut [Slot], fixed: usize) -> bool {
    if !reads_match(history, &slots[..fixed]) {
        return false;
    }
    if fixed == slots.len() {
        return respects_time(history, slots);
    }
    (fixed..slots.len()).any(|next| {
        slots.swap(fixed, next);
        let found = explains(history, slots, fixed + 1);
        slots.swap(fixed, next);
        found
    })
}

fn reads_match(history: &[Transaction], slots: &[Slot]) -> bool {
    let mut heap = [0; 4];
    slots.iter().all(|&(index, effect)| {
        let transaction = &history[index];
        let mut reads = transaction.reads.iter();
        let valid = reads.all(|&(register, value)| heap[register as usize] == value);
        for &(register, value) in transaction.writes.iter().filter(|_| effect) {
            heap[register as usize] = value;
        }
        valid
    })
}

fn respects_time(history: &[Transaction], slots: &[Slot]) -> bool {
    slots.iter().enumerate().all(|(at, &(later, _))| {
        // No transaction that follows `later` in the order may be required to precede it.
        let mut rest = slots[at + 1..].iter();
        !rest.any(|&(first, first_wrote)| {
            let (a, b) = (&history[first], &history[later]);
            let ended = !(first_wrote && a.outcome == Unknown);
            let later_wrote = slots[at].1;
            let session = a.session == b.session && first < later && a.end <= b.begin;
            let strict = later_wrote && a.end < b.begin;
            let latest = first_wrote && b.latest_requested_at.is_some_and(|time| a.end < time);
            ended && (session || strict || latest)
        })
    })
}
