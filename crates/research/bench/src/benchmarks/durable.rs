//! Durable commits.
//!
//! - Latency of one station. The baseline is the unavoidable cost: one synced write and one round
//!   trip.
//! - Throughput of 16 stations in one process that increment random counters in a closed loop. The
//!   baseline is PostgreSQL with serializable transactions, `synchronous_commit` and 16 pgbench
//!   clients.
//!
//! All variants write to the same file system.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use super::heap_layout;
use super::postgres::Postgres;
use crate::echo::EchoBaseline;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target, format_median, pair_rounds};
use crate::message_sizes;
use crate::process::{Affinity, Server, ServerConfig, Transport, WaitMode};
use crate::threads::on_each_station;
use crate::timing::{Latencies, Plan};

const STATIONS: u64 = 16;
const COUNTERS: u64 = 10_000;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let latency = single_station_latency(plan)?;
    Ok(vec![latency, concurrent_throughput(plan)?])
}

fn single_station_latency(plan: &Plan) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let directory = tempfile::tempdir()?;
    let (transport, affinity) = (Transport::Shared, Affinity::Cpu(1));
    let config = ServerConfig {
        durable: true,
        affinity,
        ..ServerConfig::default()
    };
    let server = Server::start(directory.path(), config)?;
    let sizes = message_sizes::commit()?;
    let wait_mode = WaitMode::Spinning;
    let mut echo = EchoBaseline::start(directory.path(), transport, wait_mode, sizes, affinity)?;
    echo.process.pause()?;
    let mut station = server.join()?;
    heap_layout::read_all(&mut station, 0, COUNTERS)?;
    let mut random = SplitMix64::new(1);
    let (mut rounds, mut syncs, mut round_trips) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..plan.rounds {
        let operation = || increment(&mut station, &mut random);
        let (measured, round_trip) = echo.measure_round(&server.process, plan, operation)?;
        let (sync_us, round_trip) = (raw_sync_us(directory.path(), plan)?, round_trip.p50());
        rounds.push((measured.p50(), sync_us + round_trip));
        syncs.push(sync_us);
        round_trips.push(round_trip);
    }
    let description = "durable commit, one station, shared memory, p50";
    let baseline = "4 KiB overwrite + fdatasync + raw round trip, Unix socket, both spinning";
    let [sync_us, round_trip_us] = [syncs, round_trips].map(format_median);
    let note = format!("baseline: disk {sync_us} µs, round trip {round_trip_us} µs");
    let measurement =
        Measurement::with_baseline("durable-latency", description, "µs", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtMost(1.2)).note(note))
}

fn concurrent_throughput(plan: &Plan) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let config = ServerConfig {
        durable: true,
        ..ServerConfig::default()
    };
    let server = Server::start(directory.path(), config)?;
    let mut stations = Vec::new();
    for _ in 0..STATIONS {
        let mut station = server.join()?;
        heap_layout::read_all(&mut station, 0, COUNTERS)?;
        stations.push(station);
    }
    let postgres = Postgres::start(COUNTERS, STATIONS)?;
    measure_rate(&mut stations, plan.throughput_round)?;
    let (mut measured, mut baseline_rates, mut syncs) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        measured.push(measure_rate(&mut stations, plan.throughput_round)?);
        if let Some(postgres) = &postgres {
            baseline_rates.push(postgres.measure_rate(plan.throughput_round)?);
        }
        syncs.push(raw_sync_us(directory.path(), plan)?);
    }
    let name = "durable-throughput";
    let description = "durable commits, 16 stations in one process, shared memory";
    let sync_us = format_median(syncs);
    let disk = format!("raw 4 KiB overwrite + fdatasync on this disk: {sync_us} µs p50");
    let measurement = if postgres.is_none() {
        Measurement::new(name, description, "commits/s", measured)
    } else {
        let rounds = pair_rounds(&measured, &baseline_rates);
        let baseline = "PostgreSQL, serializable, synchronous_commit, pgbench prepared, 16 clients";
        Measurement::with_baseline(name, description, "commits/s", baseline, &rounds)
    };
    Ok(measurement.target(Target::RatioAtLeast(5.0)).note(disk))
}

/// Runs all stations for `round` and returns their total commits per second.
fn measure_rate(stations: &mut [Station], round: Duration) -> Result<f64> {
    let stop = AtomicBool::new(false);
    let started = Instant::now();
    let commits = thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(round);
            stop.store(true, Ordering::Relaxed);
        });
        on_each_station(stations, |station, seed| {
            let (mut random, mut commits) = (SplitMix64::new(seed), 0);
            while !stop.load(Ordering::Relaxed) {
                increment(station, &mut random)?;
                commits += 1;
            }
            Ok(commits)
        })
    })?;
    Ok(commits.iter().sum::<u64>() as f64 / started.elapsed().as_secs_f64())
}

fn increment(station: &mut Station, random: &mut SplitMix64) -> plurix::Result<()> {
    let counter = heap_layout::dense_word(random.next_below(COUNTERS));
    heap_layout::increment(station, counter)
}

/// Returns the median latency of a 4 KiB overwrite plus `fdatasync`, in microseconds.
pub(super) fn raw_sync_us(directory: &Path, plan: &Plan) -> Result<f64> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true);
    let file = options.open(directory.join("raw"))?;
    file.write_all_at(&vec![1; 1 << 20], 0)?;
    file.sync_all()?;
    let latencies = Latencies::measure(plan.warm_up() / 4, plan.round_trips / 8, || {
        file.write_all_at(&[2; 4096], 8192)?;
        file.sync_data()
    })?;
    Ok(latencies.p50())
}
