//! Tests of the black-box checker: handwritten histories with one named anomaly each, generated
//! serial histories with and without an injected anomaly, and small random histories on which the
//! checker must agree with a brute-force search.

mod anomalies;
mod brute_force;
mod serial_runs;

use super::{Outcome, Register, Transaction, Value};

/// Returns a committed transaction of `session` that runs from `begin` to `end`.
fn committed(
    session: u64,
    (begin, end): (u64, u64),
    reads: &[(Register, Value)],
    writes: &[(Register, Value)],
) -> Transaction {
    Transaction {
        session,
        begin,
        end,
        latest_requested_at: None,
        reads: reads.to_vec(),
        writes: writes.to_vec(),
        outcome: Outcome::Committed,
    }
}

/// Returns `transaction` with a different outcome.
fn with_outcome(outcome: Outcome, mut transaction: Transaction) -> Transaction {
    transaction.outcome = outcome;
    transaction
}
