//! Tests which collection operations conflict. A transaction restarts only if a concurrent commit
//! wrote a cache line that it read, so the tests count attempts.

use plurix::collections::{HeapBTreeMap, HeapQueue, HeapVec};
use plurix::{Result, Station, Transaction};

use super::stations;
use crate::common::{increment, run};

/// Returns the number of attempts that `one` needs if `other` commits during its first attempt.
fn count_attempts(
    [first, second]: &mut [Station; 2],
    one: impl Fn(&mut Transaction<'_>) -> Result<()>,
    other: impl Fn(&mut Transaction<'_>) -> Result<()>,
) -> u32 {
    first.latest().unwrap();
    second.latest().unwrap();
    let mut attempts = 0;
    run(first, |tx| {
        attempts += 1;
        one(tx)?;
        if attempts == 1 {
            second.transaction(&other)?;
        }
        Ok(())
    });
    attempts
}

#[test]
fn push_and_pop_conflict_only_on_a_nearly_empty_queue() {
    let (pair, _) = &mut stations();
    let queue = run(&mut pair[0], |tx| {
        let queue = HeapQueue::<u64>::create(tx)?;
        queue.extend(tx, 0..20)?;
        Ok(queue)
    });
    let pop = |tx: &mut Transaction<'_>| queue.pop(tx).map(drop);
    let push = |tx: &mut Transaction<'_>| queue.push(tx, 1);
    assert_eq!(count_attempts(pair, pop, push), 1);
    assert_eq!(count_attempts(pair, push, pop), 1);
    assert_eq!(count_attempts(pair, pop, pop), 2);
    assert_eq!(count_attempts(pair, push, push), 2);
    run(&mut pair[0], |tx| queue.clear(tx));
    let try_pop = |tx: &mut Transaction<'_>| {
        let first = queue.pop(tx)?;
        tx.alloc(first.unwrap_or(0)).map(drop)
    };
    // The push fills the empty slot that the pop has read.
    assert_eq!(count_attempts(pair, try_pop, push), 2);
}

#[test]
fn element_pointer_does_not_conflict_with_push() {
    let (pair, _) = &mut stations();
    let (vec, third) = run(&mut pair[0], |tx| {
        let vec = HeapVec::<u64>::create(tx)?;
        vec.extend(tx, 0..100)?;
        Ok((vec, vec.ptr(tx, 3)?.expect("the index is in bounds")))
    });
    let push = |tx: &mut Transaction<'_>| vec.push(tx, 1).map(drop);
    let by_ptr = |tx: &mut Transaction<'_>| increment(tx, third).map(drop);
    let slot = |tx: &mut Transaction<'_>| {
        let fourth = vec.slot(tx, 4)?.expect("the index is in bounds");
        tx.set(fourth, 1)
    };
    let index = |tx: &mut Transaction<'_>| vec.set(tx, 5, 1).map(drop);
    assert_eq!(count_attempts(pair, by_ptr, push), 1);
    assert_eq!(count_attempts(pair, slot, push), 1);
    assert_eq!(count_attempts(pair, index, push), 2);
}

#[test]
fn value_update_conflicts_only_with_its_readers() {
    let (pair, _) = &mut stations();
    let map = run(&mut pair[0], |tx| {
        let map = HeapBTreeMap::<u64, u64>::create(tx)?;
        map.extend(tx, (0..1000).map(|key| (2 * key, key)))?;
        Ok(map)
    });
    let add = |key: u64| {
        move |tx: &mut Transaction<'_>| {
            *map.get_mut(tx, key)?.expect("even keys exist") += 1;
            Ok(())
        }
    };
    let set = |tx: &mut Transaction<'_>| map.set(tx, 10, 1).map(drop);
    let insert = |tx: &mut Transaction<'_>| map.insert(tx, 11, 1).map(drop);
    let lookup = |tx: &mut Transaction<'_>| {
        let found = map.contains(tx, 10)?;
        tx.alloc(u64::from(found)).map(drop)
    };
    // Keys 10 and 40 share a leaf (50 values) but not a cache line (8 values), so updating them
    // does not conflict.
    assert_eq!(count_attempts(pair, add(10), add(40)), 1);
    assert_eq!(count_attempts(pair, add(10), add(10)), 2);
    assert_eq!(count_attempts(pair, set, set), 1);
    assert_eq!(count_attempts(pair, lookup, set), 1);
    assert_eq!(count_attempts(pair, lookup, insert), 2);
    assert_eq!(count_attempts(pair, add(1000), insert), 1);
}
