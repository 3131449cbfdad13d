//! The heap's collections behave like those of the standard library.
//!
//! The operations of all committed transactions are replayed on standard collections in commit
//! order, and must return the results that the programs received. A read-only transaction,
//! including the final read of everything, must match the state at its snapshot.
//!
//! Source: `plurix::collections`. The check is linearizability with a known commit order (Herlihy
//! and Wing, "Linearizability: A Correctness Condition for Concurrent Objects", 1990).

pub(crate) mod unordered;

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::{CommitId, CommitNumber, Incarnation};

use self::unordered::Unordered;
use super::{CommitPoint, Model, Violation, require};

const ORACLE: &str = "collections";
/// Number of tokens. Each token is in exactly one collection of the second group.
pub(crate) const TOKENS: u64 = 24;

/// Number of groups of collections. The first takes arbitrary operations, and the second holds
/// tokens that move between its collections.
pub(crate) const GROUPS: usize = 2;

/// One of the collections that hold tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Container {
    Vec,
    Map,
    Queue,
}

impl Container {
    pub(crate) const ALL: [Self; 3] = [Self::Vec, Self::Map, Self::Queue];
}

/// An operation on the collections within a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Push(u64),
    Pop,
    /// Sets the vector element at an index to a value.
    Set(u64, u64),
    Get(u64),
    SwapRemove(u64),
    Truncate(u64),
    /// Appends consecutive numbers to the vector: `(first, count)`.
    Extend(u64, u64),
    ReadVec,
    Insert(u64, u64),
    InsertBlindly(u64, u64),
    /// Inserts consecutive keys into the map: `(first, count)`.
    InsertRange(u64, u64),
    Remove(u64),
    RemoveRange(u64, u64),
    Find(u64),
    /// Reads a key range of the map: `(from, to, reverse)`.
    Range(u64, u64, bool),
    PopFirst,
    PopLast,
    ClearMap,
    Enqueue(u64),
    EnqueueMany(u64, u64),
    Dequeue,
    DequeueMany(u64),
    Peek,
    ReadQueue,
    /// Replaces the cell's value and returns the old one.
    Swap(u64),
    /// Replaces the cell's value without reading it.
    Store(u64),
    Load,
    Lengths,
    /// Moves a token from one collection to another.
    Move(Container, Container),
    /// Returns all tokens, sorted.
    Tokens,
    /// Returns all elements of the first group.
    ReadAll,
    /// An operation on the hash map, counter, string or byte buffer.
    Unordered(Unordered),
}

/// The result of an operation, encoded as words. An `Option` is zero words or one.
pub(crate) type OpResult = Vec<u64>;

/// The operations of one transaction, with their results.
pub(crate) type OpLog = Vec<(Operation, OpResult)>;

/// One group of standard collections, used as the reference model.
#[derive(Debug, Default)]
struct Group {
    vec: Vec<u64>,
    map: BTreeMap<u64, u64>,
    queue: VecDeque<u64>,
    cell: u64,
    unordered: unordered::Model,
}

/// The operations and results that the programs reported.
#[derive(Debug, Default)]
pub(crate) struct Collections {
    /// The operations of transactions that may have committed.
    updates: BTreeMap<CommitId, OpLog>,
    /// The operations of read-only transactions, by snapshot.
    read_only: BTreeMap<CommitPoint, Vec<(Incarnation, OpLog)>>,
}

impl Collections {
    /// Records the operations of an attempt that will commit under `id`. If it aborts first, the
    /// next attempt reuses the ID and replaces them.
    pub(crate) fn on_attempt(&mut self, id: CommitId, operations: OpLog) {
        self.updates.insert(id, operations);
    }

    /// Records that the attempt with `id` was read-only, with the snapshot `at`.
    pub(crate) fn on_read_only(&mut self, id: CommitId, at: CommitPoint) {
        if let Some(operations) = self.updates.remove(&id) {
            let seen = (id.incarnation, operations);
            self.read_only.entry(at).or_default().push(seen);
        }
    }

    /// Discards the reads that `incarnation` made from commit `first` on, because its commits were
    /// lost.
    pub(crate) fn on_commits_lost(&mut self, incarnation: Incarnation, first: CommitNumber) {
        let later = self
            .read_only
            .iter_mut()
            .filter(|(at, _)| at.number >= first);
        later.for_each(|(_, seen)| seen.retain(|(reader, _)| *reader != incarnation));
    }

