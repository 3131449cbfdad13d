//! Operations on the shared hash map and counter.

use plurix::collections::{Counter, HeapMap};
use plurix::{Result, Transaction};

use super::{KEYS, WideValue, first_word};
use crate::oracle::collections::OpResult;
use crate::oracle::collections::unordered::Unordered;
use crate::random::Random;

type Map = HeapMap<u64, WideValue>;

pub(super) fn random_operation(random: &mut Random, value: u64) -> Unordered {
    let key = random.below(KEYS);
    let count = random.log_uniform(1..60);
    match random.below(24) {
        0..5 => Unordered::Insert(key, value),
        5..7 => Unordered::InsertRange(key, count),
        7 => Unordered::GetOrInsert(key, value),
        8..11 => Unordered::Update(key, count),
        11..13 => Unordered::Remove(key),
        13 => Unordered::RemoveRange(key, count),
        14 if random.chance(30) => Unordered::Retain(1 + count),
        15 if random.chance(20) => Unordered::Clear,
        14..17 => Unordered::Find(key),
        17 if random.chance(30) => Unordered::ReadMap,
        17..22 => Unordered::Add(count.cast_signed() - 20),
        22 => Unordered::Count,
        23 if random.chance(10) => Unordered::Reset,
        _ => Unordered::Length,
    }
}

pub(super) fn apply(tx: &mut Transaction<'_>, operation: Unordered) -> Result<OpResult> {
    match operation {
        Unordered::Add(change) => counter(tx)?.add(tx, change)?,
        Unordered::Count => return Ok(vec![counter(tx)?.get(tx)?.cast_unsigned()]),
        Unordered::Reset => counter(tx)?.reset(tx)?,
        Unordered::Length => return Ok(vec![map(tx)?.len(tx)? as u64]),
        map_operation => return apply_to_map(tx, map_operation),
    }
    Ok(Vec::new())
}

fn apply_to_map(tx: &mut Transaction<'_>, operation: Unordered) -> Result<OpResult> {
    let (map, wide) = (map(tx)?, |value| [value; 8]);
    let nothing = |()| Vec::new();
    Ok(match operation {
        Unordered::Insert(key, value) => first_word(map.insert(tx, key, wide(value))?),
        Unordered::InsertRange(from, count) => {
            let entries = (from..from + count).map(|key| (key, wide(key)));
            map.extend(tx, entries).map(nothing)?
        }
        Unordered::GetOrInsert(key, value) => {
            vec![map.get_or_insert_with(tx, key, || wide(value))?[0]]
        }
        Unordered::Update(key, by) => {
            let updated = map.update(tx, key, |value| *value = [value[0].wrapping_add(by); 8])?;
            vec![updated.is_some().into()]
        }
        Unordered::Remove(key) => first_word(map.remove(tx, key)?),
        Unordered::RemoveRange(from, count) => {
            let mut removed = Vec::new();
            for key in from..from + count {
                removed.extend(first_word(map.remove(tx, key)?));
            }
            removed
        }
        Unordered::Retain(divisor) => map
            .retain(tx, |_, key, _| Ok(key % divisor != 0))
            .map(nothing)?,
        Unordered::Find(key) => first_word(map.get(tx, key)?.copied()),
        Unordered::ReadMap => {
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

fn map(tx: &mut Transaction<'_>) -> Result<Map> {
    tx.named("hash")
}

fn counter(tx: &mut Transaction<'_>) -> Result<Counter> {
    tx.named("count")
}
