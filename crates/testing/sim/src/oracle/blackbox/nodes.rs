//! Builds the nodes to be ordered: one for each update that took effect, and one for the reads of
//! any other transaction. Node 0 is the initial state, which writes zero to every register.

use std::collections::{BTreeMap, BTreeSet};

use super::{Instant, ORACLE, OrderEntry, Outcome, Register, Transaction, Value};
use crate::oracle::{Result, fail, require};

/// Index of the node that represents the initial state.
pub(super) const INITIAL_NODE: usize = 0;

/// One element of the serial order.
#[derive(Debug, Default)]
pub(super) struct Node {
    /// Index of the transaction in the history, or `None` for the initial node.
    pub(super) source: Option<usize>,
    pub(super) session: u64,
    pub(super) begin: Instant,
    /// The time by which the node had taken effect, or `None` if its outcome is unknown.
    pub(super) end: Option<Instant>,
    pub(super) latest_requested_at: Option<Instant>,
    /// The registers read, each with the node that wrote the observed value.
    pub(super) reads: BTreeSet<(Register, usize)>,
    /// The registers written. Empty for a read-only node.
    pub(super) writes: BTreeSet<Register>,
}

impl Node {
    pub(super) fn is_update(&self) -> bool {
        !self.writes.is_empty()
    }
}

/// The initial node, followed by the history's nodes in order of their begin times.
#[derive(Debug)]
pub(super) struct Nodes(pub(super) Vec<Node>);

/// The transaction that wrote a value.
#[derive(Debug, Clone, Copy)]
struct Writer {
    transaction: usize,
    /// Whether this is the transaction's final value for the register.
    last: bool,
}

/// The index of a transaction, and whether the node represents its update or only its reads.
type Source = (usize, bool);
type Writers = BTreeMap<(Register, Value), Writer>;

impl Nodes {
    pub(super) fn new(history: &[Transaction]) -> Result<Self> {
        let writers = writers(history)?;
        let observed = observed_writers(history, &writers)?;
        let mut sources: Vec<Source> = Vec::new();
        for (index, transaction) in history.iter().enumerate() {
            let is_update = match transaction.outcome {
                Outcome::Committed => !transaction.writes.is_empty(),
                Outcome::Unknown => observed.contains(&index),
                Outcome::Aborted => false,
            };
            let is_known = is_update && transaction.outcome == Outcome::Committed;
            let has_read_node = !transaction.reads.is_empty() && !is_known;
            sources.extend(has_read_node.then_some((index, false)));
            sources.extend(is_update.then_some((index, true)));
        }
        sources.sort_by_key(|&(index, _)| (history[index].begin, history[index].end, index));
        let updates = sources.iter().copied().zip(1..);
        let updates: BTreeMap<usize, usize> = updates
            .filter_map(|((index, is_update), node)| is_update.then_some((index, node)))
            .collect();
        let resolve_read = |read: &(Register, Value)| {
            let writer = writers.get(read).map(|it| updates[&it.transaction]);
            (read.0, writer.unwrap_or(INITIAL_NODE))
        };
        let mut nodes = vec![initial_node(history)];
        nodes.extend(sources.into_iter().map(|(index, is_update)| {
            let transaction = &history[index];
            let written = transaction.writes.iter().filter(|_| is_update);
            let open = is_update && transaction.outcome == Outcome::Unknown;
            Node {
                source: Some(index),
                session: transaction.session,
                begin: transaction.begin,
                end: (!open).then_some(transaction.end),
                latest_requested_at: transaction.latest_requested_at,
                reads: transaction.reads.iter().map(resolve_read).collect(),
                writes: written.map(|(register, _)| *register).collect(),
            }
        }));
        Ok(Self(nodes))
    }

    /// Converts an order of nodes into an order of transactions.
    pub(super) fn to_transactions(&self, order: &[usize]) -> Vec<OrderEntry> {
        let nodes = order.iter().map(|&node| &self.0[node]);
        let entries = nodes.filter_map(|node| {
            Some(OrderEntry {
                transaction: node.source?,
                took_effect: node.is_update(),
            })
        });
        entries.collect()
    }

    /// Returns the nodes that write each register.
    pub(super) fn writers(&self) -> BTreeMap<Register, Vec<usize>> {
        let mut writers: BTreeMap<Register, Vec<usize>> = BTreeMap::new();
        for (index, node) in self.0.iter().enumerate() {
            for &register in &node.writes {
                writers.entry(register).or_default().push(index);
            }
        }
        writers
    }
}

fn initial_node(history: &[Transaction]) -> Node {
    let touched = history.iter().flat_map(|it| [&it.reads, &it.writes]);
    Node {
        end: Some(0),
        writes: touched.flatten().map(|(register, _)| *register).collect(),
        ..Node::default()
    }
}

fn writers(history: &[Transaction]) -> Result<Writers> {
    let mut writers = Writers::new();
    for (transaction, entry) in history.iter().enumerate() {
        for (at, &(register, value)) in entry.writes.iter().enumerate() {
            let last = entry.writes[at + 1..].iter().all(|(r, _)| *r != register);
            let before = writers.insert((register, value), Writer { transaction, last });
            if let Some(before) = before {
                fail!(
                    "transactions {} and {transaction} both wrote {value:#x} into register \
                     {register:#x}; values must be unique",
                    before.transaction
                );
            }
            require!(
                value != 0,
                "transaction {transaction} wrote zero, which is reserved for the initial value"
            );
        }
    }
    Ok(writers)
}

/// Returns the transactions whose writes were read. The reads of aborted transactions count too,
/// because they must also see a consistent heap.
fn observed_writers(history: &[Transaction], writers: &Writers) -> Result<BTreeSet<usize>> {
    let mut observed = BTreeSet::new();
    for (reader, transaction) in history.iter().enumerate() {
        for &(register, value) in transaction.reads.iter().filter(|(_, value)| *value != 0) {
            let Some(writer) = writers.get(&(register, value)) else {
                fail!(
                    "transaction {reader} read {value:#x} from register {register:#x}, which \
                     no transaction wrote there"
                );
            };
            let from = writer.transaction;
            require!(
                history[from].outcome != Outcome::Aborted,
                "transaction {reader} read {value:#x} from register {register:#x}, written by \
                 transaction {from}, which aborted"
            );
            require!(
                writer.last,
                "transaction {reader} read {value:#x} from register {register:#x}, which \
                 transaction {from} overwrote before its end"
            );
            observed.insert(from);
        }
    }
    Ok(observed)
}
