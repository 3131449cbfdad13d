//! Starvation tests: a long transaction that competes with many short ones.

#![allow(clippy::unwrap_used)]

mod common;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::{Error, ErrorKind, Station};

use common::{in_parallel, increment, read, run, stations, stations_with, word};

const CACHE_LINES: u64 = 256;

/// Increments a word in every cache line, in one transaction that takes a few milliseconds.
fn increment_all(station: &mut Station) -> Result<u64, Error> {
    station.transaction(|tx| {
        for line in 0..CACHE_LINES {
            *tx.get_mut(word(line))? += 1;
            if line % 16 == 0 {
                std::thread::sleep(Duration::from_micros(300));
            }
        }
        tx.get(word(0)).copied()
    })
}

/// Runs `work` on the first station while all others commit short conflicting transactions. `work`
/// gets the current number of those commits. Returns the result and their final number.
fn with_short_writers<R: Send>(
    [slow, quick @ ..]: &mut [Station; 3],
    work: impl FnOnce(&mut Station, &AtomicU64) -> R + Send,
) -> (R, u64) {
    let done = AtomicBool::new(false);
    let commits = AtomicU64::new(0);
    let result = std::thread::scope(|scope| {
        let write_until_done = |mut line: u64, station: &mut Station| {
            while !done.load(Ordering::Relaxed) {
                line = (line * 31 + 7) % CACHE_LINES;
                run(station, |tx| increment(tx, word(line)));
                commits.fetch_add(1, Ordering::Relaxed);
            }
        };
        scope.spawn(move || in_parallel(quick, write_until_done));
        let result = work(slow, &commits);
        done.store(true, Ordering::Relaxed);
        result
    });
    (result, commits.into_inner())
}

#[test]
fn long_writer_is_not_starved_by_short_writers() {
    let (all, _) = &mut stations();
    let (changed, quick) = with_short_writers(all, |station, _| {
        for _ in 0..5 {
            increment_all(station).unwrap();
        }
        station.statistics().commits
    });
    assert!(changed >= 5);
    let station = &mut all[0];
    let sum: u64 = (0..CACHE_LINES).map(|line| read(station, word(line))).sum();
    assert_eq!(sum, 5 * CACHE_LINES + quick, "an increment was lost");
}

#[test]
fn transaction_exceeding_token_max_fails() {
    let lease = Duration::from_micros(100);
    let (all, _) = &mut stations_with(|it| it.server.token_lease_max = lease);
    let (result, quick) = with_short_writers(all, |station, commits| {
        station.transaction(|tx| {
            for line in 0..CACHE_LINES {
                *tx.get_mut(word(line))? += 1;
            }
            // Outlast the token however the threads are scheduled. Each of the two short writers
            // may count one earlier commit late, so the third one conflicts with this attempt.
            let conflicting = commits.load(Ordering::Relaxed) + 3;
            while commits.load(Ordering::Relaxed) < conflicting {
                std::thread::sleep(Duration::from_micros(300));
            }
            Ok(())
        })
    });
    let error = result.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TooLong { tries: 4, .. }));
    assert!(error.to_string().contains("--token-max"), "{error}");
    assert!(quick > 0);
}

#[test]
fn concurrent_long_writers_all_finish() {
    let (all, _) = &mut stations::<3>();
    in_parallel(all, |_, station| {
        for _ in 0..5 {
            increment_all(station).unwrap();
        }
    });
    assert_eq!(read(&mut all[0], word(0)), 15);
}
