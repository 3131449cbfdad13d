//! Reference model of the heap's hash map and counter.

use std::collections::BTreeMap;

use super::OpResult;

/// An operation on the hash map or counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unordered {
    Insert(u64, u64),
    /// Inserts consecutive keys: `(first, count)`.
    InsertRange(u64, u64),
    /// Inserts a value if the key is absent, and returns the key's value.
    GetOrInsert(u64, u64),
    /// Adds to the value of a key, if it is present.
    Update(u64, u64),
    Remove(u64),
    RemoveRange(u64, u64),
    /// Retains the keys that are not multiples of this number.
    Retain(u64),
    Clear,
    Find(u64),
    /// Returns all entries, sorted by key.
    ReadMap,
    Add(i64),
    Count,
    Reset,
    Length,
}

/// The reference model, built from standard library types.
#[derive(Debug, Default)]
pub(super) struct Model {
    map: BTreeMap<u64, u64>,
    count: i64,
}

impl Model {
    pub(super) fn apply(&mut self, operation: Unordered) -> OpResult {
        match operation {
            Unordered::Add(change) => self.count += change,
            Unordered::Count => return vec![self.count.cast_unsigned()],
            Unordered::Reset => self.count = 0,
            Unordered::Length => return vec![self.map.len() as u64],
            Unordered::InsertRange(from, count) => {
                self.map.extend((from..from + count).map(|key| (key, key)));
            }
            Unordered::Retain(divisor) => self.map.retain(|key, _| key % divisor != 0),
            Unordered::Clear => self.map.clear(),
            other => return self.apply_to_map(other),
        }
        Vec::new()
    }

    fn apply_to_map(&mut self, operation: Unordered) -> OpResult {
        let map = &mut self.map;
        match operation {
            Unordered::Insert(key, value) => map.insert(key, value).into_iter().collect(),
            Unordered::GetOrInsert(key, value) => vec![*map.entry(key).or_insert(value)],
            Unordered::Update(key, by) => {
                let updated = map.get_mut(&key).map(|it| *it = it.wrapping_add(by));
                vec![updated.is_some().into()]
            }
            Unordered::Remove(key) => map.remove(&key).into_iter().collect(),
            Unordered::RemoveRange(from, count) => {
                let keys = from..from + count;
                keys.filter_map(|key| map.remove(&key)).collect()
            }
            Unordered::Find(key) => map.get(&key).copied().into_iter().collect(),
            Unordered::ReadMap => map.iter().flat_map(|(key, value)| [*key, *value]).collect(),
            _ => unreachable!("{operation:?} is not a map operation with a result"),
        }
    }
}
