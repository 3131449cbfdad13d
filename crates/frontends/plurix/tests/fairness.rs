//! Starvation tests: a long transaction that competes with many short ones.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plurix::{Cluster, ClusterOptions, Error, ErrorKind, Ptr, Station};

/// Offset of a heap page that is unused, because these tests do not allocate.
const BASE: u64 = 1 << 34;
const CACHE_LINES: u64 = 256;

fn word(line: u64) -> Ptr<u64> {
    Ptr::at(BASE + line * 64)
}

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

/// Runs `work` on the first station while all others commit short conflicting transactions. Returns
/// the result and the number of short commits.
fn with_short_writers<R: Send>(
    cluster: &mut Cluster,
    work: impl FnOnce(&mut Station) -> R + Send,
) -> (R, u64) {
    let done = AtomicBool::new(false);
    let [slow, quick @ ..] = cluster.stations() else {
        unreachable!()
    };
    std::thread::scope(|scope| {
        let quick: Vec<_> = quick
            .iter_mut()
            .enumerate()
            .map(|(index, station)| {
                let done = &done;
                scope.spawn(move || {
                    let mut line = index as u64;
                    let mut count = 0;
                    while !done.load(Ordering::Relaxed) {
                        line = (line * 31 + 7) % CACHE_LINES;
                        let add = station.transaction(|tx| {
                            *tx.get_mut(word(line))? += 1;
                            Ok(())
                        });
                        add.unwrap();
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        let result = work(slow);
        done.store(true, Ordering::Relaxed);
        let count = quick.into_iter().map(|it| it.join().unwrap()).sum();
        (result, count)
    })
}

#[test]
fn long_writer_is_not_starved_by_short_writers() {
    let mut cluster = Cluster::local(3).unwrap();
    let (changed, quick) = with_short_writers(&mut cluster, |station| {
        for _ in 0..5 {
            increment_all(station).unwrap();
        }
        station.statistics().commits
    });
    assert!(changed >= 5);
    let station = &mut cluster.stations()[0];
    station.latest().unwrap();
    let sum = station.transaction(|tx| {
        let mut sum = 0;
        for line in 0..CACHE_LINES {
            sum += *tx.get(word(line))?;
        }
        Ok(sum)
    });
    assert_eq!(
        sum.unwrap(),
        5 * CACHE_LINES + quick,
        "an increment was lost"
    );
}

#[test]
fn transaction_exceeding_token_max_fails() {
    let mut options = ClusterOptions::new(3);
    options.server.token_lease_max = Duration::from_micros(100);
    let mut cluster = Cluster::start(options).unwrap();
    let (result, quick) = with_short_writers(&mut cluster, increment_all);
    let error = result.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::TooLong { tries: 4, .. }),
        "{error}"
    );
    assert!(error.to_string().contains("--token-max"), "{error}");
    assert!(quick > 0);
}

#[test]
fn concurrent_long_writers_all_finish() {
    let mut cluster = Cluster::local(3).unwrap();
    std::thread::scope(|scope| {
        for station in cluster.stations() {
            scope.spawn(|| {
                for _ in 0..5 {
                    increment_all(station).unwrap();
                }
            });
        }
    });
    let station = &mut cluster.stations()[0];
    station.latest().unwrap();
    let value = station.transaction(|tx| tx.get(word(0)).copied());
    assert_eq!(value.unwrap(), 15);
}
