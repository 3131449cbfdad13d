//! Tests of `Station::discard_free_memory`, which releases free blocks on the page server.

use std::sync::atomic::{AtomicBool, Ordering};

use plurix::{CheckpointOptions, CheckpointStrategy, Coherence, Ptr, Station};

use crate::common::{assert_no_leak, in_parallel, run, run_latest, stations, stations_with};

fn is_filled_with(station: &mut Station, block: Ptr<[u8]>, byte: u8) -> bool {
    run_latest(station, |tx| {
        Ok(tx.get(block)?.iter().all(|it| *it == byte))
    })
}

#[test]
fn freed_small_blocks_are_discarded_and_allocated_ones_are_kept() {
    let ([station], _) = &mut stations();
    let allocate = |_| run(station, |tx| tx.alloc_slice_from(&[7_u8; 1000]));
    let blocks = Vec::from_iter((0..4000).map(allocate));
    // This leaves gaps of about twelve pages.
    let kept = Vec::from_iter(blocks.iter().copied().step_by(50));
    let freed = Vec::from_iter(blocks.chunks(50).flat_map(|it| &it[1..]).copied());
    run(station, |tx| freed.iter().try_for_each(|it| tx.free(*it)));

    station.discard_free_memory().unwrap();

    assert!(kept.iter().all(|it| is_filled_with(station, *it, 7)));
    // The allocator retains some pages, and others also have a block that is kept.
    let discarded = freed.iter().filter(|it| is_filled_with(station, **it, 0));
    assert!(discarded.count() > 3000);
    run(station, |tx| kept.iter().try_for_each(|it| tx.free(*it)));
    assert_no_leak(station);
}

#[test]
fn a_block_that_another_station_allocates_concurrently_is_kept() {
    for coherence in [Coherence::Update, Coherence::Invalidate] {
        let (both, _) = &mut stations_with::<2>(|it| {
            it.server.coherence = coherence;
            it.server.checkpoint = Some(CheckpointOptions::new(CheckpointStrategy::NonBlocking));
        });
        let is_done = AtomicBool::new(false);
        let damaged = in_parallel(both, |index, station| {
            if index == 0 {
                while !is_done.load(Ordering::Relaxed) {
                    station.latest().unwrap();
                    station.discard_free_memory().unwrap();
                }
                return 0;
            }
            let is_damaged = |byte: &u8| {
                let block = run(station, |tx| tx.alloc_slice_from(&vec![*byte; 64 << 10]));
                let is_intact = is_filled_with(station, block, *byte);
                run(station, |tx| tx.free(block));
                !is_intact
            };
            let damaged = (1..=255).filter(is_damaged).count();
            is_done.store(true, Ordering::Relaxed);
            damaged
        });
        assert_eq!(damaged, [0, 0], "{coherence:?}");
    }
}
