//! Whether some order of all transactions explains what they saw of lists that only grow: decided from the histories
//! alone, without the log or a commit number, which the other oracles believe.
//!
//! A read list tells who has appended before and in which order. From that follows which transaction comes before
//! which, and so does who had been answered when another one began. A cycle is a violation of strict
//! serializability, and names its members (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations", VLDB 2020).
//!
//! | edge | because |
//! |---|---|
//! | wr | it saw the other's value |
//! | ww | its value stands behind the other's |
//! | rw | it did not see the other's value, which stands behind what it saw |
//! | time | the other had been answered when it asked |
//! | session | the same station did one after the other |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use plurix_sim::oracle::Violation;

use super::demand;
use super::evidence::History;
use crate::history::{Access, Attempt, TransactionKind};
use crate::tables::LIST_WORDS;

const ORACLE: &str = "list-append";

/// A transaction on lists, as its program saw it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transaction {
    /// Its station's life.
    pub(super) session: u64,
    /// All that had been answered then comes before it.
    pub(super) started_at: Option<u64>,
    /// When it was answered; `None` if it was not.
    pub(super) acked_at: Option<u64>,
    /// What it saw of each list,
    pub(super) reads: BTreeMap<u64, Vec<u64>>,
    /// and what it has appended.
    pub(super) appends: BTreeMap<u64, u64>,
}

/// All that was done to lists since the run began.
#[derive(Debug, Default)]
pub(super) struct ListAppend(Vec<Transaction>);

