//! Heap vectors, B-tree maps and queues against their standard library equivalents, on one station
//! of a local cluster.

use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;
use std::time::Instant;

use anyhow::Result;
use plurix::collections::{HeapBTreeMap, HeapQueue, HeapVec};
use plurix::{Cluster, Station, Transaction};
use plurix_apps::bank::SplitMix64;

use crate::measurement::{Measurement, Rounds};
use crate::timing::{Plan, cpu_ns_per_op, try_cpu_ns_per_op};

pub(super) const READS_PER_TX: u64 = 1000;
pub(super) const WRITES_PER_TX: u64 = 100;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let size = plan.scale.choose(100_000, 1_000_000, 1_000_000);
    let mut cluster = Cluster::local(1)?;
    let station = &mut cluster.stations()[0];
    Ok(vec![
        vector_gets(plan, station, size)?,
        vector_pushes(plan, station)?,
        tree_gets(plan, station, size)?,
        tree_iteration(plan, station, size)?,
        tree_inserts(plan, station)?,
        queue(plan, station)?,
    ])
}

/// Builds the result for the rounds of [`measure_reads`].
fn read_result(name: &str, description: &str, baseline: &str, rounds: &Rounds) -> Measurement {
    let description = format!("{description}, {READS_PER_TX} per transaction");
    Measurement::with_baseline(name, description, "ns", baseline, rounds)
}

/// Builds the result for the rounds of [`measure_writes`].
fn write_result(name: &str, description: &str, baseline: &str, rounds: &Rounds) -> Measurement {
    let description = format!("{description}, {WRITES_PER_TX} per transaction");
    Measurement::with_baseline(name, description, "1000/s", baseline, rounds)
}

/// Returns a deterministic pseudo-random key for `index`.
pub(super) fn key(index: u64) -> u64 {
    SplitMix64::new(index).next_u64()
}

