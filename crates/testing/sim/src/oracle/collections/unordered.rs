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
        let map = &mut self.map;
        match operation {
            Unordered::Add(change) => self.count += change,
            Unordered::Count => return vec![self.count.cast_unsigned()],
            Unordered::Reset => self.count = 0,
            Unordered::Length => return vec![map.len() as u64],
            Unordered::InsertRange(from, n) => map.extend((from..from + n).map(|key| (key, key))),
            Unordered::Retain(divisor) => map.retain(|key, _| key % divisor != 0),
            Unordered::Clear => map.clear(),
            Unordered::Insert(key, value) => return Vec::from_iter(map.insert(key, value)),
            Unordered::GetOrInsert(key, value) => return vec![*map.entry(key).or_insert(value)],
            Unordered::Update(key, by) => {
                let updated = map.get_mut(&key).map(|it| *it = it.wrapping_add(by));
                return vec![updated.is_some().into()];
            }
            Unordered::Remove(key) => return Vec::from_iter(map.remove(&key)),
            Unordered::RemoveRange(from, count) => {
                let keys = from..from + count;
                return keys.filter_map(|key| map.remove(&key)).collect();
            }
            Unordered::Find(key) => return Vec::from_iter(map.get(&key).copied()),
            Unordered::ReadMap => return map.iter().flat_map(|(k, v)| [*k, *v]).collect(),
        }
        Vec::new()
    }
}
