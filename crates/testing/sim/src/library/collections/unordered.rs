//! Operations on the shared hash map, counter, string and byte buffer.

use plurix::collections::{Counter, HeapBytes, HeapMap, HeapString};
use plurix::{Result, Transaction};

use super::{KEYS, WideValue, first_word};
use crate::oracle::collections::OpResult;
use crate::oracle::collections::unordered::{LENGTH_MAX, Unordered, digest_of, text_of};
use crate::random::Random;

type Map = HeapMap<u64, WideValue>;

pub(super) fn random_operation(random: &mut Random, value: u64) -> Unordered {
    let key = random.below(KEYS);
    let count = random.log_uniform(1..60);
    match random.below(30) {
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
        23 => Unordered::Write(value),
        24..26 => Unordered::Append(key, count),
        26 => Unordered::Truncate(key),
        27 => Unordered::Fill(key as u8, count),
        28 => Unordered::ReadText,
        _ => Unordered::Lengths,
    }
}

pub(super) fn apply(tx: &mut Transaction<'_>, operation: Unordered) -> Result<OpResult> {
    match operation {
        Unordered::Add(change) => counter(tx)?.add(tx, change)?,
        Unordered::Count => return Ok(vec![counter(tx)?.get(tx)?.cast_unsigned()]),
        Unordered::Reset => counter(tx)?.reset(tx)?,
        Unordered::Write(number) => text(tx)?.set(tx, &text_of(number))?,
        Unordered::Append(number, times) => {
            let (text, more) = (text(tx)?, text_of(number).repeat(times as usize));
            if text.len(tx)? + more.len() <= LENGTH_MAX {
                text.push_str(tx, &more)?;
            }
        }
        Unordered::Truncate(length) => {
            let bytes = bytes(tx)?;
            if bytes.len(tx)? > length as usize {
                bytes.truncate(tx, length as usize)?;
            }
        }
        Unordered::Fill(byte, times) => {
            let bytes = bytes(tx)?;
            if bytes.len(tx)? + times as usize <= LENGTH_MAX {
                bytes.push(tx, &vec![byte; times as usize])?;
            }
        }
        Unordered::ReadText => {
            let (text, bytes) = (text(tx)?, bytes(tx)?);
            let text = digest_of(text.as_str(tx)?.as_bytes());
            return Ok([text, digest_of(bytes.as_bytes(tx)?)].concat());
        }
        Unordered::Lengths => {
            let (map, text, bytes) = (map(tx)?, text(tx)?, bytes(tx)?);
            let lengths = [map.len(tx)?, text.len(tx)?, bytes.len(tx)?];
            return Ok(lengths.map(|length| length as u64).to_vec());
        }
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

fn text(tx: &mut Transaction<'_>) -> Result<HeapString> {
    tx.named("text")
}

fn bytes(tx: &mut Transaction<'_>) -> Result<HeapBytes> {
    tx.named("bytes")
}
