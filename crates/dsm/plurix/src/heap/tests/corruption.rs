//! Invalid frees and heap corruption must cause typed errors, never a panic or an endless loop.

use proptest::prelude::*;

use super::{MIB, is_invalid_free};
use crate::heap::layout::{ARENAS, FREE_LISTS, NAMES, PAGE_MAP, SUPERBLOCK};
use crate::station::Station;
use crate::test_support::{assert_error, assert_no_leak, run, small_stations};
use crate::{ErrorKind, Ptr, Result};

#[test]
fn invalid_frees_are_rejected() {
    let ([station], _) = &mut small_stations(8 * MIB);
    run(station, |tx| {
        let small = tx.alloc([1u64; 4])?;
        let large = tx.alloc_slice::<u8>(10_000)?;
        let (at, extent) = (small.offset(), large.offset());
        let part = |range| large.range(range).unwrap();
        for (what, freed) in [
            ("smaller", tx.free(Ptr::<u64>::at(at))),
            ("larger", tx.free(Ptr::<[u64; 5]>::at(at))),
            ("middle", tx.free(Ptr::<[u64; 4]>::at(at + 16))),
            ("never allocated", tx.free(Ptr::<[u64; 4]>::at(at + 32))),
            ("slab header", tx.free(Ptr::<[u64; 4]>::at(at & !4095))),
            ("part", tx.free(part(0..5000))),
            ("rest", tx.free(part(4096..10_000))),
            ("value in an extent", tx.free(Ptr::<u64>::at(extent))),
        ] {
            assert!(is_invalid_free(freed), "{what}");
        }
        let parts = [SUPERBLOCK, NAMES, PAGE_MAP, 8 * MIB];
        for garbage in parts.into_iter().chain([1, 8, 1 << 45, u64::MAX]) {
            for freed in [
                tx.free(Ptr::<u64>::at(garbage)),
                tx.free(Ptr::<[u64]>::slice_at(garbage, u64::MAX)),
                tx.free(Ptr::<[u8]>::slice_at(garbage, 1 << 40)),
            ] {
                assert!(is_invalid_free(freed), "{garbage:#x}");
            }
        }
        assert_error!(tx.free(Ptr::<u64>::null()), ErrorKind::Null);
        tx.free(small)?;
        tx.free(large)?;
        assert!(is_invalid_free(tx.free(small)), "twice");
        assert!(is_invalid_free(tx.free(large)), "twice");
        Ok(())
    });
    assert_no_leak(station);
}

#[test]
fn unknown_heap_format_is_rejected() {
    for (at, value) in [(SUPERBLOCK, 7u64), (SUPERBLOCK + 8, 99)] {
        let ([station], cluster) = &mut small_stations(8 * MIB);
        run(station, |tx| tx.set(Ptr::at(at), value));
        assert_error!(cluster.join(), ErrorKind::HeapFormat { .. });
    }
}

#[test]
fn heap_too_small_for_metadata_is_rejected() {
    let mut options = crate::ClusterOptions::new(1);
    options.server.heap_bytes = Some(32 * 4096);
    assert!(crate::Cluster::start(options).is_err());
}

/// Exercises all heap operations. Must terminate regardless of the heap's contents.
fn exercise(station: &mut Station) -> Result<()> {
    station.transaction(|tx| {
        let mut blocks = Vec::new();
        for size in [16, 64, 64, 2016, 5000, 70_000, 16] {
            blocks.push(tx.alloc_slice::<u8>(size)?);
        }
        blocks.into_iter().try_for_each(|block| tx.free(block))?;
        tx.set_root("b", Ptr::<u64>::at(64))?;
        tx.find_root::<u64>("a").map(drop)
    })?;
    station.roots()?;
    station.usage()?;
    station.check_heap().map(drop)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn corrupt_heap_causes_error_without_panic_or_hang(
        corruptions in prop::collection::vec((0usize..6, 0u64..128, any::<u32>(), 0u32..3), 1..8)
    ) {
        let ([station], _) = &mut small_stations(2 * MIB);
        exercise(station).unwrap();
        let slab = run(station, |tx| Ok(tx.alloc(1u64)?.offset() & !4095));
        run(station, |tx| {
            for &(part, at, value, how) in &corruptions {
                let base = [NAMES, ARENAS, FREE_LISTS, PAGE_MAP + 34 * 16, slab, PAGE_MAP + 128 * 16][part];
                let word = tx.get_mut(Ptr::<u32>::at(base + at * 4))?;
                *word = match how {
                    0 => value,
                    // Plausible page numbers and counts pass more checks than random ones.
                    1 => value % 512,
                    _ => *word ^ (1 << (value % 32)),
                };
            }
            Ok(())
        });
        if let Err(error) = exercise(station) {
            prop_assert!(matches!(
                error.kind(),
                ErrorKind::Corrupt { .. } | ErrorKind::OutOfMemory { .. } | ErrorKind::InvalidFree { .. }
                    | ErrorKind::LayoutMismatch { .. }
            ), "{error}");
        }
    }
}
