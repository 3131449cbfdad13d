//! Reference model of the heap's hash map, counter, string and byte buffer.

use std::collections::BTreeMap;

use super::OpResult;

/// Maximum length of the string and the byte buffer, in bytes.
pub(crate) const LENGTH_MAX: usize = 3000;

/// An operation on the hash map, counter, string or byte buffer.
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
    /// Replaces the string with the text of a number.
    Write(u64),
    /// Appends the text of a number repeatedly, if it fits: `(number, times)`.
    Append(u64, u64),
    /// Truncates the byte buffer to this length.
    Truncate(u64),
    /// Appends a byte repeatedly, if it fits: `(byte, times)`.
    Fill(u8, u64),
    /// Returns the digests of the string and the byte buffer.
    ReadText,
    Lengths,
}

/// The reference model, built from standard library types.
#[derive(Debug, Default)]
pub(super) struct Model {
    map: BTreeMap<u64, u64>,
    count: i64,
    text: String,
    bytes: Vec<u8>,
}

/// Returns the text that represents `number`. It includes multi-byte characters.
pub(crate) fn text_of(number: u64) -> String {
    format!("«{number}» ")
}

/// Returns the length and the FNV-1a hash (Fowler, Noll and Vo, 1991) of `bytes`.
pub(crate) fn digest_of(bytes: &[u8]) -> [u64; 2] {
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    [bytes.len() as u64, hash]
}

impl Model {
    pub(super) fn apply(&mut self, operation: Unordered) -> OpResult {
        match operation {
            Unordered::Add(change) => self.count += change,
            Unordered::Count => return vec![self.count.cast_unsigned()],
            Unordered::Reset => self.count = 0,
            Unordered::Write(number) => self.text = text_of(number),
            Unordered::Append(number, times) => {
                let more = text_of(number).repeat(times as usize);
                if self.text.len() + more.len() <= LENGTH_MAX {
                    self.text.push_str(&more);
                }
            }
            Unordered::Truncate(length) => self.bytes.truncate(length as usize),
            Unordered::Fill(byte, times) => {
                let length = self.bytes.len() + times as usize;
                if length <= LENGTH_MAX {
                    self.bytes.resize(length, byte);
                }
            }
            Unordered::ReadText => {
                return [digest_of(self.text.as_bytes()), digest_of(&self.bytes)].concat();
            }
            Unordered::Lengths => {
                let lengths = [self.map.len(), self.text.len(), self.bytes.len()];
                return lengths.map(|length| length as u64).to_vec();
            }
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
