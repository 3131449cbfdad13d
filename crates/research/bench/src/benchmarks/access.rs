//! Cost of operations that send no messages: reads and writes of cached objects, read-only
//! transactions, and borrowing a slice of a region.

use std::hint::black_box;
use std::sync::Mutex;

use anyhow::{Context, Result};
use plurix::{Cluster, Station, Transaction};
use plurix_memory::View;
use plurix_wire::CACHE_LINE_BYTES;

use super::heap_layout::word_at;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target};
use crate::timing::{Plan, cpu_ns_per_op, repeat, try_cpu_ns_per_op};

/// Number of pages accessed. They fit in the L2 cache.
const PAGES: u64 = 64;
const CACHE_LINES: u64 = 64;
/// Number of pages in the working set of repeated accesses.
const HOT_PAGES: u64 = 16;
const HOT_CACHE_LINES: u64 = 8;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut cluster = Cluster::local(1)?;
    let station = &mut cluster.stations()[0];
    fill(station)?;
    Ok(vec![
        repeated_reads(station, plan)?,
        repeated_writes(station, plan)?,
        first_writes(station, plan)?,
        read_only_transactions(station, plan)?,
    ])
}

fn fill(station: &mut Station) -> Result<()> {
    for page in 0..PAGES {
        station.transaction(|tx| {
            (0..CACHE_LINES)
                .try_for_each(|line| tx.set(word_at(page, line), page * CACHE_LINES + line))
        })?;
    }
    // Read every page, so that all are cached before timing starts.
    Ok(station.transaction(|tx| {
        for page in 0..PAGES {
            black_box(tx.get(word_at(page, 0))?);
        }
        Ok(())
    })?)
}

