//! List-append checker for strict serializability. Unlike the other oracles, it uses only the
//! histories and does not trust the WAL or commit numbers.
//!
//! Reading an append-only list reveals the order of earlier appends. This order, real-time order
//! and session order form a dependency graph over the transactions. A cycle is a violation, and is
//! reported with its members (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations", VLDB 2020).
//!
//! | edge from A to B | condition |
//! |---|---|
//! | wr | B read a value that A appended |
//! | ww | B's value follows A's value in a list |
//! | rw | B's value follows the prefix that A read |
//! | time | A was acknowledged before B started |
//! | session | the same station ran A before B |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plurix_sim::oracle::Violation;
use plurix_sim::{fail, require};

use super::evidence::History;
use crate::history::{Access, TransactionKind};
use crate::tables::LIST_WORDS;

const ORACLE: &str = "list-append";

/// A list transaction as the worker observed it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transaction {
    /// Incarnation of the station.
    pub(super) session: u64,
    /// Transactions that were acknowledged before this time must precede this transaction.
    pub(super) started_at: Option<u64>,
    /// Time of the acknowledgment, or `None` if there was none.
    pub(super) acked_at: Option<u64>,
    /// The values read, by list index.
    pub(super) reads: BTreeMap<u64, Vec<u64>>,
    /// The value appended, by list index.
    pub(super) appends: BTreeMap<u64, u64>,
}

/// Returns the list transactions in `history` that may have committed. `lists` is the heap byte
/// range of the lists.
pub(super) fn transactions(history: &History, lists: &Range<u64>) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    for (attempt, is_retried) in history.attempts_with_retries() {
        if attempt.kind != TransactionKind::List || !attempt.completed || is_retried {
            continue;
        }
        let (mut reads, mut appends) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for access in &attempt.accesses {
            let (Access::Read(at, value) | Access::Write(at, value)) = *access;
            let word = (at - lists.start) / 8;
            let list = word / LIST_WORDS as u64;
            // The first word of a list is its length, which is not one of its values.
            let value = (!word.is_multiple_of(LIST_WORDS as u64)).then_some(value);
            match access {
                Access::Read(..) => reads.entry(list).or_default().extend(value),
                Access::Write(..) => appends.extend(value.map(|value| (list, value))),
            }
        }
        let commit_requested_at = (!appends.is_empty()).then_some(attempt.at);
        transactions.push(Transaction {
            session: attempt.incarnation,
            started_at: attempt.latest_requested_at.or(commit_requested_at),
            acked_at: history.reply(attempt).map(|(at, _)| at),
            reads,
            appends,
        });
    }
    transactions
}

/// Checks that `history` is strictly serializable.
pub(super) fn check(history: &[Transaction]) -> Result<(), Violation> {
    let orders = version_orders(history)?;
    let mut writers = BTreeMap::new();
    for (index, transaction) in history.iter().enumerate() {
        for (list, value) in &transaction.appends {
            writers.insert((*list, *value), index);
        }
    }
    let mut seen = BTreeSet::new();
    for (list, values) in &orders {
        seen.extend(values.iter().map(|value| (*list, *value)));
    }
    if let Some((list, value)) = seen.iter().find(|it| !writers.contains_key(*it)) {
        fail!("list {list} contains {value:x}, which was never appended");
    }
    // An unacknowledged transaction committed if its append was read. Otherwise it is ignored.
    let is_committed = |tx: &Transaction| {
        let mut appends = tx.appends.iter();
        tx.acked_at.is_some() || appends.any(|(list, value)| seen.contains(&(*list, *value)))
    };
    let mut committed: Vec<_> = history.iter().enumerate().collect();
    committed.retain(|(_, transaction)| is_committed(transaction));
    let mut graph = Graph {
        successors: vec![Vec::new(); history.len()],
    };
    for &(index, transaction) in &committed {
        for (list, read) in &transaction.reads {
            let order = &orders[list];
            if let Some(last) = read.last() {
                graph.add_edge(writers[&(*list, *last)], index);
            }
            // Add an rw edge to the writer of the first value that this read did not see. That
            // writer is either this transaction or a later one.
            if let Some(next) = order.get(read.len()) {
                graph.add_edge(index, writers[&(*list, *next)]);
            }
        }
        for (list, value) in &transaction.appends {
            let order = &orders[list];
            let at = order.iter().position(|other| other == value);
            require!(
                at.is_some() || transaction.acked_at.is_none(),
                "list {list} lost the acknowledged value {value:x}"
            );
            if let Some(next) = at.and_then(|at| order.get(at + 1)) {
                graph.add_edge(index, writers[&(*list, *next)]);
            }
        }
    }
    graph.add_order_edges(&committed);
    graph.find_cycle(history)
}

/// Infers the order of the values in each list. Every read must be a prefix of that order.
fn version_orders(history: &[Transaction]) -> Result<BTreeMap<u64, Vec<u64>>, Violation> {
    let mut orders = BTreeMap::<u64, Vec<u64>>::new();
    for transaction in history {
        for (list, read) in &transaction.reads {
            let mut found = read.clone();
            // An acknowledged append directly follows the values that its transaction read.
            let own = transaction.appends.get(list);
            found.extend(own.filter(|_| transaction.acked_at.is_some()));
            let order = orders.entry(*list).or_default();
            let common = order.iter().zip(&found).take_while(|(a, b)| a == b).count();
            require!(
                common == order.len().min(found.len()),
                "list {list} was read with both {:x} and {:x} at index {common}",
                order[common],
                found[common]
            );
            if found.len() > order.len() {
                *order = found;
            }
        }
    }
    Ok(orders)
}