    /// Replays all transactions that were not rolled back and checks their results. Returns the
    /// number of operations.
    pub(crate) fn replay(&self, model: &Model) -> Result<usize, Violation> {
        let mut groups: [Group; GROUPS] = Default::default();
        groups[1].queue.extend(0..TOKENS);
        let mut commits = model.ids();
        commits.retain(|(_, id)| self.updates.contains_key(id));
        let mut commits = commits.into_iter().peekable();
        let current = model.newest().generation;
        let seen = self.read_only.iter();
        let mut seen: Vec<_> = seen
            .filter(|(at, _)| model.is_visible(current, **at))
            .collect();
        seen.sort_by_key(|(at, _)| at.number);
        let mut count = 0;
        for (at, all) in seen {
            while let Some((number, id)) = commits.next_if(|(number, _)| *number <= at.number) {
                count += replay_operations(
                    &mut groups,
                    &self.updates[&id],
                    &format!("commit {number}"),
                )?;
            }
            for (_, operations) in all {
                count += replay_operations(&mut groups, operations, &format!("a read at {at}"))?;
            }
        }
        for (number, id) in commits {
            count +=
                replay_operations(&mut groups, &self.updates[&id], &format!("commit {number}"))?;
        }
        Ok(count)
    }
}

fn replay_operations(
    groups: &mut [Group; GROUPS],
    operations: &OpLog,
    origin: &str,
) -> Result<usize, Violation> {
    for (operation, actual) in operations {
        let expected = groups.apply(*operation);
        require!(
            expected == *actual,
            "{operation:?} of {origin} returned {actual:?}, expected {expected:?}"
        );
    }
    Ok(operations.len())
}

trait ApplyOperation {
    fn apply(&mut self, operation: Operation) -> OpResult;
}

impl ApplyOperation for [Group; GROUPS] {
    fn apply(&mut self, operation: Operation) -> OpResult {
        match operation {
            Operation::Move(from, to) => self[1].move_token(from, to),
            Operation::Tokens => {
                let mut all = self[1].all();
                all.sort_unstable();
                all
            }
            other => self[0].apply(other),
        }
    }
}

impl Group {
    fn apply(&mut self, operation: Operation) -> OpResult {
        match operation {
            Operation::Push(_)
            | Operation::Pop
            | Operation::Set(..)
            | Operation::Get(_)
            | Operation::SwapRemove(_)
            | Operation::Truncate(_)
            | Operation::Extend(..)
            | Operation::ReadVec => self.apply_to_vec(operation),
            Operation::Enqueue(_)
            | Operation::EnqueueMany(..)
            | Operation::Dequeue
            | Operation::DequeueMany(_)
            | Operation::Peek
            | Operation::ReadQueue => self.apply_to_queue(operation),
            Operation::Swap(value) => vec![std::mem::replace(&mut self.cell, value)],
            Operation::Store(value) => {
                self.cell = value;
                Vec::new()
            }
            Operation::Load => vec![self.cell],
            Operation::Lengths => {
                let lengths = [self.vec.len(), self.map.len(), self.queue.len()];
                lengths.map(|length| length as u64).to_vec()
            }
            Operation::ReadAll => self.all(),
            Operation::Unordered(operation) => self.unordered.apply(operation),
            Operation::Move(..) | Operation::Tokens => {
                unreachable!("token operations apply to the second group")
            }
            other => self.apply_to_map(other),
        }
    }

    fn apply_to_vec(&mut self, operation: Operation) -> OpResult {
        let vec = &mut self.vec;
        match operation {
            Operation::Push(value) => {
                vec.push(value);
                vec![vec.len() as u64 - 1]
            }
            Operation::Pop => vec.pop().into_iter().collect(),
            Operation::Set(index, value) => {
                let slot = vec.get_mut(index as usize);
                vec![slot.map(|slot| *slot = value).is_some().into()]
            }
            Operation::Get(index) => vec.get(index as usize).copied().into_iter().collect(),
            Operation::SwapRemove(index) => {
                let exists = (index as usize) < vec.len();
                let found = exists.then(|| vec.swap_remove(index as usize));
                found.into_iter().collect()
            }
            Operation::Truncate(length) => {
                vec.truncate(length as usize);
                Vec::new()
            }
            Operation::Extend(from, count) => {
                vec.extend(from..from + count);
                Vec::new()
            }
            _ => vec.clone(),
        }
    }

