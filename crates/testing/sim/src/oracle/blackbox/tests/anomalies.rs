//! One small history for each isolation anomaly, and similar histories that are valid.
//!
//! Source of the names: Adya, "Weak consistency", MIT 1999; Berenson et al., "A critique of ANSI
//! SQL isolation levels", SIGMOD 1995; Sovran et al., "Transactional storage for geo-replicated
//! systems" (long fork), SOSP 2011.

use super::super::{OrderEntry, Outcome, Transaction, Verdict, check};
use super::{committed, with_outcome};

const X: u64 = 0x10;
const Y: u64 = 0x20;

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
    let first = committed(1, (1, 9), &[(X, 0)], &[(X, 1)]);
    assert_invalid(
        &[first.clone(), committed(2, (1, 9), &[(X, 0)], &[(X, 2)])],
        "no order is possible",
    );
    assert_valid(&[first, committed(2, (1, 9), &[(X, 1)], &[(X, 2)])]);
}

#[test]
fn write_skew() {
    let both = [(X, 0), (Y, 0)];
    assert_invalid(
        &[
            committed(1, (1, 9), &both, &[(X, 1)]),
            committed(2, (1, 9), &both, &[(Y, 2)]),
        ],
        "no order is possible",
    );
}

#[test]
fn dirty_read() {
    let writer = committed(1, (1, 9), &[], &[(X, 1), (X, 2)]);
    assert_invalid(
        &[writer.clone(), committed(2, (1, 9), &[(X, 1)], &[])],
        "overwrote before its end",
    );
    assert_valid(&[writer, committed(2, (1, 9), &[(X, 2)], &[])]);
}

#[test]
fn aborted_read() {
    let aborted = with_outcome(
        Outcome::Aborted,
        committed(1, (1, 2), &[], &[(X, 1), (Y, 1)]),
    );
    assert_invalid(
        &[aborted.clone(), committed(2, (3, 4), &[(X, 1)], &[])],
        "which aborted",
    );
    assert_valid(&[aborted, committed(2, (3, 4), &[(X, 0)], &[])]);
}

#[test]
fn read_of_unwritten_value() {
    assert_invalid(
        &[committed(1, (1, 2), &[(X, 7)], &[])],
        "no transaction wrote",
    );
}

#[test]
fn written_values_must_be_unique() {
    assert_invalid(
        &[
            committed(1, (1, 2), &[], &[(X, 1)]),
            committed(2, (3, 4), &[], &[(X, 1)]),
        ],
        "must be unique",
    );
    assert_invalid(&[committed(1, (1, 2), &[], &[(X, 0)])], "wrote zero");
}

#[test]
fn fractured_read() {
    let writer = committed(1, (1, 9), &[], &[(X, 1), (Y, 1)]);
    assert_invalid(
        &[writer, committed(2, (1, 9), &[(X, 1), (Y, 0)], &[])],
        "no order is possible",
    );
}

#[test]
fn non_repeatable_read() {
    let writer = committed(1, (1, 9), &[], &[(X, 1)]);
    assert_invalid(
        &[writer, committed(2, (1, 9), &[(X, 0), (X, 1)], &[])],
        "no order is possible",
    );
}