/// Runs `timed` in a transaction and then aborts it, so that no commit is sent.
fn in_aborted_transaction(
    station: &mut Station,
    mut timed: impl FnMut(&mut Transaction<'_>) -> plurix::Result<f64>,
) -> Result<f64> {
    let mut result = None;
    let aborted = station.transaction(|tx| {
        result = Some(timed(tx)?);
        Err::<(), _>(tx.abort("measured"))
    });
    result.with_context(|| format!("the timed transaction failed: {aborted:?}"))
}

/// Returns the page and cache line to access at `step`, hidden from the optimizer.
fn hot_location(step: u64) -> (u64, u64) {
    black_box((step % HOT_PAGES, step % HOT_CACHE_LINES))
}

/// Allocates process-local memory with the same layout, for the baselines.
fn local_memory(pages: u64) -> Vec<u64> {
    vec![1; (pages * CACHE_LINES) as usize * CACHE_LINE_BYTES / 8]
}

fn local_index((page, line): (u64, u64)) -> usize {
    (page * CACHE_LINES + line) as usize * CACHE_LINE_BYTES / 8
}

fn repeated_reads(station: &mut Station, plan: &Plan) -> Result<Measurement> {
    let memory = local_memory(HOT_PAGES);
    let count = plan.operations;
    let rounds = repeat(plan.rounds, || {
        let baseline = cpu_ns_per_op(count, || {
            let sum = (0..count).fold(0u64, |sum, step| {
                sum + memory[local_index(hot_location(step))]
            });
            black_box(sum);
        });
        let value = in_aborted_transaction(station, |tx| {
            try_cpu_ns_per_op(count, || {
                let mut sum = 0u64;
                for step in 0..count {
                    let (page, line) = hot_location(step);
                    sum += *tx.get(word_at(page, line))?;
                }
                black_box(sum);
                Ok(())
            })
        })?;
        Ok((value, baseline))
    })?;
    let baseline = "the same reads from a Vec";
    let description = "tx.get of a cached object";
    let result = Measurement::with_baseline("get", description, "ns", baseline, &rounds);
    Ok(result.goal(Target::ValueAtMost(10.0)))
}

fn repeated_writes(station: &mut Station, plan: &Plan) -> Result<Measurement> {
    let mut memory = local_memory(HOT_PAGES);
    let count = plan.operations;
    let rounds = repeat(plan.rounds, || {
        let baseline = cpu_ns_per_op(count, || {
            (0..count).for_each(|step| memory[local_index(hot_location(step))] += 1);
            black_box(&memory);
        });
        let value = in_aborted_transaction(station, |tx| {
            try_cpu_ns_per_op(count, || {
                for step in 0..count {
                    let (page, line) = hot_location(step);
                    *tx.get_mut(word_at(page, line))? += 1;
                }
                Ok(())
            })
        })?;
        Ok((value, baseline))
    })?;
    let baseline = "the same increments in a Vec";
    let result =
        Measurement::with_baseline("get_mut", "repeated tx.get_mut", "ns", baseline, &rounds);
    Ok(result.goal(Target::ValueAtMost(10.0)))
}

fn first_writes(station: &mut Station, plan: &Plan) -> Result<Measurement> {
    let memory = local_memory(PAGES);
    let mut saved = vec![0u64; memory.len()];
    let count = PAGES * CACHE_LINES;
    let words = CACHE_LINE_BYTES / 8;
    let rounds = repeat(plan.rounds * 5, || {
        let baseline = cpu_ns_per_op(count, || {
            for line in 0..count as usize {
                let at = black_box(line * words);
                saved[at..at + words].copy_from_slice(&memory[at..at + words]);
            }
            black_box(&saved);
        });
        let value = in_aborted_transaction(station, |tx| {
            try_cpu_ns_per_op(count, || {
                for line in 0..count {
                    let (page, line) = black_box((line / CACHE_LINES, line % CACHE_LINES));
                    *tx.get_mut(word_at(page, line))? += 1;
                }
                Ok(())
            })
        })?;
        Ok((value, baseline))
    })?;
    let description = "first tx.get_mut of a cache line in a cached page";
    let (name, baseline) = ("first-get_mut", "64-byte copy");
    let result = Measurement::with_baseline(name, description, "ns", baseline, &rounds);
    Ok(result.goal(Target::ValueAtMost(60.0)))
}

fn read_only_transactions(station: &mut Station, plan: &Plan) -> Result<Measurement> {
    let memory = local_memory(HOT_PAGES);
    let mutex = Mutex::new(());
    let count = plan.operations / 8;
    let rounds = repeat(plan.rounds, || {
        let baseline = cpu_ns_per_op(count, || {
            for step in 0..count {
                let guard = mutex.lock();
                let four = step..step + 4;
                black_box(four.fold(0u64, |sum, step| {
                    sum + memory[local_index(hot_location(step))]
                }));
                drop(guard);
            }
        });
        let value = try_cpu_ns_per_op(count, || {
            for step in 0..count {
                black_box(station.transaction(|tx| {
                    let mut sum = 0u64;
                    for step in step..step + 4 {
                        let (page, line) = hot_location(step);
                        sum += *tx.get(word_at(page, line))?;
                    }
                    Ok(sum)
                })?);
            }
            Ok::<_, anyhow::Error>(())
        })?;
        Ok((value, baseline))
    })?;
    let description = "read-only transaction with 4 cached reads";
    let (name, baseline) = ("read-only-transaction", "4 reads from a Vec under a mutex");
    let result = Measurement::with_baseline(name, description, "ns", baseline, &rounds);
    Ok(result.goal(Target::ValueAtMost(200.0)))
}

/// Measures borrowing and releasing a slice while several other slices are borrowed.
pub(crate) fn borrow_slice(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let view = View::reserve(2 << 20, None)?;
    let handle = view.handle();
    let borrows = (1..=6).map(|index| handle.slice::<u64>(index << 16, 1 << 12));
    let _borrows: Vec<_> = borrows.collect::<Result<_, _>>()?;
    let (lock, count) = (Mutex::new(()), plan.operations / 8);
    let rounds = repeat(plan.rounds, || {
        let baseline = cpu_ns_per_op(count, || {
            (0..count).for_each(|_| drop(black_box(lock.lock())));
        });
        let value = try_cpu_ns_per_op(count, || {
            for _ in 0..count {
                black_box(handle.slice_mut::<u64>(black_box(0), 1 << 12)?.len());
            }
            anyhow::Ok(())
        })?;
        Ok((value, baseline))
    })?;
    let description = "borrow and release a slice, with 6 other borrows active";
    let baseline = "lock and unlock a mutex";
    let result = Measurement::with_baseline("borrow-slice", description, "ns", baseline, &rounds);
    Ok(vec![result.goal(Target::ValueAtMost(1_000.0))])
}