    fn apply_to_map(&mut self, operation: Operation) -> OpResult {
        let map = &mut self.map;
        let pair = |entry: Option<(u64, u64)>| {
            let entry = entry.map(<[u64; 2]>::from);
            entry.into_iter().flatten().collect()
        };
        match operation {
            Operation::Insert(key, value) => map.insert(key, value).into_iter().collect(),
            Operation::InsertBlindly(key, value) => {
                vec![map.insert(key, value).is_some().into()]
            }
            Operation::InsertRange(from, count) => {
                map.extend((from..from + count).map(|key| (key, key)));
                Vec::new()
            }
            Operation::Remove(key) => map.remove(&key).into_iter().collect(),
            Operation::RemoveRange(from, count) => {
                let keys = from..from + count;
                keys.filter_map(|key| map.remove(&key)).collect()
            }
            Operation::Find(key) => map.get(&key).copied().into_iter().collect(),
            Operation::Range(from, to, false) => {
                let entries = map.range(from..to.max(from));
                entries.flat_map(|(key, value)| [*key, *value]).collect()
            }
            Operation::Range(from, to, true) => {
                let entries = map.range(from..to.max(from)).rev();
                entries.flat_map(|(key, value)| [*key, *value]).collect()
            }
            Operation::PopFirst => pair(map.pop_first()),
            Operation::PopLast => pair(map.pop_last()),
            _ => {
                map.clear();
                Vec::new()
            }
        }
    }

    fn apply_to_queue(&mut self, operation: Operation) -> OpResult {
        let queue = &mut self.queue;
        match operation {
            Operation::Enqueue(value) => {
                queue.push_back(value);
                Vec::new()
            }
            Operation::EnqueueMany(from, count) => {
                queue.extend(from..from + count);
                Vec::new()
            }
            Operation::Dequeue => queue.pop_front().into_iter().collect(),
            Operation::DequeueMany(limit) => {
                let count = queue.len().min(limit as usize);
                queue.drain(..count).collect()
            }
            Operation::Peek => queue.front().copied().into_iter().collect(),
            _ => queue.iter().copied().collect(),
        }
    }

    /// Pops a token from `from` and adds it to `to`.
    fn move_token(&mut self, from: Container, to: Container) -> OpResult {
        let found = match from {
            Container::Vec => self.vec.pop(),
            Container::Map => self.map.pop_first().map(|(_, value)| value),
            Container::Queue => self.queue.pop_front(),
        };
        if let Some(token) = found {
            match to {
                Container::Vec => self.vec.push(token),
                Container::Map => drop(self.map.insert(token, token)),
                Container::Queue => self.queue.push_back(token),
            }
        }
        found.into_iter().collect()
    }

    fn all(&self) -> OpResult {
        let (vec, map, queue) = (self.vec.iter(), self.map.values(), self.queue.iter());
        vec.chain(map).chain(queue).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, id, model};
    use super::*;

    /// Replays two commits, of which the second pushes to the vector, and one read-only
    /// transaction.
    fn replay_example(pushed_at: u64, seen: &[u64], seen_at: u64) -> Result<usize, Violation> {
        let mut oracle = Collections::default();
        oracle.on_attempt(id(1), vec![(Operation::Enqueue(3), Vec::new())]);
        oracle.on_attempt(id(2), vec![(Operation::Push(7), vec![pushed_at])]);
        oracle.on_attempt(id(3), vec![(Operation::ReadVec, seen.to_vec())]);
        oracle.on_read_only(id(3), at(0, seen_at));
        oracle.replay(&model(&[(8, 1), (8, 1)]))
    }

    #[test]
    fn detects_results_that_contradict_commit_order() {
        assert_eq!(replay_example(0, &[7], 2), Ok(3));
        assert_eq!(replay_example(0, &[], 1), Ok(3));
        assert_violation(replay_example(1, &[7], 2), "Push(7) of commit");
        assert_violation(replay_example(0, &[7], 1), "a read at");
        assert_violation(replay_example(0, &[], 2), "a read at");
    }
}
