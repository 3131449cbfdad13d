//! Derives precedence constraints from the reads-from relation, real time and session order, and
//! propagates them to a fixed point. A cycle refutes the history.
//!
//! If R read a register from W, every other writer X of that register precedes W or follows R:
//!
//! ```text
//!   W before X  ==>  R before X        X before R  ==>  X before W
//! ```
//!
//! Source: Papadimitriou's polygraphs (JACM 1979); the deduction as in Tan et al., "Cobra: making
//! transactional key-value stores verifiably serializable", OSDI 2020.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use fixedbitset::FixedBitSet;

use super::nodes::{INITIAL_NODE, Node, Nodes};
use super::{ORACLE, Register};
use crate::oracle::{Result, Violation};

/// The reason why one node must precede another.
#[derive(Debug, Clone, Copy)]
enum EdgeReason {
    Initial,
    ReadFrom(Register),
    RealTime,
    LatestSnapshot,
    Session,
    /// The first node read a value that the second one overwrote.
    AntiDependency(Register),
    /// A reader that follows the first node saw the second node's value of the register.
    WriteOrder(Register),
}

impl fmt::Display for EdgeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Initial => write!(f, "precedes"),
            Self::ReadFrom(register) => write!(f, "wrote the value of {register:#x} read by"),
            Self::RealTime => write!(f, "ended before the start of"),
            Self::LatestSnapshot => {
                f.write_str("was acknowledged before the latest snapshot was requested by")
            }
            Self::Session => write!(f, "precedes in its session"),
            Self::AntiDependency(at) => write!(f, "read a value of {at:#x} overwritten by"),
            Self::WriteOrder(at) => write!(f, "wrote a value of {at:#x} overwritten by"),
        }
    }
}

/// A transitively closed partial order of all nodes.
#[derive(Debug)]
pub(super) struct Order<'a> {
    nodes: &'a Nodes,
    pub(super) before: Vec<FixedBitSet>,
    after: Vec<FixedBitSet>,
    /// The direct constraints with their reasons. All others follow by transitivity.
    edges: Vec<(usize, usize, EdgeReason)>,
}

impl<'a> Order<'a> {
    /// Derives all known constraints on the order of `nodes`.
    pub(super) fn deduce(nodes: &'a Nodes) -> Result<Self> {
        let count = nodes.0.len();
        let mut order = Self {
            nodes,
            before: vec![FixedBitSet::with_capacity(count); count],
            after: vec![FixedBitSet::with_capacity(count); count],
            edges: Vec::new(),
        };
        for index in 1..count {
            order.add_edge(INITIAL_NODE, index, EdgeReason::Initial)?;
        }
        order.add_time_edges()?;
        for (index, node) in nodes.0.iter().enumerate() {
            for &(register, writer) in &node.reads {
                order.add_edge(writer, index, EdgeReason::ReadFrom(register))?;
            }
        }
        let writers = nodes.writers();
        while order.propagate(&writers)? {}
        Ok(order)
    }

    /// Adds the real-time and session edges. Nodes are sorted by begin time, so only lower indices
    /// can have ended. The latest ends are added first, because they often imply the earlier ones.
    fn add_time_edges(&mut self) -> Result<()> {
        let nodes = self.nodes;
        let mut ended: Vec<usize> = (1..nodes.0.len()).collect();
        ended.retain(|&index| nodes.0[index].end.is_some());
        ended.sort_by_key(|&index| std::cmp::Reverse(nodes.0[index].end));
        for (index, node) in nodes.0.iter().enumerate().skip(1) {
            for &earlier in ended.iter().filter(|earlier| **earlier < index) {
                if let Some(reason) = time_constraint(&nodes.0[earlier], node) {
                    self.add_edge(earlier, index, reason)?;
                }
            }
        }
        Ok(())
    }

    /// Applies the reads-from rules once. Returns whether any edge was added.
    fn propagate(&mut self, writers: &BTreeMap<Register, Vec<usize>>) -> Result<bool> {
        let nodes = self.nodes;
        let known = self.edges.len();
        for (reader, node) in nodes.0.iter().enumerate() {
            for &(register, writer) in &node.reads {
                for &other in &writers[&register] {
                    if other == writer || other == reader {
                        continue;
                    }
                    if self.after[writer].contains(other) {
                        self.add_edge(reader, other, EdgeReason::AntiDependency(register))?;
                    }
                    if self.before[reader].contains(other) {
                        self.add_edge(other, writer, EdgeReason::WriteOrder(register))?;
                    }
                }
            }
        }
        Ok(self.edges.len() > known)
    }

    /// Adds the constraint that `first` precedes `second`, and updates the transitive closure.
    fn add_edge(&mut self, first: usize, second: usize, why: EdgeReason) -> Result<()> {
        if self.after[first].contains(second) {
            return Ok(());
        }
        self.edges.push((first, second, why));
        if first == second || self.after[second].contains(first) {
            return Err(self.cycle(first, second));
        }
        let mut earlier = self.before[first].clone();
        earlier.insert(first);
        let mut later = self.after[second].clone();
        later.insert(second);
        for index in earlier.ones() {
            self.after[index].union_with(&later);
        }
        for index in later.ones() {
            self.before[index].union_with(&earlier);
        }
        Ok(())
    }

    /// Describes the cycle that the edge from `first` to `second` has closed, using a breadth-first
    /// search for the shortest path from `second` to `first`.
    fn cycle(&self, first: usize, second: usize) -> Violation {
        let mut incoming_edge: Vec<Option<usize>> = vec![None; self.before.len()];
        let mut queue = VecDeque::from([second]);
        while let Some(index) = queue.pop_front().filter(|index| *index != first) {
            for (edge, &(from, to, _)) in self.edges.iter().enumerate() {
                if from == index && to != second && incoming_edge[to].is_none() {
                    incoming_edge[to] = Some(edge);
                    queue.push_back(to);
                }
            }
        }
        let name = |index: usize| match self.nodes.0[index].source {
            Some(source) => format!("transaction {source}"),
            None => "the initial state".to_owned(),
        };
        let mut steps = Vec::new();
        let mut at = first;
        while let Some(edge) = incoming_edge[at].filter(|_| at != second) {
            let (from, _, reason) = self.edges[edge];
            steps.push(format!("{} {reason}", name(from)));
            at = from;
        }
        steps.reverse();
        let closing = self.edges.last().map_or(EdgeReason::Initial, |edge| edge.2);
        steps.push(format!("{} {closing} {}", name(first), name(second)));
        Violation::new(ORACLE, format!("no order is possible: {}", steps.join(" ")))
    }
}

/// Returns the reason why `earlier` must precede `node` by real time or session order, if any.
fn time_constraint(earlier: &Node, node: &Node) -> Option<EdgeReason> {
    let ended_before = |time| earlier.end.is_some_and(|end| end < time);
    let follows = earlier.session == node.session && earlier.end.is_some_and(|e| e <= node.begin);
    if follows {
        return Some(EdgeReason::Session);
    }
    if node.is_update() && ended_before(node.begin) {
        return Some(EdgeReason::RealTime);
    }
    let requested_later = node.latest_requested_at.is_some_and(ended_before);
    (requested_later && earlier.is_update()).then_some(EdgeReason::LatestSnapshot)
}