/// Returns the nanoseconds per call of `heap_op` and `std_op` for each round. Both receive the same
/// random numbers.
pub(super) fn measure_reads(
    plan: &Plan,
    station: &mut Station,
    mut heap_op: impl FnMut(&Transaction<'_>, u64) -> plurix::Result<u64>,
    mut std_op: impl FnMut(u64) -> u64,
) -> Result<Rounds> {
    let count = plan.operations / READS_PER_TX * READS_PER_TX;
    let mut rounds = Vec::new();
    for round in 0..plan.rounds as u64 {
        let number = |step| SplitMix64::new(round << 32 | step).next_u64();
        let baseline = cpu_ns_per_op(count, || {
            let sum = (0..count).fold(0u64, |sum, step| sum.wrapping_add(std_op(number(step))));
            black_box(sum);
        });
        let value = try_cpu_ns_per_op(count, || {
            for first in (0..count).step_by(READS_PER_TX as usize) {
                black_box(station.transaction(|tx| {
                    (first..first + READS_PER_TX).try_fold(0u64, |sum, step| {
                        Ok(sum.wrapping_add(heap_op(tx, number(step))?))
                    })
                })?);
            }
            Ok::<_, anyhow::Error>(())
        })?;
        rounds.push((value, baseline));
    }
    Ok(rounds)
}

/// Returns the rates of `heap_op` and `std_op` for each round, in thousands per second. Both
/// receive the index of the operation. `heap_op` is timed by the wall clock, because the station
/// waits for each commit.
pub(super) fn measure_writes(
    plan: &Plan,
    station: &mut Station,
    mut heap_op: impl FnMut(&mut Transaction<'_>, u64) -> plurix::Result<()>,
    mut std_op: impl FnMut(u64),
) -> Result<Rounds> {
    let count = (plan.operations / 32).next_multiple_of(WRITES_PER_TX);
    let mut rounds = Vec::new();
    for round in 0..plan.rounds as u64 {
        let start = round * count;
        let baseline = cpu_ns_per_op(count, || (start..start + count).for_each(&mut std_op));
        let started = Instant::now();
        for first in (start..start + count).step_by(WRITES_PER_TX as usize) {
            station.transaction(|tx| {
                (first..first + WRITES_PER_TX).try_for_each(|step| heap_op(tx, step))
            })?;
        }
        let value = started.elapsed().as_nanos() as f64 / count as f64;
        rounds.push((1e6 / value, 1e6 / baseline));
    }
    Ok(rounds)
}

fn vector_gets(plan: &Plan, station: &mut Station, size: u64) -> Result<Measurement> {
    let model: Vec<u64> = (0..size).collect();
    let vector = station.transaction(HeapVec::<u64>::create)?;
    for chunk in model.chunks(10_000) {
        station.transaction(|tx| vector.extend_from_slice(tx, chunk))?;
    }
    let random_index = |number: u64| SplitMix64::new(number).next_below(size);
    let rounds = measure_reads(
        plan,
        station,
        |tx, number| Ok(*vector.get(tx, random_index(number))?.expect("in bounds")),
        |number| model[random_index(number) as usize],
    )?;
    let description = format!("HeapVec::get, {size} cached words");
    Ok(read_result("vector-get", &description, "Vec", &rounds))
}

fn vector_pushes(plan: &Plan, station: &mut Station) -> Result<Measurement> {
    let vector = station.transaction(HeapVec::<u64>::create)?;
    let mut model = Vec::new();
    let rounds = measure_writes(
        plan,
        station,
        |tx, step| vector.push(tx, step).map(drop),
        |step| model.push(step),
    )?;
    let (description, baseline) = ("HeapVec::push", "Vec::push");
    Ok(write_result("vector-push", description, baseline, &rounds))
}

type Tree = HeapBTreeMap<u64, u64>;

fn filled_trees(station: &mut Station, size: u64) -> Result<(Tree, BTreeMap<u64, u64>)> {
    let tree = station.transaction(Tree::create)?;
    for first in (0..size).step_by(10_000) {
        let entries = (first..size.min(first + 10_000)).map(|index| (key(index), index));
        station.transaction(|tx| {
            let mut entries = entries.clone();
            entries.try_for_each(|(key, value)| tree.insert(tx, key, value).map(drop))
        })?;
    }
    Ok((tree, (0..size).map(|index| (key(index), index)).collect()))
}

fn tree_gets(plan: &Plan, station: &mut Station, size: u64) -> Result<Measurement> {
    let (tree, model) = filled_trees(station, size)?;
    let random_key = |number: u64| key(SplitMix64::new(number).next_below(size));
    let rounds = measure_reads(
        plan,
        station,
        |tx, number| Ok(*tree.get(tx, random_key(number))?.expect("key was inserted")),
        |number| model[&random_key(number)],
    )?;
    let description = format!("HeapBTreeMap::get, {size} cached two-word entries");
    let baseline = "BTreeMap::get";
    Ok(read_result("tree-get", &description, baseline, &rounds))
}

fn tree_iteration(plan: &Plan, station: &mut Station, size: u64) -> Result<Measurement> {
    let (tree, model) = filled_trees(station, size)?;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let baseline = cpu_ns_per_op(size, || {
            black_box(model.values().copied().fold(0, u64::wrapping_add));
        });
        let value = try_cpu_ns_per_op(size, || {
            let sum = station.transaction(|tx| {
                tree.iter(tx)?
                    .try_fold(0u64, |sum, entry| Ok(sum.wrapping_add(*entry?.1)))
            });
            sum.map(black_box).map(drop)
        })?;
        rounds.push((value, baseline));
    }
    let description = format!("HeapBTreeMap iteration over {size} entries, per entry");
    let result = Measurement::with_baseline("tree-iterate", description, "ns", "BTreeMap", &rounds);
    Ok(result)
}

fn tree_inserts(plan: &Plan, station: &mut Station) -> Result<Measurement> {
    let tree = station.transaction(Tree::create)?;
    let mut model = BTreeMap::new();
    let rounds = measure_writes(
        plan,
        station,
        |tx, step| tree.insert(tx, key(step), step).map(drop),
        |step| model.extend([(key(step), step)]),
    )?;
    let (description, baseline) = ("HeapBTreeMap::insert of random keys", "BTreeMap::insert");
    Ok(write_result("tree-insert", description, baseline, &rounds))
}

fn queue(plan: &Plan, station: &mut Station) -> Result<Measurement> {
    let queue = station.transaction(HeapQueue::<u64>::create)?;
    let mut model = VecDeque::new();
    let rounds = measure_writes(
        plan,
        station,
        |tx, step| {
            queue.push(tx, step)?;
            // In the second half of each transaction, pop twice per push, so that the queue is
            // empty at the commit.
            if step % WRITES_PER_TX >= WRITES_PER_TX / 2 {
                black_box(queue.pop(tx)?);
                black_box(queue.pop(tx)?);
            }
            Ok(())
        },
        |step| {
            model.push_back(step);
            if step % WRITES_PER_TX >= WRITES_PER_TX / 2 {
                black_box(model.pop_front());
                black_box(model.pop_front());
            }
        },
    )?;
    let description = format!("HeapQueue push and pop, {WRITES_PER_TX} entries per transaction");
    let result = Measurement::with_baseline("queue", description, "1000/s", "VecDeque", &rounds);
    Ok(result)
}
