//! One small history for each isolation anomaly, and similar histories that are valid.
//!
//! Source of the names: Adya, "Weak consistency", MIT 1999; Berenson et al., "A critique of ANSI
//! SQL isolation levels", SIGMOD 1995; Sovran et al., "Transactional storage for geo-replicated
//! systems" (long fork), SOSP 2011.

use super::super::{OrderEntry, Outcome, Transaction, Verdict, check};
use super::{committed, with_outcome};

const X: u64 = 0x10;
const Y: u64 = 0x20;
/// Part of the violation for a history whose precedence constraints form a cycle.
const CYCLE: &str = "no order is possible";

/// Returns a committed transaction that overlaps all others built by this function.
fn concurrent(session: u64, reads: &[(u64, u64)], writes: &[(u64, u64)]) -> Transaction {
    committed(session, (1, 9), reads, writes)
}

fn assert_valid(history: &[Transaction]) {
    let verdict = check(history, 1000);
    assert!(matches!(verdict, Ok(Verdict::Valid(_))), "{verdict:?}");
}

fn assert_invalid(history: &[Transaction], expected: &str) {
    let violation = check(history, 1000).expect_err("the history has no valid order");
    assert!(violation.what.contains(expected), "{violation}");
}

#[test]
fn trivial_histories_are_valid() {
    assert_valid(&[]);
    assert_valid(&[committed(1, (1, 2), &[(X, 0)], &[])]);
}

#[test]
fn lost_update() {
    let first = concurrent(1, &[(X, 0)], &[(X, 1)]);
    let second = |seen| concurrent(2, &[(X, seen)], &[(X, 2)]);
    assert_invalid(&[first.clone(), second(0)], CYCLE);
    assert_valid(&[first, second(1)]);
}

#[test]
fn write_skew() {
    let update = |session, register| concurrent(session, &[(X, 0), (Y, 0)], &[(register, session)]);
    assert_invalid(&[update(1, X), update(2, Y)], CYCLE);
}

#[test]
fn dirty_read() {
    let writer = concurrent(1, &[], &[(X, 1), (X, 2)]);
    let reader = |seen| concurrent(2, &[(X, seen)], &[]);
    assert_invalid(&[writer.clone(), reader(1)], "overwrote before its end");
    assert_valid(&[writer, reader(2)]);
}

#[test]
fn aborted_read() {
    let writer = committed(1, (1, 2), &[], &[(X, 1), (Y, 1)]);
    let aborted = with_outcome(Outcome::Aborted, writer);
    let reader = |seen| committed(2, (3, 4), &[(X, seen)], &[]);
    assert_invalid(&[aborted.clone(), reader(1)], "which aborted");
    assert_valid(&[aborted, reader(0)]);
}

#[test]
fn read_of_unwritten_value() {
    assert_invalid(&[concurrent(1, &[(X, 7)], &[])], "no transaction wrote");
}

#[test]
fn written_values_must_be_unique() {
    let writer = |session, value| concurrent(session, &[], &[(X, value)]);
    assert_invalid(&[writer(1, 1), writer(2, 1)], "must be unique");
    assert_invalid(&[writer(1, 0)], "wrote zero");
}

#[test]
fn fractured_read() {
    let writer = concurrent(1, &[], &[(X, 1), (Y, 1)]);
    assert_invalid(&[writer, concurrent(2, &[(X, 1), (Y, 0)], &[])], CYCLE);
}

#[test]
fn non_repeatable_read() {
    let writer = concurrent(1, &[], &[(X, 1)]);
    assert_invalid(&[writer, concurrent(2, &[(X, 0), (X, 1)], &[])], CYCLE);
}

#[test]
fn aborted_transaction_must_see_one_snapshot() {
    for outcome in [Outcome::Aborted, Outcome::Unknown] {
        let writer = concurrent(1, &[], &[(X, 1), (Y, 1)]);
        let torn = concurrent(2, &[(X, 1), (Y, 0)], &[(X, 3)]);
        assert_invalid(&[writer, with_outcome(outcome, torn)], CYCLE);
    }
}

#[test]
fn stale_read_after_acknowledgment() {
    let first = committed(1, (1, 2), &[(X, 0)], &[(X, 1)]);
    let stale = |begin| committed(2, (begin, 9), &[(X, 0)], &[(Y, 1)]);
    assert_invalid(&[first.clone(), stale(3)], "ended before the start");
    assert_valid(&[first.clone(), stale(2)]);
    // A read-only transaction may miss the writes of other sessions, unless it requested the latest
    // snapshot.
    let reader = |session| committed(session, (3, 4), &[(X, 0)], &[]);
    assert_valid(&[first.clone(), reader(2)]);
    assert_invalid(&[first.clone(), reader(1)], "precedes in its session");
    let latest_reader = |time| Transaction {
        latest_requested_at: Some(time),
        ..reader(2)
    };
    assert_valid(&[first.clone(), latest_reader(2)]);
    assert_invalid(&[first, latest_reader(3)], "latest snapshot was requested");
}

#[test]
fn non_monotonic_reads_in_session() {
    let writer = committed(1, (1, 2), &[(X, 0)], &[(X, 1)]);
    let read = |session, begin, value| committed(session, (begin, begin), &[(X, value)], &[]);
    assert_invalid(&[writer.clone(), read(2, 3, 1), read(2, 4, 0)], CYCLE);
    assert_valid(&[writer, read(2, 3, 1), read(3, 4, 0)]);
}

