//! Heap hash maps: lookup and insert speed against `HashMap`, and the conflict rate between
//! stations that use different keys.

use std::collections::HashMap;
use std::hint::black_box;

use anyhow::Result;
use plurix::collections::HeapMap;
use plurix::{Cluster, Station};
use plurix_apps::bank::SplitMix64;

use crate::measurement::{Measurement, Target};
use crate::server::{Server, ServerConfig};
use crate::threads::on_each_station;
use crate::timing::{Plan, Scale, cpu_ns_per_op, seconds_of, try_cpu_ns_per_op};

const READS_PER_TX: u64 = 1000;
const WRITES_PER_TX: u64 = 100;

type Map = HeapMap<u64, u64>;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = vec![gets(plan, 100_000)?];
    if plan.scale != Scale::Quick {
        measurements.push(gets(plan, 1_000_000)?);
    }
    measurements.push(inserts_over_shm(plan)?);
    measurements.push(inserts_in_process(plan)?);
    let entries = plan.scale.choose(100_000, 1_000_000, 1_000_000);
    for stations in [2, 4] {
        measurements.push(conflicts(plan, stations, entries)?);
    }
    Ok(measurements)
}

/// Returns a deterministic pseudo-random key for `index`.
fn key(index: u64) -> u64 {
    SplitMix64::new(index).next_u64()
}

fn filled_map(station: &mut Station, size: u64) -> Result<Map> {
    let map = station.transaction(Map::create)?;
    for first in (0..size).step_by(10_000) {
        let entries = (first..size.min(first + 10_000)).map(|index| (key(index), index));
        station.transaction(|tx| map.extend(tx, entries.clone()))?;
    }
    Ok(map)
}

fn gets(plan: &Plan, size: u64) -> Result<Measurement> {
    let mut cluster = Cluster::local(1)?;
    let station = &mut cluster.stations()[0];
    let map = filled_map(station, size)?;
    let std_map: HashMap<u64, u64> = (0..size).map(|index| (key(index), index)).collect();
    let count = plan.operations / READS_PER_TX * READS_PER_TX;
    let mut rounds = Vec::new();
    for round in 0..plan.rounds as u64 {
        let random_key = |step| key(SplitMix64::new(key(round << 32 | step)).next_below(size));
        let baseline = cpu_ns_per_op(count, || {
            let values = (0..count).map(|step| std_map[&random_key(step)]);
            black_box(values.fold(0, u64::wrapping_add));
        });
        let value = try_cpu_ns_per_op(count, || {
            for first in (0..count).step_by(READS_PER_TX as usize) {
                black_box(station.transaction(|tx| {
                    (first..first + READS_PER_TX).try_fold(0u64, |sum, step| {
                        let value = map.get(tx, random_key(step))?.expect("key was inserted");
                        Ok(sum.wrapping_add(*value))
                    })
                })?);
            }
            anyhow::Ok(())
        })?;
        rounds.push((value, baseline));
    }
    let name = format!("map-get-{}k", size / 1000);
    let description =
        format!("HeapMap::get, {size} cached two-word entries, {READS_PER_TX} per transaction");
    let baseline = "HashMap::get, same size";
    let result = Measurement::with_baseline(name, description, "ns", baseline, &rounds);
    Ok(result.goal(Target::RatioAtMost(5.0)))
}

fn inserts_over_shm(plan: &Plan) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let setup = "page server in a separate process";
    inserts(plan, &mut server.join()?, "map-insert", setup)
}

fn inserts_in_process(plan: &Plan) -> Result<Measurement> {
    let mut cluster = Cluster::local(1)?;
    let station = &mut cluster.stations()[0];
    inserts(plan, station, "map-insert-local", "local cluster")
}

/// Measures inserts into a single map that grows over all rounds.
fn inserts(plan: &Plan, station: &mut Station, name: &str, setup: &str) -> Result<Measurement> {
    let (map, mut std_map) = (station.transaction(Map::create)?, HashMap::new());
    let count = (plan.operations / 32).next_multiple_of(WRITES_PER_TX);
    let mut rounds = Vec::new();
    for round in 0..plan.rounds as u64 {
        let steps = round * count..(round + 1) * count;
        let baseline_ns = cpu_ns_per_op(count, || {
            steps.clone().for_each(|it| std_map.extend([(key(it), it)]));
        });
        // Use the wall clock, because the station waits for each commit.
        let seconds = seconds_of(|| {
            steps.step_by(WRITES_PER_TX as usize).try_for_each(|first| {
                station.transaction(|tx| {
                    (first..first + WRITES_PER_TX)
                        .try_for_each(|step| map.insert(tx, key(step), step).map(drop))
                })
            })
        })?;
        rounds.push((count as f64 / 1e3 / seconds, 1e6 / baseline_ns));
    }
    let description = format!(
        "HeapMap::insert of new keys, {WRITES_PER_TX} per transaction, one station, {setup}"
    );
    let result =
        Measurement::with_baseline(name, description, "1000/s", "HashMap::insert", &rounds);
    Ok(result.goal(Target::ValueAtLeast(300.0)))
}

/// Measures the restart rate when stations insert and update disjoint keys of one map.
fn conflicts(plan: &Plan, count: u64, size: u64) -> Result<Measurement> {
    const KEYS_PER_TX: u64 = 5;
    let mut cluster = Cluster::local(count as usize)?;
    let stations = cluster.stations();
    let map = filled_map(&mut stations[0], size)?;
    for station in &mut *stations {
        station.latest()?;
        station.transaction(|tx| tx.alloc([0u64; 56]))?;
    }
    let transactions = plan.round_trips as u64 / 4;
    let mut restart_rates = Vec::new();
    for round in 0..plan.rounds.min(7) as u64 {
        let restarts = on_each_station(stations, |station, number| {
            let before = station.statistics().restarts;
            for step in round * transactions..(round + 1) * transactions {
                let first = (step * count + number) * KEYS_PER_TX;
                station.transaction(|tx| {
                    for index in first..first + KEYS_PER_TX {
                        map.insert(tx, key(size + index), index)?;
                        map.update(tx, key(index % size), |value| *value += 1)?;
                    }
                    Ok(())
                })?;
            }
            Ok(station.statistics().restarts - before)
        })?;
        let restarts: u64 = restarts.iter().sum();
        restart_rates.push(100.0 * restarts as f64 / (count * transactions) as f64);
    }
    let description = format!(
        "restarts per 100 commits of {KEYS_PER_TX} inserts and {KEYS_PER_TX} updates, \
         disjoint keys, {size} entries, {count} stations"
    );
    let name = format!("map-conflicts-{count}");
    let result = Measurement::new(name, description, "%", restart_rates);
    Ok(result.goal(Target::ValueAtMost(2.0)))
}