impl ListAppend {
    /// Takes the next piece of a history. `lists` are the bytes of the heap where the lists are.
    pub(super) fn add(&mut self, history: &History, lists: &Range<u64>) {
        let attempts: Vec<_> = history.attempts().collect();
        for (index, attempt) in attempts.iter().enumerate() {
            let next = attempts.get(index + 1);
            let is_retried = next.is_some_and(|next| next.transaction == attempt.transaction);
            if attempt.kind != TransactionKind::List || !attempt.completed || is_retried {
                continue;
            }
            let (reads, appends) = list_operations(attempt, lists);
            self.0.push(Transaction {
                session: attempt.incarnation,
                started_at: attempt
                    .latest_requested_at
                    .or((!appends.is_empty()).then_some(attempt.at)),
                acked_at: history.acked_at(attempt.number),
                reads,
                appends,
            });
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Judges all.
    pub(super) fn check(&self) -> Result<(), Violation> {
        check(&self.0)
    }
}

/// What an attempt has read and appended, by the number of the list.
fn list_operations(
    attempt: &Attempt,
    lists: &Range<u64>,
) -> (BTreeMap<u64, Vec<u64>>, BTreeMap<u64, u64>) {
    let (mut reads, mut appends) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
    for access in &attempt.accesses {
        let (Access::Read(at, _) | Access::Write(at, _)) = access;
        let word = (at - lists.start) / 8;
        let (list, is_length) = (
            word / LIST_WORDS as u64,
            word.is_multiple_of(LIST_WORDS as u64),
        );
        match access {
            Access::Read(..) if is_length => {
                reads.entry(list).or_default();
            }
            Access::Read(_, value) => reads.entry(list).or_default().push(*value),
            Access::Write(..) if is_length => {}
            Access::Write(_, value) => {
                appends.insert(list, *value);
            }
        }
    }
    (reads, appends)
}

/// Decides whether an order explains these transactions.
pub(super) fn check(history: &[Transaction]) -> Result<(), Violation> {
    let orders = version_orders(history)?;
    let mut writers = BTreeMap::new();
    for (index, transaction) in history.iter().enumerate() {
        for (list, value) in &transaction.appends {
            writers.insert((*list, *value), index);
        }
    }
    let seen: BTreeSet<_> = orders
        .iter()
        .flat_map(|(list, values)| values.iter().map(|value| (*list, *value)))
        .collect();
    for (list, value) in &seen {
        demand!(
            writers.contains_key(&(*list, *value)),
            ORACLE,
            "list {list} has {value:x}, which nobody has appended"
        );
    }
    // Who was not answered has happened if somebody saw it; else nothing can be said of it.
    let is_committed = |tx: &Transaction| {
        let mut appends = tx.appends.iter();
        tx.acked_at.is_some() || appends.any(|(list, value)| seen.contains(&(*list, *value)))
    };
    let mut graph = Graph::new(history.len());
    for (index, transaction) in history
        .iter()
        .enumerate()
        .filter(|(_, tx)| is_committed(tx))
    {
        for (list, read) in &transaction.reads {
            let order = &orders[list];
            if let Some(last) = read.last() {
                graph.add_edge(writers[&(*list, *last)], index);
            }
            // Its own value is the next, or that of whoever came later.
            if let Some(next) = order.get(read.len()) {
                graph.add_edge(index, writers[&(*list, *next)]);
            }
        }
        for (list, value) in &transaction.appends {
            let order = &orders[list];
            let at = order.iter().position(|other| other == value);
            demand!(
                at.is_some() || transaction.acked_at.is_none(),
                ORACLE,
                "list {list} has lost {value:x}, which was answered"
            );
            if let Some(next) = at.and_then(|at| order.get(at + 1)) {
                graph.add_edge(index, writers[&(*list, *next)]);
            }
        }
    }
    graph.add_order_edges(history, &is_committed);
    graph.find_cycle(history)
}

/// In which order each list has its values: what was read of it must be the beginning of that.
fn version_orders(history: &[Transaction]) -> Result<BTreeMap<u64, Vec<u64>>, Violation> {
    let mut orders = BTreeMap::<u64, Vec<u64>>::new();
    for transaction in history {
        for (list, read) in &transaction.reads {
            let mut found = read.clone();
            // What it has appended stands behind what it saw, if that has happened.
            let own = transaction.appends.get(list);
            found.extend(own.filter(|_| transaction.acked_at.is_some()));
            let order = orders.entry(*list).or_default();
            let common = order.iter().zip(&found).take_while(|(a, b)| a == b).count();
            demand!(
                common == order.len().min(found.len()),
                ORACLE,
                "list {list} was seen with {:x} and with {:x} in place {common}",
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

/// Who comes before whom. Behind the transactions there is a node for each moment at which one was answered.
struct Graph {
    successors: Vec<Vec<usize>>,
    transactions: usize,
}

impl Graph {
    fn new(transactions: usize) -> Self {
        Self {
            successors: vec![Vec::new(); transactions],
            transactions,
        }
    }

    fn add_edge(&mut self, before: usize, after: usize) {
        if before != after {
            self.successors[before].push(after);
        }
    }

    /// Adds what follows from time, and from the order in which each station did things.
    fn add_order_edges(
        &mut self,
        history: &[Transaction],
        is_committed: &dyn Fn(&Transaction) -> bool,
    ) {
        let acks = history.iter().enumerate();
        let acks = acks.filter_map(|(index, tx)| Some((tx.acked_at?, index)));
        let mut acks: Vec<_> = acks.collect();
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
        for (index, transaction) in history
            .iter()
            .enumerate()
            .filter(|(_, tx)| is_committed(tx))
        {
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

    /// Takes away whoever has nobody before it, again and again (Kahn, "Topological sorting of large networks",
    /// CACM 1962). What is left has a cycle.
    fn find_cycle(&self, history: &[Transaction]) -> Result<(), Violation> {
        let mut in_degree = vec![0; self.successors.len()];
        self.successors
            .iter()
            .flatten()
            .for_each(|node| in_degree[*node] += 1);
        let free = |node: &usize| in_degree[*node] == 0;
        let mut ready: VecDeque<_> = (0..in_degree.len()).filter(free).collect();
        while let Some(node) = ready.pop_front() {
            for next in &self.successors[node] {
                in_degree[*next] -= 1;
                if in_degree[*next] == 0 {
                    ready.push_back(*next);
                }
            }
        }
        let Some(start) = in_degree.iter().position(|count| *count > 0) else {
            return Ok(());
        };
        // Each that is left has one before it that is left, too: backwards there is no end.
        let predecessor = |node: usize| {
            let mut others = 0..self.successors.len();
            let is_predecessor =
                |other: &usize| in_degree[*other] > 0 && self.successors[*other].contains(&node);
            others.find(is_predecessor).unwrap_or(node)
        };
        let mut path = vec![start];
        let cycle = loop {
            let previous = predecessor(path[path.len() - 1]);
            if let Some(at) = path.iter().position(|node| *node == previous) {
                break path.split_off(at);
            }
            path.push(previous);
        };
        let members = cycle.iter().rev().filter(|node| **node < self.transactions);
        let members: Vec<_> = members.map(|node| &history[*node]).collect();
        demand!(false, ORACLE, "no order explains {members:x?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asked and answered at these times; saw these lists, and appended this to some.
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
            // Nobody was told of this one, and one saw it.
            transaction(3, (2, 0), &[(1, &[8])], &[(1, 9)]),
            transaction(4, (3, 0), &[(1, &[8])], &[(1, 10)]),
            transaction(1, (6, 7), &[(0, &[7, 8]), (1, &[8, 9])], &[]),
        ];
        assert_eq!(verdict(&history), "fine");
    }

    #[test]
    fn detects_each_anomaly() {
        let first = transaction(1, (1, 2), &[(0, &[])], &[(0, 7)]);
        let lost_update = [
            first.clone(),
            transaction(2, (1, 3), &[(0, &[])], &[(0, 8)]),
        ];
        assert!(verdict(&lost_update).contains("in place 0"));
        let stale_read = [first.clone(), transaction(2, (3, 4), &[(0, &[])], &[])];
        assert!(verdict(&stale_read).contains("no order"));
        let garbage_read = [first.clone(), transaction(2, (3, 4), &[(0, &[7, 9])], &[])];
        assert!(verdict(&garbage_read).contains("nobody has appended"));
        let write_skew = [
            transaction(1, (1, 5), &[(0, &[]), (1, &[])], &[(0, 7)]),
            transaction(2, (1, 5), &[(0, &[]), (1, &[])], &[(1, 8)]),
        ];
        assert!(verdict(&write_skew).contains("no order"));
        let long_fork = [
            transaction(1, (1, 9), &[(0, &[])], &[(0, 7)]),
            transaction(2, (1, 9), &[(1, &[])], &[(1, 8)]),
            transaction(3, (1, 9), &[(0, &[7]), (1, &[])], &[]),
            transaction(4, (1, 9), &[(0, &[]), (1, &[8])], &[]),
        ];
        assert!(verdict(&long_fork).contains("no order"));
        let own_write_missed = [first, transaction(1, (0, 3), &[(0, &[])], &[])];
        assert!(verdict(&own_write_missed).contains("no order"));
    }
}
