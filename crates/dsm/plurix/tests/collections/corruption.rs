//! Corrupted headers, directories, nodes and segments must produce a typed error, never a panic or
//! an infinite loop.

use plurix::ErrorKind::{Corrupt, LayoutMismatch};
use plurix::collections::{HeapBTreeMap, HeapMap, HeapQueue, HeapVec};
use plurix::{ErrorKind, Ptr, Result, Station, Transaction};
use proptest::prelude::*;

use super::stations;
use crate::common::{assert_error, run, run_and_abort};

/// Number of keys in the hash map, enough to grow its root directory to the maximum size.
const KEYS: u32 = 20_000;

/// One populated collection of each type.
#[derive(Debug, Clone, Copy)]
struct Fixture {
    vec: HeapVec<u64>,
    tree: HeapBTreeMap<u64, u64>,
    queue: HeapQueue<u64>,
    map: HeapMap<u32, u64>,
}

fn create_fixture(tx: &mut Transaction<'_>) -> Result<Fixture> {
    let fixture = Fixture {
        vec: HeapVec::create(tx)?,
        tree: HeapBTreeMap::create(tx)?,
        queue: HeapQueue::create(tx)?,
        map: HeapMap::from_entries(tx, (0..KEYS).map(|key| (key, key.into())))?,
    };
    fixture.vec.extend(tx, 0..200)?;
    let entries = (0..3000).map(|key| (key * 2, key));
    fixture.tree.extend(tx, entries)?;
    fixture.queue.extend(tx, 0..300)?;
    fixture.queue.drain(tx, 100)?;
    Ok(fixture)
}

