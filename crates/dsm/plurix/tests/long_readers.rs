//! A read-only transaction scans a large heap during concurrent writes. The page server's version
//! store lets it finish at its original snapshot.

#![allow(clippy::unwrap_used)]

mod common;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::Ptr;

use common::{next_random, run, stations};

const HEAP_BYTES: u64 = 256 << 20;
const BASE: u64 = 1 << 34;
const BLOCK: u64 = 1 << 20;
const WORDS: u64 = BLOCK / 8;

fn block(index: u64) -> Ptr<[u64]> {
    Ptr::slice_at(BASE + index * BLOCK, WORDS)
}

#[test]
#[ignore = "slow"]
fn slow_long_reader_does_not_restart_under_concurrent_writes() {
    let ([reader, writers @ ..], _) = &mut stations::<3>();
    let blocks = HEAP_BYTES / BLOCK;
    for index in 0..blocks {
        let full = vec![1; WORDS as usize];
        run(&mut writers[0], |tx| tx.set_slice(block(index), &full));
    }
    reader.latest().unwrap();
    let before = reader.statistics().restarts;
    let (done, commits) = (AtomicBool::new(false), AtomicU64::new(0));
    let sum = std::thread::scope(|scope| {
        for (seed, station) in writers.iter_mut().enumerate() {
            let (done, commits) = (&done, &commits);
            scope.spawn(move || {
                let mut state = seed as u64 * 77 + 1;
                while !done.load(Ordering::Relaxed) {
                    let random = next_random(&mut state);
                    let (from, to) = (random >> 33, random >> 13);
                    let slot = |at: u64| Ptr::<u64>::at(BASE + at % (HEAP_BYTES / 8) * 8);
                    if slot(from) == slot(to) {
                        continue;
                    }
                    run(station, |tx| {
                        let [source, target] = tx.get_many_mut([slot(from), slot(to)])?;
                        (*source, *target) = (source.wrapping_sub(1), target.wrapping_add(1));
                        Ok(())
                    });
                    commits.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let sum = reader.transaction(|tx| {
            let mut sum = 0u64;
            for index in 0..blocks {
                let words = tx.get(block(index))?.iter();
                sum = words.fold(sum, |sum, word| sum.wrapping_add(*word));
                std::thread::sleep(Duration::from_millis(8));
            }
            Ok(sum)
        });
        done.store(true, Ordering::Relaxed);
        sum
    });
    assert_eq!(sum.unwrap(), HEAP_BYTES / 8, "inconsistent snapshot");
    assert_eq!(reader.statistics().restarts, before);
    eprintln!("{} concurrent commits", commits.into_inner());
}
