//! What must come before what: by who read from whom, by real time, by session, and by what follows
//! from these, until nothing more follows. A cycle refutes the history.
//!
//! If R read a register that W wrote, then any other writer X of it comes before W or after R:
//!
//! ```text
//!   W before X  ==>  R before X        X before R  ==>  X before W
//! ```
//!
//! Source: Papadimitriou's polygraphs (JACM 1979); the deduction as in Tan et al., "Cobra: making
//! transactional key-value stores verifiably serializable", OSDI 2020.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use super::nodes::{INITIAL_NODE, Node, Nodes};
use super::{Register, violation};
use crate::oracle::Violation;

/// A set of places.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeSet(Vec<u64>);

impl NodeSet {
    pub(super) fn empty(count: usize) -> Self {
        Self(vec![0; count.div_ceil(64)])
    }

    pub(super) fn insert(&mut self, index: usize) {
        self.0[index / 64] |= 1 << (index % 64);
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.0[index / 64] &= !(1 << (index % 64));
    }

    pub(super) fn contains(&self, index: usize) -> bool {
        self.0[index / 64] >> (index % 64) & 1 == 1
    }

    pub(super) fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(a, b)| a & !b == 0)
    }

    fn union_with(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(a, b)| *a |= b);
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        let indices = 0..self.0.len() * 64;
        indices.filter(|index| self.contains(*index))
    }
}

/// Why one comes before another.
#[derive(Debug, Clone, Copy)]
enum EdgeReason {
    Initial,
    ReadFrom(Register),
    RealTime,
    LatestSnapshot,
    Session,
    /// It read what the other one overwrote.
    AntiDependency(Register),
    /// The other one's value was read when this one's was gone.
    WriteOrder(Register),
}

impl fmt::Display for EdgeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Initial => write!(f, "is the beginning, before"),
            Self::ReadFrom(register) => write!(f, "wrote {register:#x} as read by"),
            Self::RealTime => write!(f, "ended before the begin of"),
            Self::LatestSnapshot => write!(f, "was answered before the newest was asked for by"),
            Self::Session => write!(f, "is in its session before"),
            Self::AntiDependency(register) => write!(f, "read {register:#x} as it was before"),
            Self::WriteOrder(register) => write!(f, "wrote {register:#x} for a reader after"),
        }
    }
}

/// A partial order of all places, closed under what follows from it.
#[derive(Debug)]
pub(super) struct Order {
    pub(super) before: Vec<NodeSet>,
    after: Vec<NodeSet>,
    /// What was found, each with its reason; the rest follows.
    edges: Vec<(usize, usize, EdgeReason)>,
}

impl Order {
    /// Everything that is known of the order of `nodes`.
    pub(super) fn deduce(nodes: &Nodes) -> Result<Self, Violation> {
        let count = nodes.0.len();
        let mut order = Self {
            before: vec![NodeSet::empty(count); count],
            after: vec![NodeSet::empty(count); count],
            edges: Vec::new(),
        };
        for index in 1..count {
            order.add_edge(nodes, INITIAL_NODE, index, EdgeReason::Initial)?;
        }
        order.add_time_edges(nodes)?;
        for (index, node) in nodes.0.iter().enumerate() {
            for &(register, writer) in &node.reads {
                order.add_edge(nodes, writer, index, EdgeReason::ReadFrom(register))?;
            }
        }
        let writers = nodes.writers();
        while order.propagate(nodes, &writers)? {}
        Ok(order)
    }

    /// Real time and sessions. Places are in order of their begin, so only lower ones can be over.
    /// The latest ends come first: what ended earlier often follows.
    fn add_time_edges(&mut self, nodes: &Nodes) -> Result<(), Violation> {
        let mut ended: Vec<usize> = (1..nodes.0.len()).collect();
        ended.retain(|&index| nodes.0[index].end.is_some());
        ended.sort_by_key(|&index| std::cmp::Reverse(nodes.0[index].end));
        for (index, node) in nodes.0.iter().enumerate().skip(1) {
            for &earlier in ended.iter().filter(|earlier| **earlier < index) {
                if let Some(reason) = time_constraint(&nodes.0[earlier], node) {
                    self.add_edge(nodes, earlier, index, reason)?;
                }
            }
        }
        Ok(())
    }

    /// One pass over what follows from who read what; returns whether it found anything new.
    fn propagate(
        &mut self,
        nodes: &Nodes,
        writers: &BTreeMap<Register, Vec<usize>>,
    ) -> Result<bool, Violation> {
        let known = self.edges.len();
        for (reader, node) in nodes.0.iter().enumerate() {
            for &(register, writer) in &node.reads {
                for &other in &writers[&register] {
                    if other == writer || other == reader {
                        continue;
                    }
                    if self.after[writer].contains(other) {
                        self.add_edge(nodes, reader, other, EdgeReason::AntiDependency(register))?;
                    }
                    if self.before[reader].contains(other) {
                        self.add_edge(nodes, other, writer, EdgeReason::WriteOrder(register))?;
                    }
                }
            }
        }
        Ok(self.edges.len() > known)
    }

    /// Notes that `first` comes before `second`, and what follows.
    fn add_edge(
        &mut self,
        nodes: &Nodes,
        first: usize,
        second: usize,
        reason: EdgeReason,
    ) -> Result<(), Violation> {
        if self.after[first].contains(second) {
            return Ok(());
        }
        self.edges.push((first, second, reason));
        if first == second || self.after[second].contains(first) {
            return Err(self.cycle(nodes, first, second));
        }
        let mut earlier = self.before[first].clone();
        earlier.insert(first);
        let mut later = self.after[second].clone();
        later.insert(second);
        for index in earlier.iter() {
            self.after[index].union_with(&later);
        }
        for index in later.iter() {
            self.before[index].union_with(&earlier);
        }
        Ok(())
    }

    /// The contradiction that the newest edge, from `first` to `second`, has closed: the shortest
    /// way from `second` back to `first`, found breadth first.
    fn cycle(&self, nodes: &Nodes, first: usize, second: usize) -> Violation {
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
        let name = |index: usize| match nodes.0[index].source {
            Some(source) => format!("transaction {source}"),
            None => "the beginning".to_owned(),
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
        violation(format_args!("no order is possible: {}", steps.join(" ")))
    }
}

/// Why `earlier`, of which nothing is known but its times and its session, comes before `node`.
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