type Operation = fn(&mut Transaction<'_>, Fixture) -> Result<()>;

/// Operations on the collections. Each must terminate regardless of the heap's contents.
const OPERATIONS: [Operation; 16] = [
    |tx, fixture| fixture.vec.push(tx, 1).map(drop),
    |tx, fixture| fixture.vec.swap_remove(tx, 17).map(drop),
    |tx, fixture| fixture.vec.to_vec(tx).map(drop),
    |tx, fixture| fixture.vec.iter(tx)?.try_for_each(|value| value.map(drop)),
    |tx, fixture| fixture.vec.destroy(tx),
    |tx, fixture| {
        for key in (0..6000).step_by(7) {
            fixture.tree.get(tx, key)?;
            fixture.tree.insert(tx, key, key)?;
            fixture.tree.remove(tx, key + 2)?;
        }
        Ok(())
    },
    |tx, fixture| fixture.tree.iter(tx)?.try_for_each(|entry| entry.map(drop)),
    |tx, fixture| {
        let mut entries = fixture.tree.range(tx, 100..5000)?.rev();
        entries.try_for_each(|entry| entry.map(drop))
    },
    |tx, fixture| fixture.tree.destroy(tx),
    |tx, fixture| {
        for _ in 0..250 {
            fixture.queue.push(tx, 7)?;
            fixture.queue.pop(tx)?;
            fixture.queue.len(tx)?;
        }
        Ok(())
    },
    |tx, fixture| fixture.queue.iter(tx)?.try_for_each(|it| it.map(drop)),
    |tx, fixture| fixture.queue.destroy(tx),
    |tx, fixture| {
        for key in (0..KEYS).step_by(97) {
            fixture.map.update(tx, key, |value| *value += 1)?;
            fixture.map.insert(tx, key + KEYS, 5)?;
            fixture.map.remove(tx, key)?;
        }
        Ok(())
    },
    |tx, fixture| fixture.map.iter(tx)?.try_for_each(|entry| entry.map(drop)),
    |tx, fixture| fixture.map.retain(tx, |_, key, _| Ok(key % 16 != 0)),
    |tx, fixture| fixture.map.destroy(tx),
];

fn run_operations(station: &mut Station, fixture: Fixture) -> Vec<ErrorKind> {
    let results = OPERATIONS.iter().map(|operation| {
        // Abort, so that every operation sees the same corrupted state.
        let result = station.transaction(|tx| {
            operation(tx, fixture)?;
            Err::<(), _>(tx.abort("intentional abort"))
        });
        result.unwrap_err().into_kind()
    });
    results.collect()
}

fn is_success(kind: &ErrorKind) -> bool {
    matches!(kind, ErrorKind::Aborted(_))
}

/// Returns the heap offsets of the headers, a queue segment, a node of each level, and leaves.
fn structure_offsets(tx: &Transaction<'_>, fixture: Fixture) -> Result<[u64; 11]> {
    let word = |at: u64| tx.get(Ptr::<u64>::at(at)).copied();
    let queue = fixture.queue.as_ptr().offset();
    let tree = fixture.tree.as_ptr().offset();
    let root = word(tree + 8)?;
    let first_leaf = word(root)?;
    let map = fixture.map.as_ptr().offset();
    let slots = word(map + 8)? & !63;
    Ok([
        fixture.vec.as_ptr().offset(),
        queue,
        word(queue + 8)?,
        tree,
        root,
        first_leaf,
        word(first_leaf)?,
        map,
        map + 64,
        slots,
        word(slots)? & !63,
    ])
}

#[test]
fn wrong_type_or_destroyed_collection_is_rejected() {
    let ([station], _) = &mut stations();
    let assert_rejected = |result: Result<()>| assert_error!(result, LayoutMismatch { .. });
    run(station, |tx| {
        let fixture = create_fixture(tx)?;
        let other = HeapVec::<u32>::from_ptr(Ptr::at(fixture.vec.as_ptr().offset()));
        assert_rejected(other.len(tx).map(drop));
        let other = HeapBTreeMap::<u64, u32>::from_ptr(Ptr::at(fixture.tree.as_ptr().offset()));
        assert_rejected(other.get(tx, 2).map(drop));
        let other = HeapQueue::<i64>::from_ptr(Ptr::at(fixture.queue.as_ptr().offset()));
        assert_rejected(other.pop(tx).map(drop));
        tx.set_root("vec", fixture.vec.as_ptr())?;
        assert_rejected(tx.named::<HeapVec<i64>>("vec").map(drop));
        fixture.vec.destroy(tx)?;
        fixture.tree.destroy(tx)?;
        fixture.queue.destroy(tx)?;
        assert_rejected(fixture.vec.push(tx, 1).map(drop));
        assert_rejected(fixture.tree.insert(tx, 1, 1).map(drop));
        assert_rejected(fixture.queue.push(tx, 1));
        Ok(())
    });
}

#[test]
fn null_handle_returns_an_error() {
    let ([station], _) = &mut stations();
    let pushed = station.transaction(|tx| HeapVec::<u64>::null().push(tx, 1));
    assert_error!(pushed, ErrorKind::Null);
}

#[test]
fn cyclic_directory_is_reported_as_corrupt() {
    let ([station], _) = &mut stations();
    run_and_abort(station, |tx| {
        let map = create_fixture(tx)?.map;
        let root = *tx.get(Ptr::<u64>::at(map.as_ptr().offset() + 8))?;
        let slots = Ptr::<[u64]>::slice_at(root & !63, 4096);
        for link in [root, (root & !63) + 60] {
            tx.get_mut(slots)?.fill(link);
            assert_error!(map.get(tx, 1), Corrupt { .. });
            assert_error!(map.iter(tx)?.last().unwrap(), Corrupt { .. });
        }
        // Build a chain of directory nodes that has no leaves. Iteration must report corruption.
        let mut below = 0;
        for _ in 0..9 {
            let node = tx.alloc([below; 64])?;
            below = node.offset() + 61;
        }
        tx.get_mut(slots)?.fill(below);
        assert_error!(map.iter(tx)?.next().unwrap(), Corrupt { .. });
        assert_error!(map.clear(tx), Corrupt { .. });
        Ok(())
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    #[ignore = "slow"]
    fn slow_corruption_causes_no_panic_or_hang(
        corruptions in prop::collection::vec((0usize..11, 0u64..256, any::<u32>(), 0u32..6), 1..8)
    ) {
        let ([station], _) = &mut stations();
        let fixture = run(station, create_fixture);
        let offsets = run(station, |tx| structure_offsets(tx, fixture));
        run(station, |tx| {
            for &(target, at, value, mode) in &corruptions {
                // Favor the first cache line, which holds the links.
                let at = if at % 4 == 0 { at } else { at % 16 };
                let word = tx.get_mut(Ptr::<u32>::at(offsets[target] + at * 4))?;
                let other = offsets[value as usize % offsets.len()] as u32;
                *word = match mode {
                    0 => value,
                    1 => value % 512,
                    2 => *word ^ (1 << (value % 32)),
                    // Overwrite the word with a pointer to one of the structures, which may create
                    // a cycle: as a plain offset, as a hash map leaf link, or as a directory node
                    // link.
                    3 => other,
                    4 => other + value / 16 % 58,
                    _ => other + 60 + value / 16 % 4,
                };
            }
            Ok(())
        });
        for kind in run_operations(station, fixture) {
            prop_assert!(is_success(&kind) || matches!(
                kind,
                Corrupt { .. } | LayoutMismatch { .. }
                    | ErrorKind::OutOfMemory { .. } | ErrorKind::TooLarge { .. }
            ), "{kind}");
        }
    }
}

#[test]
fn operations_succeed_without_corruption() {
    let ([station], _) = &mut stations();
    let fixture = run(station, create_fixture);
    assert!(run_operations(station, fixture).iter().all(is_success));
}
