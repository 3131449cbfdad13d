//! Tests of the allocator and the name directory, using an embedded cluster with a small heap.

mod concurrent;
mod corruption;
mod large;
mod out_of_memory;
mod property;
mod roots;

use crate::station::Station;
use crate::test_support::{
    assert_no_leak, in_parallel, read, run, run_and_abort, run_latest, small_stations,
    stations_with,
};
use crate::{Cluster, ClusterOptions, ErrorKind, Ptr, Result};

const MIB: u64 = 1 << 20;

fn is_out_of_memory<T>(result: &Result<T>) -> bool {
    matches!(result, Err(error) if matches!(error.kind(), ErrorKind::OutOfMemory { .. }))
}

fn is_invalid_free(result: Result<()>) -> bool {
    matches!(result, Err(error) if matches!(error.kind(), ErrorKind::InvalidFree { .. }))
}

/// Number of free pages in an empty heap.
fn all_pages(station: &mut Station) -> u64 {
    station.usage().unwrap().program_pages
}

#[test]
fn new_heap_is_empty_and_consistent() {
    let ([station], _) = &mut small_stations(8 * MIB);
    let report = station.check_heap().unwrap();
    assert_eq!(report.usage.heap_bytes, 8 * MIB);
    assert_no_leak(station);
    assert_eq!((report.slabs, report.extents, report.roots), (0, 0, 0));
}

#[test]
fn initializing_large_heap_touches_few_pages() {
    let ([station], _) = &mut stations_with(|it| it.server.heap_bytes = Some(1 << 40));
    assert!(station.statistics().misses < 64);
    let report = station.check_heap().unwrap();
    assert!(report.free_blocks <= 56);
    assert_eq!(report.usage.free_pages, report.usage.program_pages);
}

#[test]
fn other_station_can_read_and_free_allocations() {
    let ([first, second], _) = &mut small_stations(8 * MIB);
    let (value, slice) = run(first, |tx| {
        Ok((tx.alloc(77u64)?, tx.alloc_slice_from(&[1u32, 2, 3])?))
    });
    run_latest(second, |tx| {
        assert_eq!((*tx.get(value)?, tx.get(slice)?), (77, &[1, 2, 3][..]));
        tx.free(value)?;
        tx.free(slice)
    });
    assert_no_leak(first);
}

#[test]
fn aborted_transaction_leaves_heap_unchanged() {
    let ([station], _) = &mut small_stations(8 * MIB);
    let kept = run(station, |tx| tx.alloc([5u64; 8]));
    let before = station.check_heap().unwrap();
    run_and_abort(station, |tx| {
        tx.free(kept)?;
        tx.alloc_slice::<u8>(100_000)?;
        (0..1000u64).try_for_each(|value| tx.alloc(value).map(drop))
    });
    assert_eq!(station.check_heap().unwrap(), before);
    assert_eq!(read(station, kept), [5; 8]);
}

#[test]
fn slices_in_reused_memory_are_zeroed() {
    let ([station], _) = &mut small_stations(8 * MIB);
    for bytes in [1, 16, 100, 2016, 2017, 4096, 4097, 100_000, 3_000_000] {
        run(station, |tx| {
            let dirty = tx.alloc_slice::<u8>(bytes)?;
            assert!(tx.get(dirty)?.iter().all(|&byte| byte == 0));
            tx.get_mut(dirty)?.fill(0xff);
            tx.free(dirty)?;
            let clean = tx.alloc_slice::<u8>(bytes)?;
            assert!(tx.get(clean)?.iter().all(|&byte| byte == 0), "{bytes}");
            tx.free(clean)
        });
    }
    assert_eq!(station.usage().unwrap().free_pages, all_pages(station));
}

#[test]
fn unused_memory_is_not_zeroed_again() {
    let ([station], _) = &mut small_stations(64 * MIB);
    let used = run(station, |tx| tx.alloc_slice_from(&[1u8; 10_000]));
    run(station, |tx| tx.free(used));
    // This slice exceeds the commit size limit. The allocation succeeds because only its first
    // pages were used before and need zeroing.
    let large = run(station, |tx| tx.alloc_slice::<u64>(4 << 20));
    let sample = [0, 1000, 4_000_000].map(|at| read(station, large.get(at).unwrap()));
    assert_eq!(sample, [0; 3]);
}

#[test]
fn empty_slices_use_no_memory() {
    let ([station], _) = &mut small_stations(8 * MIB);
    run(station, |tx| {
        let empty = tx.alloc_slice::<u64>(0)?;
        let other = tx.alloc_slice_from::<[u8; 3]>(&[])?;
        assert!(!empty.is_null() && tx.get(empty)?.is_empty());
        assert!(tx.get(other)?.is_empty() && tx.get_mut(other)?.is_empty());
        tx.free(empty)?;
        tx.free(empty)?;
        tx.free(other)
    });
    assert_eq!(station.usage().unwrap().blocks, 0);
}

#[test]
fn allocations_are_aligned_to_type_and_cache_line() {
    #[crate::plain]
    #[repr(C, align(64))]
    struct Line([u8; 64]);
    #[crate::plain]
    #[repr(C, align(256))]
    struct Wide([u8; 256]);

    let ([station], _) = &mut small_stations(8 * MIB);
    run(station, |tx| {
        tx.alloc(1u8)?;
        let line = tx.alloc(Line([1; 64]))?;
        let wide = tx.alloc(Wide([2; 256]))?;
        let lines = tx.alloc_slice::<Line>(10)?;
        let vector = tx.alloc([0u128; 3])?;
        assert_eq!(line.offset() % 64, 0);
        assert_eq!(wide.offset() % 256, 0);
        assert_eq!(lines.offset() % 64, 0);
        assert_eq!(vector.offset() % 16, 0);
        assert_eq!(tx.alloc([0u64; 8])?.offset() % 64, 0);
        tx.free(wide)?;
        tx.free(lines)
    });
    station.check_heap().unwrap();
}

#[test]
fn concurrent_allocations_do_not_conflict() {
    let (pair, _) = &mut small_stations::<2>(16 * MIB);
    // An arena's first allocation uses the shared buddy allocator. Later ones stay in the arena.
    for station in pair.iter_mut() {
        run(station, |tx| tx.alloc([0u64; 4]));
    }
    in_parallel(pair, |_, station| {
        let before = station.statistics().restarts;
        for _ in 0..300 {
            run(station, |tx| {
                let value = tx.alloc([7u64; 4])?;
                tx.alloc([8u64; 4])?;
                tx.free(value)
            });
        }
        assert_eq!(station.statistics().restarts, before);
    });
    let station = &mut pair[0];
    station.latest().unwrap();
    let usage = station.usage().unwrap();
    assert_eq!((usage.blocks, usage.allocated_bytes), (602, 602 * 32));
}

#[test]
fn heap_persists_across_restart() {
    let directory = tempfile::tempdir().unwrap();
    let options = || {
        let mut options = ClusterOptions::new(1).in_dir(directory.path());
        options.server.heap_bytes = Some(8 * MIB);
        options
    };
    let mut first = Cluster::start(options()).unwrap();
    let left = run(&mut first.stations()[0], |tx| {
        let value = tx.alloc(9u64)?;
        tx.set_root("value", value)?;
        Ok(value)
    });
    let report = first.stations()[0].check_heap().unwrap();
    first.stop().unwrap();

    let mut second = Cluster::start(options()).unwrap();
    let station = &mut second.stations()[0];
    assert_eq!(station.check_heap().unwrap(), report);
    let found: Ptr<u64> = run(station, |tx| tx.root("value"));
    assert_eq!((found, read(station, found)), (left, 9));
}
