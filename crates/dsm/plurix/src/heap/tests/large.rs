//! Tests of allocating, freeing and zeroing blocks that exceed the commit size limit.

use std::collections::BTreeMap;

use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;
use proptest::prelude::*;

use super::{MIB, all_pages};
use crate::heap::buddy::{ORDER_MAX, dirty_range_of, entry_at, free_list, offset_of};
use crate::heap::zero_fill;
use crate::station::Station;
use crate::test_support::{
    assert_error, check_heap, in_parallel, run, run_and_abort, small_stations,
};
use crate::{ErrorKind, Ptr, Result};

/// Number of bytes written per transaction, well below the commit size limit.
const FILL_CHUNK_BYTES: u64 = 6 * MIB;

fn alloc_zeroed(station: &mut Station, bytes: u64) -> Result<Ptr<[u8]>> {
    station.transaction(|tx| tx.alloc_slice::<u8>(bytes as usize))
}

fn free(station: &mut Station, block: Ptr<[u8]>) {
    run(station, |tx| tx.free(block));
}

/// Fills `range` of a block, using as many transactions as necessary.
fn fill(station: &mut Station, block: Ptr<[u8]>, range: std::ops::Range<u64>, value: u8) {
    for at in range.clone().step_by(FILL_CHUNK_BYTES as usize) {
        let end = range.end.min(at + FILL_CHUNK_BYTES);
        let part = block.range(at as usize..end as usize).unwrap();
        run(station, |tx| tx.set_slice(part, &vec![value; part.len()]));
    }
}

fn is_all(station: &mut Station, block: Ptr<[u8]>, value: u8) -> bool {
    let expected = vec![value; block.len()];
    run(station, |tx| Ok(tx.get(block)? == expected))
}

/// Allocates a block of `bytes` bytes, fills it with nonzero data and frees it.
fn dirty_and_free(station: &mut Station, bytes: u64) -> Ptr<[u8]> {
    let block = alloc_zeroed(station, bytes).unwrap();
    fill(station, block, 0..bytes, 0xee);
    free(station, block);
    block
}

/// Checks the heap's consistency, and that all free pages outside the dirty ranges are zero.
fn check(station: &mut Station) {
    check_heap(station);
    run(station, |tx| {
        for order in 0..=ORDER_MAX {
            let mut block = tx.get(free_list(order))?.first;
            while block != 0 {
                let dirty = dirty_range_of(tx, block, order)?;
                for page in (0..1 << order).filter(|page| !(dirty.from..dirty.to).contains(page)) {
                    let bytes = Ptr::<[u64]>::slice_at(offset_of(block + page), 512);
                    assert!(tx.get(bytes)?.iter().all(|&word| word == 0));
                }
                block = tx.get(entry_at(block))?.next;
            }
        }
        Ok(())
    });
}

#[test]
fn reused_block_larger_than_commit_limit_is_zeroed() {
    let ([station], _) = &mut small_stations(64 * MIB);
    let used = dirty_and_free(station, 30 * MIB);
    let again = alloc_zeroed(station, 30 * MIB).unwrap();
    assert_eq!(again.offset(), used.offset());
    assert!(is_all(station, again, 0));
    free(station, again);
    check(station);
    assert_eq!(station.usage().unwrap().free_pages, all_pages(station));
}

#[test]
fn one_transaction_allocates_several_large_zeroed_slices() {
    let ([station], _) = &mut small_stations(256 * MIB);
    dirty_and_free(station, 90 * MIB);
    let blocks = station.transaction(|tx| {
        let make = |_| tx.alloc_slice::<u8>(20 << 20);
        (0..4).map(make).collect::<Result<Vec<_>>>()
    });
    for block in blocks.unwrap() {
        assert!(is_all(station, block, 0));
    }
    check(station);
}

#[test]
fn aborted_large_allocation_leaves_heap_unchanged() {
    let ([station], _) = &mut small_stations(64 * MIB);
    dirty_and_free(station, 30 * MIB);
    let before = station.check_heap().unwrap();
    run_and_abort(station, |tx| tx.alloc_slice::<u8>(30 << 20));
    assert_eq!(station.check_heap().unwrap(), before);
    check(station);
}

