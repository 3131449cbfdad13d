//! Looks for an order of all places, one prefix after the other, and remembers prefixes that lead
//! nowhere.
//!
//! A place may come next if everything that must precede it is there, and if it overwrites no
//! register whose present value somebody else has yet to read. So in every prefix that is reached,
//! whoever is still to come finds its values where it needs them; what may follow depends on which
//! places are in the prefix and not on their order, and each set need be tried once. For the same
//! reason a place that only reads is taken as soon as it may be: it stands in nobody's way.
//!
//! Source: Wing and Gong, "Testing and verifying concurrent objects", JPDC 1993; remembering the
//! sets, Lowe, "Testing for linearizability", CCPE 2017; prefixes of transactions, Biswas and Enea,
//! OOPSLA 2019.

use std::collections::{BTreeMap, BTreeSet};

use super::Register;
use super::nodes::Nodes;
use super::order::{NodeSet, Order};

/// What came of a search.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SearchResult {
    /// All places, in an order that explains everything.
    Order(Vec<usize>),
    /// There is no such order.
    Impossible { prefixes: usize },
    /// There may be one.
    StepLimit,
}

/// A prefix that has several continuations.
struct ChoicePoint {
    length: usize,
    /// Those not tried yet; the last is tried first.
    choices: Vec<usize>,
}

/// Searches for an order of `nodes` in at most `steps_max` steps.
pub(super) fn search(nodes: &Nodes, order: &Order, steps_max: u64) -> SearchResult {
    let mut prefix = Prefix::new(nodes, order);
    let mut tried: BTreeSet<NodeSet> = BTreeSet::new();
    let mut stack: Vec<ChoicePoint> = Vec::new();
    for _ in 0..steps_max {
        prefix.place_readers();
        if prefix.placed.len() == nodes.0.len() {
            return SearchResult::Order(prefix.placed);
        }
        if tried.insert(prefix.set.clone()) {
            stack.push(ChoicePoint {
                length: prefix.placed.len(),
                choices: prefix.choices(),
            });
        }
        let next = loop {
            let Some(point) = stack.last_mut() else {
                let prefixes = tried.len();
                return SearchResult::Impossible { prefixes };
            };
            if let Some(next) = point.choices.pop() {
                prefix.truncate(point.length);
                break next;
            }
            stack.pop();
        };
        prefix.push(next);
    }
    SearchResult::StepLimit
}

/// The places that have been put in order so far.
struct Prefix<'a> {
    nodes: &'a Nodes,
    order: &'a Order,
    /// How many read what a place wrote into a register.
    readers: BTreeMap<(Register, usize), u32>,
    placed: Vec<usize>,
    set: NodeSet,
    /// Places still to come that read what each register now holds.
    pending_readers: BTreeMap<Register, u32>,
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
            set: NodeSet::empty(nodes.0.len()),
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

    /// Takes all that only read and may come.
    fn place_readers(&mut self) {
        for index in 0..self.nodes.0.len() {
            if !self.nodes.0[index].is_update() && self.is_enabled(index) {
                self.push(index);
            }
        }
    }

    /// What may come next, the one that ended first last.
    fn choices(&self) -> Vec<usize> {
        let indices = 0..self.nodes.0.len();
        let mut choices: Vec<usize> = indices.filter(|index| self.is_enabled(*index)).collect();
        let end = |index: &usize| self.nodes.0[*index].end.unwrap_or(u64::MAX);
        choices.sort_by_key(|index| std::cmp::Reverse((end(index), *index)));
        choices
    }

    fn push(&mut self, index: usize) {
        self.update_pending(index, |pending_readers, read, new_readers| {
            *pending_readers = *pending_readers - read + new_readers
        });
        self.set.insert(index);
        self.placed.push(index);
    }

    /// Takes back all but the first `length` places.
    fn truncate(&mut self, length: usize) {
        for index in self.placed.split_off(length).into_iter().rev() {
            self.update_pending(index, |pending_readers, read, new_readers| {
                *pending_readers = *pending_readers + read - new_readers
            });
            self.set.remove(index);
        }
    }

    /// Changes what is awaited of each register that a place reads or writes, given how many of its
    /// values the place reads and how many will read what it writes.
    fn update_pending(&mut self, index: usize, change: impl Fn(&mut u32, u32, u32)) {
        let node = &self.nodes.0[index];
        for (register, _) in &node.reads {
            change(self.pending_readers.entry(*register).or_default(), 1, 0);
        }
        for &register in &node.writes {
            let new_readers = self.readers.get(&(register, index)).copied().unwrap_or(0);
            change(
                self.pending_readers.entry(register).or_default(),
                0,
                new_readers,
            );
        }
    }
}