#[test]
fn read_from_the_future() {
    let reader = committed(1, (1, 2), &[(X, 1)], &[]);
    assert_invalid(&[reader, committed(2, (3, 4), &[], &[(X, 1)])], CYCLE);
}

#[test]
fn long_fork() {
    let history = |second_sees_x| {
        [
            concurrent(1, &[], &[(X, 1)]),
            concurrent(2, &[], &[(Y, 1)]),
            concurrent(3, &[(X, 1), (Y, 0)], &[]),
            concurrent(4, &[(X, second_sees_x), (Y, 1)], &[]),
        ]
    };
    assert_invalid(&history(0), CYCLE);
    assert_valid(&history(1));
}

#[test]
fn observed_unknown_transaction_counts_as_committed() {
    let writer = committed(1, (1, 2), &[(X, 0)], &[(X, 1), (Y, 1)]);
    let unknown = with_outcome(Outcome::Unknown, writer);
    let read_x = committed(2, (9, 10), &[(X, 1)], &[]);
    assert_valid(&[unknown.clone(), read_x.clone()]);
    // Once its writes are read, a transaction with an unknown outcome must be atomic, and its own
    // reads must be valid.
    let fractured = committed(3, (11, 12), &[(X, 1), (Y, 0)], &[]);
    assert_invalid(&[unknown.clone(), fractured], CYCLE);
    let rival = committed(3, (3, 4), &[(X, 0)], &[(X, 3)]);
    assert_invalid(&[unknown, read_x, rival], CYCLE);
}

#[test]
fn unknown_transaction_may_commit_after_its_end() {
    let unknown = with_outcome(Outcome::Unknown, committed(1, (1, 2), &[], &[(X, 1)]));
    let read = |begin, value| committed(2, (begin, begin + 1), &[(X, value)], &[(Y, begin)]);
    assert_valid(&[unknown.clone(), read(5, 0), read(7, 1)]);
    assert_invalid(&[unknown, read(5, 1), read(7, 0)], CYCLE);
}

#[test]
fn unobserved_unknown_transaction_counts_as_aborted() {
    let unknown = with_outcome(Outcome::Unknown, committed(1, (1, 2), &[(X, 0)], &[(X, 1)]));
    assert_valid(&[unknown, committed(2, (3, 4), &[(X, 0)], &[(X, 2)])]);
}

#[test]
fn blind_writes() {
    let one = concurrent(1, &[], &[(X, 1), (Y, 1)]);
    let two = concurrent(2, &[], &[(X, 2), (Y, 2)]);
    let read = |x, y| committed(3, (10, 11), &[(X, x), (Y, y)], &[(X, 9)]);
    assert_valid(&[one.clone(), two.clone(), read(1, 1)]);
    assert_valid(&[one.clone(), two.clone(), read(2, 2)]);
    assert_invalid(&[one, two, read(1, 2)], CYCLE);
}

/// Each reader must directly follow its writer, but the pairs can come in any order, so deduction
/// cannot order them.
#[test]
fn search_finds_order_that_deduction_cannot() {
    let pairs = (1..=6).flat_map(|n| {
        [
            concurrent(2 * n, &[], &[(X, n), (Y, n)]),
            concurrent(2 * n + 1, &[(X, n), (Y, n)], &[]),
        ]
    });
    assert_valid(&pairs.collect::<Vec<_>>());
}

/// Writers A and B of one register each have a reader, so one pair must precede the other, and no
/// constraint decides which. Either choice forces two further choices that together form a cycle.
#[test]
fn search_refutes_history_that_deduction_cannot() {
    let mut history = Vec::new();
    // Adds the writer `name` of `register`, which also writes a private register, and its reader,
    // which also reads from the writers in `others`.
    let mut pair = |register: u64, name: u64, others: &[u64]| {
        let own = |name| (100 + name, name);
        let writes = [(register, name), own(name)];
        let mut reads = vec![(register, name)];
        reads.extend(others.iter().map(|other| own(*other)));
        history.push(concurrent(name, &[], &writes));
        history.push(concurrent(50 + name, &reads, &[]));
    };
    let (a, b) = (1, 2);
    pair(X, a, &[11, 13]);
    pair(X, b, &[21, 23]);
    // If writer A is first, writer 11 must precede 12 and writer 13 must precede 14, which forms a
    // cycle. If writer B is first, the same holds for writers 21 to 24.
    for (base, second) in [(10, b), (20, a)] {
        let (y, z) = (base + 200, base + 201);
        pair(y, base + 1, &[base + 4]);
        pair(y, base + 2, &[second]);
        pair(z, base + 3, &[base + 2]);
        pair(z, base + 4, &[second]);
    }
    let violation = check(&history, 100_000).expect_err("the history has no valid order");
    assert!(violation.what.contains("prefixes"), "{violation}");
    // Removing one reader makes the history valid.
    history.retain(|transaction| transaction.session != 50 + 14);
    assert_valid(&history);
}

#[test]
fn step_limit_yields_undecided() {
    let history = [concurrent(1, &[], &[(X, 1)]), concurrent(2, &[], &[(X, 2)])];
    assert_eq!(check(&history, 1), Ok(Verdict::Undecided));
    let entry = |transaction| OrderEntry {
        transaction,
        took_effect: true,
    };
    let order = vec![entry(0), entry(1)];
    assert_eq!(check(&history, 9), Ok(Verdict::Valid(order)));
}