#[test]
fn partial_zeroing_is_continued_by_another_station() {
    let ([first, second], _) = &mut small_stations(64 * MIB);
    let used = dirty_and_free(first, 30 * MIB);
    let pages = (30 * MIB / 4096) as u32;
    let range = PageRange::new(PageNumber::containing(used.offset()), pages);
    let zero_chunk = |station: &mut Station| station.transaction(|tx| zero_fill(tx, range));
    assert!(zero_chunk(first).unwrap());
    // The first station stops zeroing after one chunk, as if it had failed. The interrupted zeroing
    // must not leak any pages.
    check(second);
    assert_eq!(second.usage().unwrap().free_pages, all_pages(second));
    let again = alloc_zeroed(second, 30 * MIB).unwrap();
    assert!(is_all(second, again, 0));
    first.latest().unwrap();
    assert!(!zero_chunk(first).unwrap(), "allocated pages were zeroed");
    check(first);
}

#[test]
fn zeroing_skips_pages_that_are_already_zero() {
    let ([station], _) = &mut small_stations(512 * MIB);
    let sparse = alloc_zeroed(station, 200 * MIB).unwrap();
    fill(station, sparse, 100 * MIB..100 * MIB + 4096, 7);
    free(station, sparse);
    let before = station.statistics();
    let again = alloc_zeroed(station, 200 * MIB).unwrap();
    // Zeroing the 200 MiB takes at most one commit per 4 MiB chunk, plus one for the allocation.
    assert!(station.statistics().commits - before.commits <= 200 / 4 + 1);
    assert!(is_all(station, again, 0));
}

#[test]
fn large_free_and_realloc_in_one_transaction_is_too_large() {
    let ([station], _) = &mut small_stations(256 * MIB);
    let block = alloc_zeroed(station, 60 * MIB).unwrap();
    fill(station, block, 0..60 * MIB, 1);
    let exchanged = station.transaction(|tx| {
        tx.free(block)?;
        tx.alloc_slice::<u8>(60 << 20)
    });
    assert_error!(exchanged, ErrorKind::TooLarge { .. });
    assert!(is_all(station, block, 1));
    check(station);
}

#[test]
#[ignore = "slow"]
fn slow_concurrent_large_allocations_are_all_zeroed() {
    let (all, _) = &mut small_stations::<3>(256 * MIB);
    dirty_and_free(&mut all[0], 100 * MIB);
    in_parallel(all, |index, station| {
        let value = index as u8 + 1;
        for _ in 0..3 {
            let block = alloc_zeroed(station, 20 * MIB).unwrap();
            assert!(is_all(station, block, 0));
            fill(station, block, 0..20 * MIB, value);
            assert!(is_all(station, block, value));
            free(station, block);
        }
    });
    let station = &mut all[0];
    check(station);
    assert_eq!(station.usage().unwrap().free_pages, all_pages(station));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn random_slices_start_zeroed_and_do_not_leak(
        steps in prop::collection::vec((0usize..2, 0u8..8, any::<[u64; 3]>()), 1..24)
    ) {
        let (pair, _) = &mut small_stations::<2>(160 * MIB);
        let mut blocks = BTreeMap::<u64, Ptr<[u8]>>::new();
        for (station, what, [first, second, third]) in steps {
            let station = &mut pair[station];
            station.latest().unwrap();
            let chosen = blocks.values().nth(first as usize % blocks.len().max(1)).copied();
            match (what, chosen) {
                (0..3, _) => {
                    let max_bytes = if second % 2 == 0 { 50 * MIB } else { 3 * MIB };
                    match alloc_zeroed(station, (first % max_bytes).max(4096)) {
                        Ok(block) => {
                            prop_assert!(is_all(station, block, 0));
                            blocks.insert(block.offset(), block);
                        }
                        failed => assert_error!(failed, ErrorKind::OutOfMemory { .. }),
                    }
                }
                (3..5, Some(block)) => {
                    free(station, block);
                    blocks.remove(&block.offset());
                }
                (_, Some(block)) => {
                    let [one, other] = [second, third].map(|at| at % block.len() as u64);
                    fill(station, block, one.min(other)..one.max(other), first as u8 | 1);
                }
                (_, None) => {}
            }
        }
        let station = &mut pair[0];
        check(station);
        let usage = station.usage().unwrap();
        let lengths = blocks.values().map(|block| (block.len() as u64).next_multiple_of(4096));
        prop_assert_eq!(usage.allocated_bytes, lengths.sum::<u64>());
        blocks.values().for_each(|block| free(station, *block));
        check(station);
        prop_assert_eq!(station.usage().unwrap().free_pages, all_pages(station));
    }
}