#[test]
fn aborted_transaction_must_see_one_snapshot() {
    let torn = committed(2, (1, 9), &[(X, 1), (Y, 0)], &[(X, 3)]);
    for outcome in [Outcome::Aborted, Outcome::Unknown] {
        assert_invalid(
            &[
                committed(1, (1, 9), &[], &[(X, 1), (Y, 1)]),
                with_outcome(outcome, torn.clone()),
            ],
            "no order is possible",
        );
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
    assert_invalid(
        &[first, latest_reader(3)],
        "the latest snapshot was requested",
    );
}

#[test]
fn non_monotonic_reads_in_session() {
    let writer = committed(1, (1, 2), &[(X, 0)], &[(X, 1)]);
    let read = |session, begin, value| committed(session, (begin, begin), &[(X, value)], &[]);
    assert_invalid(
        &[writer.clone(), read(2, 3, 1), read(2, 4, 0)],
        "no order is possible",
    );
    assert_valid(&[writer, read(2, 3, 1), read(3, 4, 0)]);
}

#[test]
fn read_from_the_future() {
    assert_invalid(
        &[
            committed(1, (1, 2), &[(X, 1)], &[]),
            committed(2, (3, 4), &[], &[(X, 1)]),
        ],
        "no order is possible",
    );
}

#[test]
fn long_fork() {
    let history = |second_sees_x| {
        [
            committed(1, (1, 9), &[], &[(X, 1)]),
            committed(2, (1, 9), &[], &[(Y, 1)]),
            committed(3, (1, 9), &[(X, 1), (Y, 0)], &[]),
            committed(4, (1, 9), &[(X, second_sees_x), (Y, 1)], &[]),
        ]
    };
    assert_invalid(&history(0), "no order is possible");
    assert_valid(&history(1));
}

#[test]
fn observed_unknown_transaction_counts_as_committed() {
    let unknown = with_outcome(
        Outcome::Unknown,
        committed(1, (1, 2), &[(X, 0)], &[(X, 1), (Y, 1)]),
    );
    let read_x = committed(2, (9, 10), &[(X, 1)], &[]);
    assert_valid(&[unknown.clone(), read_x.clone()]);
    // Once observed, the transaction must be atomic and its reads must be valid.
    let fractured = committed(3, (11, 12), &[(X, 1), (Y, 0)], &[]);
    assert_invalid(&[unknown.clone(), fractured], "no order is possible");
    let rival = committed(3, (3, 4), &[(X, 0)], &[(X, 3)]);
    assert_invalid(&[unknown, read_x, rival], "no order is possible");
}

#[test]
fn unknown_transaction_may_commit_after_its_end() {
    let unknown = with_outcome(Outcome::Unknown, committed(1, (1, 2), &[], &[(X, 1)]));
    let read = |begin, value| committed(2, (begin, begin + 1), &[(X, value)], &[(Y, begin)]);
    assert_valid(&[unknown.clone(), read(5, 0), read(7, 1)]);
    assert_invalid(&[unknown, read(5, 1), read(7, 0)], "no order is possible");
}

#[test]
fn unobserved_unknown_transaction_counts_as_aborted() {
    let unknown = with_outcome(Outcome::Unknown, committed(1, (1, 2), &[(X, 0)], &[(X, 1)]));
    assert_valid(&[unknown, committed(2, (3, 4), &[(X, 0)], &[(X, 2)])]);
}

#[test]
fn blind_writes() {
    let (one, two) = (
        committed(1, (1, 9), &[], &[(X, 1), (Y, 1)]),
        committed(2, (1, 9), &[], &[(X, 2), (Y, 2)]),
    );
    let read = |x, y| committed(3, (10, 11), &[(X, x), (Y, y)], &[(X, 9)]);
    assert_valid(&[one.clone(), two.clone(), read(1, 1)]);
    assert_valid(&[one.clone(), two.clone(), read(2, 2)]);
    assert_invalid(&[one, two, read(1, 2)], "no order is possible");
}

/// Each reader must directly follow its writer, but the pairs can come in any order, so deduction
/// cannot order them.
#[test]
fn search_finds_order_that_deduction_cannot() {
    let pairs = (1..=6).flat_map(|n| {
        [
            committed(2 * n, (1, 9), &[], &[(X, n), (Y, n)]),
            committed(2 * n + 1, (1, 9), &[(X, n), (Y, n)], &[]),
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
        history.push(committed(name, (1, 9), &[], &writes));
        history.push(committed(50 + name, (1, 9), &reads, &[]));
    };
    let (a, b) = (1, 2);
    pair(X, a, &[11, 13]);
    pair(X, b, &[21, 23]);
    // If A is first, 11 must precede 12 and 13 must precede 14. The same holds for B with 21 to 24.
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
    let history = [
        committed(1, (1, 9), &[], &[(X, 1)]),
        committed(2, (1, 9), &[], &[(X, 2)]),
    ];
    assert_eq!(check(&history, 1), Ok(Verdict::Undecided));
    let entry = |transaction| OrderEntry {
        transaction,
        took_effect: true,
    };
    let order = vec![entry(0), entry(1)];
    assert_eq!(check(&history, 9), Ok(Verdict::Valid(order)));
}
