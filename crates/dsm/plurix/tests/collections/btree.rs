//! Model-based tests of `HeapBTreeMap` against `BTreeMap`.

use std::collections::BTreeMap;
use std::ops::Bound;

use plurix::collections::HeapBTreeMap;
use plurix::{Result, Transaction};
use proptest::prelude::*;

use super::{Op, Program, Value, compare_with_model, programs, stations};
use crate::common::run;

/// Maps a random number to a key. Half of the keys come from a small hot set.
fn key(number: u64) -> u16 {
    let modulus = if number.is_multiple_of(2) { 64 } else { 3000 };
    (number / 2 % modulus) as u16
}

fn bound(number: u64) -> Bound<u16> {
    match number % 3 {
        0 => Bound::Included(key(number / 3)),
        1 => Bound::Excluded(key(number / 3)),
        _ => Bound::Unbounded,
    }
}

fn is_empty_or_inverted(from: Bound<u16>, to: Bound<u16>) -> bool {
    let (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) =
        (from, to)
    else {
        return false;
    };
    a > b || a == b && (matches!(from, Bound::Excluded(_)) || matches!(to, Bound::Excluded(_)))
}

/// Compares a range with the model. The bits of `sides` choose between `next` and `next_back`.
fn check_range<V: Value>(
    tx: &Transaction<'_>,
    map: HeapBTreeMap<u16, V>,
    model: &BTreeMap<u16, V>,
    (from, to): (Bound<u16>, Bound<u16>),
    sides: u8,
) -> Result<()> {
    let mut found = map.range(tx, (from, to))?;
    if is_empty_or_inverted(from, to) {
        assert!(found.next().is_none());
        return Ok(());
    }
    let mut expected = model.range((from, to));
    for index in 0u32.. {
        let (entry, wanted) = match sides.rotate_left(index) & 1 {
            0 => (found.next(), expected.next()),
            _ => (found.next_back(), expected.next_back()),
        };
        assert_eq!(entry.transpose()?, wanted);
        if wanted.is_none() {
            break;
        }
    }
    Ok(())
}

fn apply<V: Value>(
    tx: &mut Transaction<'_>,
    map: HeapBTreeMap<u16, V>,
    model: &mut BTreeMap<u16, V>,
    &[kind, first, second, third]: &Op,
) -> Result<()> {
    let (key, value) = (key(first), V::of(second));
    match kind % 28 {
        0..6 => assert_eq!(map.insert(tx, key, value)?, model.insert(key, value)),
        6..8 => {
            let existed = model.insert(key, value).is_some();
            assert_eq!(map.set(tx, key, value)?, existed);
        }
        8..13 => assert_eq!(map.remove(tx, key)?, model.remove(&key)),
        13..16 => {
            assert_eq!(map.get(tx, key)?, model.get(&key));
            assert_eq!(map.contains(tx, key)?, model.contains_key(&key));
        }
        16..18 => {
            let value = map.get_or_insert_with(tx, key, || V::of(7))?;
            assert_eq!(value, model.entry(key).or_insert_with(|| V::of(7)));
            *value = V::of(9);
            model.insert(key, V::of(9));
        }
        18..20 => {
            let keys = key..key + (second % 600) as u16;
            map.extend(tx, keys.clone().map(|key| (key, V::of(key.into()))))?;
            model.extend(keys.map(|key| (key, V::of(key.into()))));
        }
        20..22 => {
            for key in key..key + (second % 800) as u16 {
                assert_eq!(map.remove(tx, key)?, model.remove(&key));
            }
        }
        22 => assert_eq!(map.pop_first(tx)?, model.pop_first()),
        23 => assert_eq!(map.pop_last(tx)?, model.pop_last()),
        24..27 => check_range(tx, map, model, (bound(first), bound(second)), third as u8)?,
        _ => {
            map.clear(tx)?;
            model.clear();
        }
    }
    assert_eq!(map.len(tx)?, model.len() as u64);
    assert_eq!(map.first(tx)?, model.first_key_value());
    assert_eq!(map.last(tx)?, model.last_key_value());
    Ok(())
}

fn check<V: Value>(programs: &[Program<Op>]) {
    compare_with_model(programs, apply::<V>, |tx, map, model| {
        let all = (Bound::Unbounded, Bound::Unbounded);
        check_range(tx, map, model, all, 0)?;
        check_range(tx, map, model, all, 0xff)
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn maps_of_small_and_large_values_match_model(programs in programs(any::<Op>(), 40)) {
        check::<u64>(&programs);
        check::<[u64; 40]>(&programs);
    }
}

#[test]
fn sorted_insertion_fills_the_leaves() {
    let ([station], _) = &mut stations();
    let map = run(station, |tx| {
        let map = HeapBTreeMap::<u64, u64>::create(tx)?;
        map.extend(tx, (0..5000).map(|key| (key, key)))?;
        Ok(map)
    });
    // Sorted input must fill the leaves completely. Expect 100 leaves of 50 entries, two or three
    // inner nodes, the root and the header.
    assert!(station.usage().unwrap().blocks <= 105);
    run(station, |tx| {
        for key in 0..5000 {
            map.remove(tx, key)?;
        }
        assert!(map.is_empty(tx)?);
        Ok(())
    });
    let left = station.usage().unwrap().blocks;
    assert_eq!(left, 2, "a header and a leaf");
}
