//! Heap hash maps and counters: lookup and insert speed against `HashMap`, and the conflict rate
//! between stations that use different keys.

use std::collections::HashMap;
use std::time::Instant;

use anyhow::Result;
use plurix::collections::{Counter, HeapMap};
use plurix::{Cluster, Station};
use plurix_apps::bank::SplitMix64;

use super::ordered_collections::{READS_PER_TX, WRITES_PER_TX, key, measure_reads, measure_writes};
use crate::measurement::{Measurement, Target, format_median};
use crate::process::{Server, ServerConfig};
use crate::threads::on_each_station;
use crate::timing::{Plan, Scale};

type Map = HeapMap<u64, u64>;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = vec![gets(plan, 100_000)?];
    if plan.scale != Scale::Quick {
        measurements.push(gets(plan, 1_000_000)?);
    }
    measurements.push(inserts_over_shm(plan)?);
    measurements.push(inserts_in_process(plan)?);
    measurements.push(counter_adds(plan)?);
    let entries = plan.scale.choose(100_000, 1_000_000, 1_000_000);
    for stations in [2, 4] {
        measurements.push(conflicts(plan, stations, entries)?);
    }
    Ok(measurements)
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
    let random_key = |number: u64| key(SplitMix64::new(number).next_below(size));
    let rounds = measure_reads(
        plan,
        station,
        |tx, number| Ok(*map.get(tx, random_key(number))?.expect("key was inserted")),
        |number| std_map[&random_key(number)],
    )?;
    let name = format!("map-get-{}k", size / 1000);
    let description =
        format!("HeapMap::get, {size} cached two-word entries, {READS_PER_TX} per transaction");
    let baseline = "HashMap::get, same size";
    let result = Measurement::with_baseline(name, description, "ns", baseline, &rounds);
    Ok(result.target(Target::RatioAtMost(5.0)))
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
    let map = station.transaction(Map::create)?;
    let mut std_map = HashMap::new();
    let rounds = measure_writes(
        plan,
        station,
        |tx, step| map.insert(tx, key(step), step).map(drop),
        |step| std_map.extend([(key(step), step)]),
    )?;
    let description = format!(
        "HeapMap::insert of new keys, {WRITES_PER_TX} per transaction, one station, {setup}"
    );
    let result =
        Measurement::with_baseline(name, description, "1000/s", "HashMap::insert", &rounds);
    Ok(result.target(Target::ValueAtLeast(300.0)))
}

/// Totals over stations that ran concurrently.
struct RunStats {
    commits: u64,
    restarts: u64,
    seconds: f64,
}

/// Calls `work` `transactions_per_station` times on each station, with one thread per station.
/// `work` receives the index of the station and of the call.
fn run_concurrently(
    stations: &mut [Station],
    transactions_per_station: u64,
    work: impl Fn(&mut Station, u64, u64) -> plurix::Result<()> + Sync,
) -> Result<RunStats> {
    let count = |stations: &[Station]| {
        let all = stations.iter().map(Station::statistics);
        all.fold((0, 0), |(commits, restarts), stats| {
            (commits + stats.commits, restarts + stats.restarts)
        })
    };
    let before = count(stations);
    let started = Instant::now();
    on_each_station(stations, |station, number| {
        (0..transactions_per_station).try_for_each(|step| work(station, number, step))
    })?;
    let after = count(stations);
    Ok(RunStats {
        commits: after.0 - before.0,
        restarts: after.1 - before.1,
        seconds: started.elapsed().as_secs_f64(),
    })
}

fn counter_adds(plan: &Plan) -> Result<Measurement> {
    let mut cluster = Cluster::local(2)?;
    let stations = cluster.stations();
    let counter = stations[0].transaction(|tx| tx.named::<Counter>("counter"))?;
    for station in &mut *stations {
        station.latest()?;
    }
    let (mut rates, mut restarts) = (Vec::new(), 0);
    for _ in 0..plan.rounds {
        let work = run_concurrently(stations, plan.round_trips as u64, |station, _, _| {
            station.transaction(|tx| counter.add(tx, 1))
        })?;
        rates.push(work.commits as f64 / work.seconds);
        restarts += work.restarts;
    }
    let description = "Counter::add, one per transaction, 2 stations of a local cluster";
    let measurement = Measurement::new("counter-add", description, "commits/s", rates);
    Ok(measurement.note(format!("{restarts} restarts")))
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
    let (mut restart_rates, mut rates) = (Vec::new(), Vec::new());
    for round in 0..plan.rounds.min(7) as u64 {
        let work = run_concurrently(stations, transactions, |station, number, step| {
            let first = ((round * transactions + step) * count + number) * KEYS_PER_TX;
            station.transaction(|tx| {
                for index in first..first + KEYS_PER_TX {
                    map.insert(tx, key(size + index), index)?;
                    map.update(tx, key(index % size), |value| *value += 1)?;
                }
                Ok(())
            })
        })?;
        restart_rates.push(100.0 * work.restarts as f64 / work.commits as f64);
        rates.push(work.commits as f64 / work.seconds);
    }
    let description = format!(
        "restarts per 100 commits of {KEYS_PER_TX} inserts and {KEYS_PER_TX} updates, \
         disjoint keys, {size} entries, {count} stations"
    );
    let name = format!("map-conflicts-{count}");
    let note = format!("{} commits/s", format_median(rates));
    let result = Measurement::new(name, description, "%", restart_rates);
    Ok(result.target(Target::ValueAtMost(2.0)).note(note))
}
