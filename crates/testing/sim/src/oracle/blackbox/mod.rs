//! Black-box check of strict serializability and opacity. It searches for a serial order that
//! explains what the programs observed. Unlike the other oracles, it does not rely on commit
//! numbers, snapshots or the log.
//!
//! ```text
//!   history ---> nodes: the transactions to order, and the reads-from relation
//!                  |
//!                  v
//!                order: precedence constraints and their closure ---------> a cycle
//!                  |
//!                  v
//!                search: backtracking over prefixes of a total order -----> none, or undecided
//! ```
//!
//! Written values are unique within a run, so each read identifies its writer. The constraints are:
//!
//! | Transaction | Position in the order |
//! |---|---|
//! | committed update | after every transaction that ended before it began (strictness) |
//! | committed, read-only | after its session's earlier transactions, and before every update that began after it ended |
//! | aborted | its reads are ordered like a read-only transaction (opacity); its writes are never read |
//! | unknown outcome | its reads as above; if its writes were read, also an update at any time after it began |
//!
//! A transaction with an unknown outcome whose writes were never read is treated as aborted. This
//! is safe, because removing it from a valid order leaves a valid order.
//!
//! The problem is NP-complete (Papadimitriou, "The serializability of concurrent database updates",
//! JACM 1979), but polynomial for a fixed number of sessions (Biswas and Enea, "On the complexity
//! of checking transactional consistency", OOPSLA 2019). The search is bounded and reports when it
//! reaches its limit.

mod nodes;
mod order;
mod search;
#[cfg(test)]
mod tests;

use super::Result;
use nodes::Nodes;
use order::Order;

const ORACLE: &str = "black box";

/// A unique identifier of a register in the heap. Every register is initially zero.
pub type Register = u64;
/// The value of a register.
pub type Value = u64;
/// A real or virtual timestamp, in any unit. Events with equal timestamps are concurrent.
pub type Instant = u64;

/// How a transaction ended, as far as its program knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged to the program.
    Committed,
    /// The transaction was rejected or aborted.
    Aborted,
    /// No reply arrived. The transaction may have committed at any time after its begin, even after
    /// its end.
    Unknown,
}

/// One attempt of a transaction, as its program observed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The session. Its transactions are sequential, and each sees the effects of the earlier ones.
    pub session: u64,
    /// When the transaction began.
    pub begin: Instant,
    /// When the program learned the outcome, or stopped waiting for it.
    pub end: Instant,
    /// When the transaction requested the latest snapshot, if it did. Even a read-only transaction
    /// must then follow every update that was acknowledged before this time.
    pub latest_requested_at: Option<Instant>,
    /// The values read, excluding reads of the transaction's own writes.
    pub reads: Vec<(Register, Value)>,
    /// The values written, in program order. Only the last value of each register may become
    /// visible.
    pub writes: Vec<(Register, Value)>,
    /// How the transaction ended.
    pub outcome: Outcome,
}

/// One element of a serial order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrderEntry {
    /// Index of the transaction in the history.
    pub transaction: usize,
    /// Whether the transaction's writes are visible to the later elements.
    pub took_effect: bool,
}

/// The result for a history in which no violation was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// This serial order explains the history. Transactions that it omits had no effect and read
    /// nothing.
    Valid(Vec<OrderEntry>),
    /// The search reached its step limit. This must not be counted as a pass.
    Undecided,
}

/// Checks a history, whose transactions may be listed in any order. The search takes at most
/// `steps_max` steps, each quadratic in the length of the history.
pub fn check(history: &[Transaction], steps_max: u64) -> Result<Verdict> {
    let nodes = Nodes::new(history)?;
    let order = Order::deduce(&nodes)?;
    Ok(match search::search(&nodes, &order, steps_max)? {
        Some(positions) => Verdict::Valid(nodes.to_transactions(&positions)),
        None => Verdict::Undecided,
    })
}
