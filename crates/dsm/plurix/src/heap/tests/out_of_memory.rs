//! Tests of running out of memory and recovering from it.

use super::{MIB, all_pages, is_out_of_memory};
use crate::Ptr;
use crate::station::Station;
use crate::test_support::{read, run, run_latest, small_stations};

/// Allocates blocks of `bytes` bytes, in several transactions, until the heap is full.
fn fill(station: &mut Station, bytes: usize) -> Vec<Ptr<[u8]>> {
    let mut all = Vec::new();
    loop {
        let batch: Vec<_> = run(station, |tx| {
            let blocks = (0..200).map(|_| tx.alloc_slice::<u8>(bytes));
            blocks.take_while(|it| !is_out_of_memory(it)).collect()
        });
        all.extend(&batch);
        if batch.len() < 200 {
            return all;
        }
    }
}

fn free_all(station: &mut Station, blocks: &[Ptr<[u8]>]) {
    for batch in blocks.chunks(500) {
        run(station, |tx| {
            batch.iter().try_for_each(|&block| tx.free(block))
        });
    }
}

#[test]
fn full_heap_rejects_allocations_until_blocks_are_freed() {
    let ([station], _) = &mut small_stations(MIB);
    let pages = all_pages(station);
    for (bytes, blocks_per_page) in [(48, 84.0), (4096, 1.0), (2016, 2.0), (12_288, 1.0 / 4.0)] {
        let blocks = fill(station, bytes);
        // A three-page extent takes a four-page block, and the remaining page is too small to
        // reuse.
        let expected = pages as f64 * blocks_per_page;
        assert!(blocks.len() as f64 > expected * 0.9, "{bytes}");
        station.check_heap().unwrap();
        free_all(station, &blocks);
        let usage = station.check_heap().unwrap().usage;
        assert_eq!((usage.blocks, usage.free_pages), (0, pages));
    }
}

#[test]
fn failed_allocation_leaves_transaction_usable() {
    let ([station], _) = &mut small_stations(MIB);
    let kept = run(station, |tx| {
        let kept = tx.alloc(1u64)?;
        assert!(is_out_of_memory(&tx.alloc_slice::<u8>(2 << 20)));
        assert!(is_out_of_memory(&tx.alloc_slice::<u64>(usize::MAX)));
        assert!(is_out_of_memory(&tx.alloc_slice::<u8>(usize::MAX)));
        *tx.get_mut(kept)? += 1;
        Ok(kept)
    });
    let usage = station.check_heap().unwrap().usage;
    assert_eq!(usage.blocks, 1);
    assert_eq!(read(station, kept), 2);
}

#[test]
fn freed_memory_is_reused_across_arenas_and_sizes() {
    let ([first, second], _) = &mut small_stations(MIB);
    let small = fill(first, 64);
    second.latest().unwrap();
    let rejected = second.transaction(|tx| tx.alloc_slice::<u8>(64));
    assert!(is_out_of_memory(&rejected));
    // Once a block in the first station's arena is free, the second station can allocate it.
    run(second, |tx| tx.free(small[5]));
    let again = run(second, |tx| tx.alloc_slice::<u8>(64));
    assert_eq!(again.offset(), small[5].offset());
    free_all(second, &small);
    // The freed pages still belong to the first station's arena. A large allocation by the second
    // station must reclaim them.
    let large = run(second, |tx| tx.alloc_slice::<u8>(512 << 10));
    second.check_heap().unwrap();
    run_latest(first, |tx| tx.free(large));
    let usage = first.check_heap().unwrap().usage;
    assert_eq!(usage.free_pages, usage.program_pages);
}

#[test]
fn alternating_alloc_and_free_retains_the_slab() {
    let ([station], _) = &mut small_stations(MIB);
    let first = run(station, |tx| tx.alloc(0u64));
    run(station, |tx| tx.free(first));
    for _ in 0..3 {
        let next = run(station, |tx| tx.alloc(0u64));
        assert_eq!(next, first);
        assert_eq!(station.check_heap().unwrap().slabs, 1);
        run(station, |tx| tx.free(next));
        let report = station.check_heap().unwrap();
        assert_eq!(report.usage.free_pages, report.usage.program_pages);
    }
}
