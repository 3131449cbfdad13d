//! Backtracking search for a total order of all nodes, with memoization of dead-end prefixes.
//!
//! A node is enabled if all of its predecessors are in the prefix, and it overwrites no value that
//! another remaining node still has to read. Every reachable prefix therefore preserves the values
//! that the remaining nodes need. The possible continuations depend only on the set of nodes in the
//! prefix and not on their order, so each set is tried once. For the same reason, a read-only node
//! is appended as soon as it is enabled, because it cannot disable any other node.
//!
//! Sources: Wing and Gong, "Testing and verifying concurrent objects", JPDC 1993. For memoization:
//! Lowe, "Testing for linearizability", CCPE 2017. For prefixes of transactions: Biswas and Enea,
//! OOPSLA 2019.

use std::collections::{BTreeMap, BTreeSet};

use fixedbitset::FixedBitSet;

use super::nodes::Nodes;
use super::order::Order;
use super::{ORACLE, Register};
use crate::oracle::{Result, fail};

/// A prefix with several possible continuations.
struct ChoicePoint {
    length: usize,
    /// The untried continuations. The last one is tried first.
    choices: Vec<usize>,
}

/// Searches for an order of `nodes`. Returns `None` if that takes more than `steps_max` steps.
pub(super) fn search(nodes: &Nodes, order: &Order, steps_max: u64) -> Result<Option<Vec<usize>>> {
    let mut prefix = Prefix::new(nodes, order);
    let mut tried: BTreeSet<FixedBitSet> = BTreeSet::new();
    let mut stack: Vec<ChoicePoint> = Vec::new();
    for _ in 0..steps_max {
        prefix.place_readers();
        if prefix.placed.len() == nodes.0.len() {
            return Ok(Some(prefix.placed));
        }
        if tried.insert(prefix.set.clone()) {
            stack.push(ChoicePoint {
                length: prefix.placed.len(),
                choices: prefix.choices(),
            });
        }
        let next = loop {
            let Some(point) = stack.last_mut() else {
                fail!(
                    "no serial order explains the reads ({} prefixes tried)",
                    tried.len()
                );
            };
            if let Some(next) = point.choices.pop() {
                prefix.truncate(point.length);
                break next;
            }
            stack.pop();
        };
        prefix.push(next);
    }
    Ok(None)
}

/// The nodes that have been ordered so far.
struct Prefix<'a> {
    nodes: &'a Nodes,
    order: &'a Order<'a>,
    /// Number of readers of each value, keyed by register and writing node.
    readers: BTreeMap<(Register, usize), i32>,
    placed: Vec<usize>,
    set: FixedBitSet,
    /// Number of remaining nodes that read the current value of each register.
    pending_readers: BTreeMap<Register, i32>,
}

impl<'a> Prefix<'a> {
    fn new(nodes: &'a Nodes, order: &'a Order) -> Self {
        let mut readers = BTreeMap::new();
        for read in nodes.0.iter().flat_map(|node| &node.reads) {
            *readers.entry(*read).or_default() += 1;
        }
        Self {
            nodes,
            order,
            readers,
            placed: Vec::new(),
            set: FixedBitSet::with_capacity(nodes.0.len()),
            pending_readers: nodes.writers().into_keys().map(|r| (r, 0)).collect(),
        }
    }

    fn is_enabled(&self, index: usize) -> bool {
        let node = &self.nodes.0[index];
        let reads = |register| node.reads.range((register, 0)..=(register, usize::MAX));
        !self.set.contains(index)
            && self.order.before[index].is_subset(&self.set)
            && node.writes.iter().all(|&register| {
                self.pending_readers[&register] as usize == reads(register).count()
            })
    }

    /// Appends all enabled read-only nodes.
    fn place_readers(&mut self) {
        for index in 0..self.nodes.0.len() {
            if !self.nodes.0[index].is_update() && self.is_enabled(index) {
                self.push(index);
            }
        }
    }

    /// Returns the enabled nodes in descending order of their end times.
    fn choices(&self) -> Vec<usize> {
        let indices = 0..self.nodes.0.len();
        let mut choices: Vec<usize> = indices.filter(|index| self.is_enabled(*index)).collect();
        let end = |index: &usize| self.nodes.0[*index].end.unwrap_or(u64::MAX);
        choices.sort_by_key(|index| std::cmp::Reverse((end(index), *index)));
        choices
    }

    fn push(&mut self, index: usize) {
        self.update_pending(index, 1);
        self.set.insert(index);
        self.placed.push(index);
    }

    /// Removes all but the first `length` nodes.
    fn truncate(&mut self, length: usize) {
        for index in self.placed.split_off(length).into_iter().rev() {
            self.update_pending(index, -1);
            self.set.remove(index);
        }
    }

    /// Updates `pending_readers` when a node is appended (`sign` is 1) or removed (`sign` is -1).
    /// The node's reads stop being pending, and the reads of the values that it writes start to be.
    fn update_pending(&mut self, index: usize, sign: i32) {
        let node = &self.nodes.0[index];
        for (register, _) in &node.reads {
            *self.pending_readers.entry(*register).or_default() -= sign;
        }
        for &register in &node.writes {
            let readers = self.readers.get(&(register, index)).copied().unwrap_or(0);
            *self.pending_readers.entry(register).or_default() += sign * readers;
        }
    }
}
