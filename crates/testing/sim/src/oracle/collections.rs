//! The heap's collections behave like those of the standard library.
//!
//! The operations of all committed transactions are replayed on standard collections in commit
//! order, and must return the results that the programs received. A read-only transaction,
//! including the final read of everything, must match the state at its snapshot.
//!
//! Source: `plurix::collections`. The check is linearizability with a known commit order (Herlihy
//! and Wing, "Linearizability: A Correctness Condition for Concurrent Objects", 1990).

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::{CommitId, CommitNumber, Incarnation};

use super::{CommitPoint, Model, Result, require};

const ORACLE: &str = "collections";
/// Number of tokens. Each token is in exactly one collection of [`Group::Tokens`].
pub(crate) const TOKENS: u64 = 24;

/// A group of collections, to which an operation applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    /// A vector, a B-tree, a queue and a cell.
    Ordered,
    /// A vector, a B-tree and a queue, between which tokens move.
    Tokens,
    /// A hash map, and a counter instead of a cell.
    Unordered,
}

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
    /// Returns all elements of the group.
    ReadAll,
    /// Inserts a value if the key is absent, and returns the key's value.
    GetOrInsert(u64, u64),
    /// Adds to the value of a key, if it is present.
    Update(u64, u64),
    /// Retains the keys that are not multiples of this number.
    Retain(u64),
    MapLength,
    /// Adds to the counter.
    Add(i64),
}

/// The result of an operation, encoded as words. An `Option` is zero words or one.
pub(crate) type OpResult = Vec<u64>;

/// An operation that a program has performed on a group of collections.
#[derive(Debug)]
pub(crate) struct LoggedOp {
    pub(crate) group: Group,
    pub(crate) operation: Operation,
    pub(crate) result: OpResult,
}

/// The operations of one transaction, with their results.
pub(crate) type OpLog = Vec<LoggedOp>;

/// One group of standard collections, used as the reference model.
#[derive(Debug, Default)]
struct Reference {
    vec: Vec<u64>,
    map: BTreeMap<u64, u64>,
    queue: VecDeque<u64>,
    cell: u64,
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
        let reads = self.read_only.iter_mut();
        for (_, seen) in reads.filter(|(at, _)| at.number >= first) {
            seen.retain(|(reader, _)| *reader != incarnation);
        }
    }

    /// Replays all transactions that were not rolled back and checks their results. Returns the
    /// number of operations.
    pub(crate) fn replay(&self, model: &Model) -> Result<usize> {
        let mut groups: [Reference; 3] = Default::default();
        groups[Group::Tokens as usize].queue.extend(0..TOKENS);
        // Each entry has its commit number or snapshot, whether it is read-only, and its origin.
        let mut transactions = Vec::new();
        for (id, number) in model.ids() {
            if let Some(operations) = self.updates.get(id) {
                transactions.push((*number, false, format!("commit {number}"), operations));
            }
        }
        for (at, all) in &self.read_only {
            if model.sees(model.newest().generation, *at) {
                let read = |operations| (at.number, true, format!("a read at {at}"), operations);
                transactions.extend(all.iter().map(|(_, operations)| read(operations)));
            }
        }
        // A read-only transaction runs after the commit that is its snapshot.
        transactions.sort_by_key(|(number, is_read_only, ..)| (*number, *is_read_only));
        let mut count = 0;
        for (.., origin, operations) in transactions {
            for LoggedOp {
                group,
                operation,
                result,
            } in operations
            {
                let expected = groups[*group as usize].apply(*operation);
                require!(
                    expected == *result,
                    "{operation:?} of {origin} returned {result:?}, expected {expected:?}"
                );
            }
            count += operations.len();
        }
        Ok(count)
    }
}

impl Reference {
    fn apply(&mut self, operation: Operation) -> OpResult {
        let (vec, map, queue) = (&mut self.vec, &mut self.map, &mut self.queue);
        match operation {
            Operation::Truncate(length) => vec.truncate(length as usize),
            Operation::Extend(from, count) => vec.extend(from..from + count),
            Operation::InsertRange(from, count) => {
                map.extend((from..from + count).map(|key| (key, key)));
            }
            Operation::ClearMap => map.clear(),
            Operation::Enqueue(value) => queue.push_back(value),
            Operation::EnqueueMany(from, count) => queue.extend(from..from + count),
            Operation::Store(value) => self.cell = value,
            Operation::Retain(divisor) => map.retain(|key, _| key % divisor != 0),
            Operation::Add(change) => self.cell = self.cell.wrapping_add_signed(change),
            other => return self.apply_with_result(other),
        }
        Vec::new()
    }

    fn apply_with_result(&mut self, operation: Operation) -> OpResult {
        let (vec, map, queue) = (&mut self.vec, &mut self.map, &mut self.queue);
        let entry = |entry: Option<(u64, u64)>| entry.into_iter().flat_map(<[u64; 2]>::from);
        let words = |(key, value): (&u64, &u64)| [*key, *value];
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
            Operation::SwapRemove(index) if index as usize >= vec.len() => Vec::new(),
            Operation::SwapRemove(index) => vec![vec.swap_remove(index as usize)],
            Operation::ReadVec => vec.clone(),
            Operation::Insert(key, value) => map.insert(key, value).into_iter().collect(),
            Operation::InsertBlindly(key, value) => vec![map.insert(key, value).is_some().into()],
            Operation::Remove(key) => map.remove(&key).into_iter().collect(),
            Operation::RemoveRange(from, count) => {
                let keys = from..from + count;
                keys.filter_map(|key| map.remove(&key)).collect()
            }
            Operation::Find(key) => map.get(&key).copied().into_iter().collect(),
            Operation::Range(from, to, false) => map.range(from..to).flat_map(words).collect(),
            Operation::Range(from, to, true) => map.range(from..to).rev().flat_map(words).collect(),
            Operation::PopFirst => entry(map.pop_first()).collect(),
            Operation::PopLast => entry(map.pop_last()).collect(),
            Operation::Dequeue => queue.pop_front().into_iter().collect(),
            Operation::DequeueMany(limit) => {
                queue.drain(..queue.len().min(limit as usize)).collect()
            }
            Operation::Peek => queue.front().copied().into_iter().collect(),
            Operation::ReadQueue => queue.iter().copied().collect(),
            Operation::Swap(value) => vec![std::mem::replace(&mut self.cell, value)],
            Operation::Load => vec![self.cell],
            Operation::Lengths => vec![vec.len() as u64, map.len() as u64, queue.len() as u64],
            Operation::Move(from, to) => self.move_token(from, to),
            Operation::Tokens => {
                let mut all = self.all();
                all.sort_unstable();
                all
            }
            Operation::ReadAll => self.all(),
            Operation::GetOrInsert(key, value) => vec![*map.entry(key).or_insert(value)],
            Operation::Update(key, by) => {
                let updated = map.get_mut(&key).map(|it| *it = it.wrapping_add(by));
                vec![updated.is_some().into()]
            }
            Operation::MapLength => vec![map.len() as u64],
            _ => unreachable!("{operation:?} has no result"),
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
    fn replay_example(pushed_at: u64, seen: &[u64], seen_at: u64) -> Result<usize> {
        let mut oracle = Collections::default();
        let log = |operation, result: &[u64]| {
            vec![LoggedOp {
                group: Group::Ordered,
                operation,
                result: result.to_vec(),
            }]
        };
        oracle.on_attempt(id(1), log(Operation::Enqueue(3), &[]));
        oracle.on_attempt(id(2), log(Operation::Push(7), &[pushed_at]));
        oracle.on_attempt(id(3), log(Operation::ReadVec, seen));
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
