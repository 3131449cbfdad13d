//! Operations on the shared hash map and counter.

use plurix::collections::{Counter, HeapMap};
use plurix::{Result, Transaction};

use super::{KEYS, WideValue, first_word};
use crate::oracle::collections::{OpResult, Operation};
use crate::random::Random;

/// Reads all entries, sorted by key.
pub(super) const READ_MAP: Operation = Operation::Range(0, u64::MAX, false);

pub(super) fn random_operation(random: &mut Random, value: u64) -> Operation {
    let key = random.below(KEYS);
    let count = random.log_uniform(1..60);
    match random.below(24) {
        0..5 => Operation::Insert(key, value),
        5..7 => Operation::InsertRange(key, count),
        7 => Operation::GetOrInsert(key, value),
        8..11 => Operation::Update(key, count),
        11..13 => Operation::Remove(key),
        13 => Operation::RemoveRange(key, count),
        14 if random.chance(30) => Operation::Retain(1 + count),
        15 if random.chance(20) => Operation::ClearMap,
        14..17 => Operation::Find(key),
        17 if random.chance(30) => READ_MAP,
        17..22 => Operation::Add(count.cast_signed() - 20),
        22 => Operation::Load,
        23 if random.chance(10) => Operation::Store(0),
        _ => Operation::MapLength,
    }
}

pub(super) fn apply(tx: &mut Transaction<'_>, operation: Operation) -> Result<OpResult> {
    let (nothing, wide) = (|()| Vec::new(), |value| [value; 8]);
    let counter = |tx: &mut Transaction<'_>| tx.named::<Counter>("count");
    let map: HeapMap<u64, WideValue> = match operation {
        Operation::Add(change) => return counter(tx)?.add(tx, change).map(nothing),
        Operation::Load => return Ok(vec![counter(tx)?.get(tx)?.cast_unsigned()]),
        Operation::Store(0) => return counter(tx)?.reset(tx).map(nothing),
        _ => tx.named("hash")?,
    };
    Ok(match operation {
        Operation::MapLength => vec![map.len(tx)? as u64],
        Operation::Insert(key, value) => first_word(map.insert(tx, key, wide(value))?),
        Operation::InsertRange(from, count) => {
            let entries = (from..from + count).map(|key| (key, wide(key)));
            map.extend(tx, entries).map(nothing)?
        }
        Operation::GetOrInsert(key, value) => {
            vec![map.get_or_insert_with(tx, key, || wide(value))?[0]]
        }
        Operation::Update(key, by) => {
            let updated = map.update(tx, key, |value| *value = [value[0].wrapping_add(by); 8])?;
            vec![updated.is_some().into()]
        }
        Operation::Remove(key) => first_word(map.remove(tx, key)?),
        Operation::RemoveRange(from, count) => {
            let mut removed = Vec::new();
            for key in from..from + count {
                removed.extend(first_word(map.remove(tx, key)?));
            }
            removed
        }
        Operation::Retain(divisor) => map
            .retain(tx, |_, key, _| Ok(key % divisor != 0))
            .map(nothing)?,
        Operation::Find(key) => first_word(map.get(tx, key)?.copied()),
        READ_MAP => {
            let entries = map
                .iter(tx)?
                .map(|entry| entry.map(|(key, value)| [*key, value[0]]));
            let mut entries = entries.collect::<Result<Vec<_>>>()?;
            entries.sort_unstable();
            entries.concat()
        }
        _ => map.clear(tx).map(nothing)?,
    })
}
