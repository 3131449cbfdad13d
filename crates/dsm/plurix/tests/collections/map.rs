//! Model-based and conflict-rate tests of `HeapMap`.

use std::collections::BTreeMap;

use plurix::ErrorKind::LayoutMismatch;
use plurix::collections::{HeapMap, HeapStr, Key};
use plurix::{Ptr, Result, Transaction};
use proptest::prelude::*;

use super::{Op, Value, compare_with_model, in_new_heap, programs, stations};
use crate::common::{assert_error, assert_no_leak, in_parallel, run, run_latest};

/// A key type that converts to and from a number.
trait TestKey: Key {
    fn with<R>(number: u16, then: impl FnOnce(Self::Query<'_>) -> R) -> R;
    fn number(&self, tx: &Transaction<'_>) -> Result<u16>;
}

impl TestKey for u16 {
    fn with<R>(number: u16, then: impl FnOnce(u16) -> R) -> R {
        then(number)
    }

    fn number(&self, _: &Transaction<'_>) -> Result<u16> {
        Ok(*self)
    }
}

impl TestKey for HeapStr {
    fn with<R>(number: u16, then: impl FnOnce(&str) -> R) -> R {
        then(&format!("key number {number}"))
    }

    fn number(&self, tx: &Transaction<'_>) -> Result<u16> {
        let digits = self.as_str(tx)?.rsplit(' ').next();
        Ok(digits.unwrap().parse().unwrap())
    }
}

fn apply<K: TestKey, V: Value>(
    tx: &mut Transaction<'_>,
    map: HeapMap<K, V>,
    model: &mut BTreeMap<u16, V>,
    &[kind, key, count, value]: &Op,
) -> Result<()> {
    let key = (key % 4000) as u16;
    // Occasionally operate on a range of consecutive keys.
    let count = if count % 5 == 0 { count / 5 % 600 } else { 1 };
    let keys = key..key + count as u16;
    match kind % 24 {
        0..10 => {
            for key in keys {
                let old = K::with(key, |key| map.insert(tx, key, V::of(value)))?;
                assert_eq!(old, model.insert(key, V::of(value)));
            }
        }
        10..16 => {
            for key in keys {
                assert_eq!(K::with(key, |key| map.remove(tx, key))?, model.remove(&key));
            }
        }
        16..19 => {
            let change = |value: &mut V| std::mem::replace(value, V::of(3));
            let changed = K::with(key, |key| map.update(tx, key, change))?;
            assert_eq!(changed, model.get_mut(&key).map(change));
        }
        19..22 => {
            let value = K::with(key, |key| map.get_or_insert_with(tx, key, || V::of(7)))?;
            let expected = model.entry(key).or_insert(V::of(7));
            assert_eq!(value, expected);
            (*value, *expected) = (V::of(9), V::of(9));
        }
        22 => {
            let modulus = (value % 8 + 1) as u16;
            let predicate =
                |key: u16, value: &V| !key.is_multiple_of(modulus) || *value == V::of(9);
            model.retain(|key, value| predicate(*key, value));
            map.retain(tx, |tx, key, value| Ok(predicate(key.number(tx)?, value)))?;
        }
        _ => {
            model.clear();
            map.clear(tx)?;
        }
    }
    Ok(())
}

fn check<K: TestKey, V: Value>(
    tx: &Transaction<'_>,
    map: HeapMap<K, V>,
    model: &BTreeMap<u16, V>,
) -> Result<()> {
    let mut found = BTreeMap::new();
    for entry in map.iter(tx)? {
        let (key, value) = entry?;
        assert_eq!(found.insert(key.number(tx)?, *value), None);
    }
    assert_eq!(&found, model);
    let expected = (model.len(), model.is_empty());
    assert_eq!((map.len(tx)?, map.is_empty(tx)?), expected);
    assert_eq!(map.keys(tx)?.count(), model.len());
    assert_eq!(map.values(tx)?.count(), model.len());
    for number in (0..4600).step_by(7) {
        let value = K::with(number, |key| map.get(tx, key))?;
        assert_eq!(value, model.get(&number), "{number}");
        let exists = K::with(number, |key| map.contains_key(tx, key))?;
        assert_eq!(exists, model.contains_key(&number));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn map_matches_model(programs in programs(any::<Op>(), 12)) {
        compare_with_model(&programs, apply::<u16, u64>, check);
    }

    #[test]
    fn map_with_string_keys_and_large_values_matches_model(programs in programs(any::<Op>(), 6)) {
        compare_with_model(&programs, apply::<HeapStr, [u64; 40]>, check);
    }
}

#[test]
fn removing_all_keys_frees_the_leaves() {
    let ([station], _) = &mut stations();
    let map = run(station, HeapMap::<u64, u64>::create);
    for first in (0..100_000).step_by(10_000) {
        let entries = (first..first + 10_000).map(|key| (key, key));
        run(station, |tx| map.extend(tx, entries.clone()));
    }
    let full = station.check_heap().unwrap().usage.allocated_bytes;
    assert!(full < 100_000 * 34, "{full} bytes for 1.6 MB");
    for first in (0..100_000).step_by(10_000) {
        run(station, |tx| {
            for key in first..first + 10_000 {
                assert_eq!(map.remove(tx, key)?, Some(key));
            }
            Ok(())
        });
    }
    // Only the header, the length counter and the root directory remain.
    let usage = station.check_heap().unwrap().usage;
    assert_eq!(usage.blocks, 3);
    assert_eq!(usage.allocated_bytes, 128 + 512 + 32_768);
    run(station, |tx| map.destroy(tx));
    assert_no_leak(station);
}

#[test]
fn maps_nest() {
    in_new_heap(|tx| {
        let outer = HeapMap::<u32, HeapMap<u32, u32>>::create(tx)?;
        for first in 0..10 {
            let inner = HeapMap::from_entries(tx, (0..first).map(|key| (key, first * key)))?;
            outer.insert(tx, first, inner)?;
        }
        let inner = *outer.get(tx, 7)?.unwrap();
        assert_eq!(inner.get_many(tx, [6, 7])?, [Some(&42), None]);
        let inners: Result<Vec<_>> = outer.values(tx)?.map(|inner| inner.copied()).collect();
        for inner in inners? {
            inner.destroy(tx)?;
        }
        outer.destroy(tx)
    });
}

#[test]
fn map_with_wrong_types_is_rejected() {
    in_new_heap(|tx| {
        let map = tx.named::<HeapMap<u32, u64>>("map")?;
        assert_eq!(tx.named::<HeapMap<u32, u64>>("map")?, map);
        let reopened = tx.named::<HeapMap<u64, u64>>("map");
        assert_error!(reopened, LayoutMismatch { .. });
        let other = HeapMap::<u64, u64>::from_ptr(Ptr::at(map.as_ptr().offset()));
        assert_error!(other.get(tx, 1), LayoutMismatch { .. });
        assert_error!(other.insert(tx, 1, 1), LayoutMismatch { .. });
        map.destroy(tx)?;
        assert_error!(map.len(tx), LayoutMismatch { .. });
        tx.remove_root("map")
    });
}

#[test]
fn stations_that_insert_and_update_different_keys_rarely_conflict() {
    const STATIONS: u64 = 4;
    const COMMITS_PER_STATION: u64 = 400;
    let (all, _) = &mut stations::<{ STATIONS as usize }>();
    let map = run(&mut all[0], |tx| {
        HeapMap::<u64, u64>::from_entries(tx, (0..100_000).map(|key| (key, 0)))
    });
    for station in all.iter_mut() {
        // Allocate once before measuring conflicts, because a station's first allocation takes
        // pages from the shared allocator and would conflict with the other stations.
        run_latest(station, |tx| tx.alloc([0u64; 56]));
    }
    let restarts = in_parallel(all, |number, station| {
        let before = station.statistics();
        for index in 0..COMMITS_PER_STATION {
            let (new, old) = (1_000_000 + index * STATIONS, index * STATIONS);
            run(station, |tx| {
                map.insert(tx, new + number, index)?;
                map.update(tx, old + number, |value| *value += 1)
            });
        }
        let after = station.statistics();
        assert_eq!(after.commits - before.commits, COMMITS_PER_STATION);
        after.restarts - before.restarts
    });
    let (commits, restarts) = (STATIONS * COMMITS_PER_STATION, restarts.iter().sum::<u64>());
    println!("{restarts} restarts in {commits} commits of {STATIONS} stations");
    // Each commit writes one of about 6,000 leaves, so conflicts should be similarly rare.
    assert!(restarts * 50 < commits, "{restarts} of {commits}");
    all[0].latest().unwrap();
    let length = run(&mut all[0], |tx| map.len(tx));
    assert_eq!(length as u64, 100_000 + commits);
}