/// The dependency graph. It has one node per transaction, followed by one per acknowledgment time.
struct Graph {
    successors: Vec<Vec<usize>>,
}

impl Graph {
    fn add_edge(&mut self, before: usize, after: usize) {
        if before != after {
            self.successors[before].push(after);
        }
    }

    /// Adds the edges for real-time order and session order between the `committed` transactions,
    /// which are paired with their nodes.
    fn add_order_edges(&mut self, committed: &[(usize, &Transaction)]) {
        let ack = |(index, tx): &(usize, &Transaction)| Some((tx.acked_at?, *index));
        let mut acks: Vec<_> = committed.iter().filter_map(ack).collect();
        acks.sort_unstable();
        let first = self.successors.len();
        self.successors.resize(first + acks.len(), Vec::new());
        for (position, (_, index)) in acks.iter().enumerate() {
            self.add_edge(*index, first + position);
            if position > 0 {
                self.add_edge(first + position - 1, first + position);
            }
        }
        let mut last = BTreeMap::new();
        for &(index, transaction) in committed {
            let started_at = transaction.started_at.unwrap_or(0);
            let before = acks.partition_point(|(acked_at, _)| *acked_at < started_at);
            if before > 0 {
                self.add_edge(first + before - 1, index);
            }
            if let Some(last) = last.insert(transaction.session, index) {
                self.add_edge(last, index);
            }
        }
    }

    /// Searches the graph depth first. An edge to a node on the current path closes a cycle.
    fn find_cycle(mut self, history: &[Transaction]) -> Result<(), Violation> {
        let mut is_on_path = vec![false; self.successors.len()];
        for start in 0..self.successors.len() {
            let mut path = vec![start];
            while let Some(&node) = path.last() {
                is_on_path[node] = true;
                // Removing each edge ensures that it is followed only once.
                match self.successors[node].pop() {
                    Some(next) if is_on_path[next] => {
                        let cycle = path.iter().skip_while(|node| **node != next);
                        let members = cycle.filter_map(|node| history.get(*node));
                        fail!("dependency cycle: {:x?}", Vec::from_iter(members));
                    }
                    Some(next) => path.push(next),
                    None => {
                        is_on_path[node] = false;
                        path.pop();
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a transaction. An `acked_at` of 0 means that it was not acknowledged.
    fn transaction(
        session: u64,
        (started_at, acked_at): (u64, u64),
        reads: &[(u64, &[u64])],
        appends: &[(u64, u64)],
    ) -> Transaction {
        let reads = reads.iter().map(|(list, read)| (*list, read.to_vec()));
        Transaction {
            session,
            started_at: Some(started_at),
            acked_at: (acked_at > 0).then_some(acked_at),
            reads: reads.collect(),
            appends: appends.iter().copied().collect(),
        }
    }

    fn verdict(history: &[Transaction]) -> String {
        check(history).map_or_else(|violation| violation.to_string(), |()| "fine".to_owned())
    }

    #[test]
    fn accepts_serializable_history() {
        let history = [
            transaction(1, (1, 4), &[(0, &[])], &[(0, 7)]),
            transaction(2, (2, 5), &[(0, &[7]), (1, &[])], &[(0, 8), (1, 8)]),
            // This transaction is unacknowledged, but the last one reads its append.
            transaction(3, (2, 0), &[(1, &[8])], &[(1, 9)]),
            transaction(4, (3, 0), &[(1, &[8])], &[(1, 10)]),
            transaction(1, (6, 7), &[(0, &[7, 8]), (1, &[8, 9])], &[]),
        ];
        assert_eq!(verdict(&history), "fine");
    }

    #[test]
    fn detects_each_anomaly() {
        let first = transaction(1, (1, 2), &[(0, &[])], &[(0, 7)]);
        let second = transaction(2, (1, 3), &[(0, &[])], &[(0, 8)]);
        let lost_update = [first.clone(), second];
        assert!(verdict(&lost_update).contains("at index 0"));
        let stale_read = [first.clone(), transaction(2, (3, 4), &[(0, &[])], &[])];
        assert!(verdict(&stale_read).contains("dependency cycle"));
        let garbage_read = [first.clone(), transaction(2, (3, 4), &[(0, &[7, 9])], &[])];
        assert!(verdict(&garbage_read).contains("never appended"));
        let write_skew = [
            transaction(1, (1, 5), &[(0, &[]), (1, &[])], &[(0, 7)]),
            transaction(2, (1, 5), &[(0, &[]), (1, &[])], &[(1, 8)]),
        ];
        assert!(verdict(&write_skew).contains("dependency cycle"));
        let long_fork = [
            transaction(1, (1, 9), &[(0, &[])], &[(0, 7)]),
            transaction(2, (1, 9), &[(1, &[])], &[(1, 8)]),
            transaction(3, (1, 9), &[(0, &[7]), (1, &[])], &[]),
            transaction(4, (1, 9), &[(0, &[]), (1, &[8])], &[]),
        ];
        assert!(verdict(&long_fork).contains("dependency cycle"));
        let own_write_missed = [first, transaction(1, (0, 3), &[(0, &[])], &[])];
        assert!(verdict(&own_write_missed).contains("dependency cycle"));
    }
}
