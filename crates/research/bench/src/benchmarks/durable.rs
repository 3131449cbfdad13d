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
use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::Station;
use plurix_apps::bank::SplitMix64;

use super::counters::COUNTERS;
use super::heap_layout;
use super::postgres::Postgres;
use crate::echo::Echo;
use crate::machine::{PinGuard, on_second_cpu};
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::message_sizes;
use crate::server::{Server, ServerConfig};
use crate::threads::on_each_station;
use crate::timing::{Plan, median_latency_us, repeat};
use crate::transport::{Transport, WaitMode};

const STATIONS: usize = 16;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let latency = single_station_latency(plan)?;
    Ok(vec![latency, concurrent_throughput(plan)?])
}

fn start_server(directory: &Path) -> Result<Server> {
    let config = ServerConfig {
        durable: true,
        ..ServerConfig::default()
    };
    Server::start(directory, config)
}

/// Returns a new station that caches all counters.
fn join(server: &Server) -> Result<Station> {
    let mut station = server.join()?;
    heap_layout::read_all(&mut station, 0, COUNTERS)?;
    Ok(station)
}

fn single_station_latency(plan: &Plan) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let (directory, sizes) = (tempfile::tempdir()?, message_sizes::commit()?);
    let mut echo = on_second_cpu(|| Echo::start(Transport::Unix, WaitMode::Spinning, sizes))?;
    let server = on_second_cpu(|| start_server(directory.path()))?;
    let (mut station, mut random) = (join(&server)?, SplitMix64::new(1));
    let rounds = repeat(plan.rounds, || {
        let operation = || increment(&mut station, &mut random);
        let (measured, round_trip) = echo.compare(&server.process, plan, operation)?;
        Ok((measured, raw_sync_us(directory.path(), plan)? + round_trip))
    })?;
    let name = "durable-latency";
    let description = "durable commit, one station, shared memory, p50";
    let baseline = "4 KiB overwrite + fdatasync + raw round trip, Unix socket, both spinning";
    let result = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
    Ok(result.goal(Target::RatioAtMost(1.2)))
}

fn concurrent_throughput(plan: &Plan) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = start_server(directory.path())?;
    let mut stations = repeat(STATIONS, || join(&server))?;
    let postgres = Postgres::start(COUNTERS)?;
    measure_rate(&mut stations, plan.throughput_round)?;
    let (mut measured, mut baseline_rates) = (Vec::new(), Vec::new());
    for _ in 0..plan.throughput_rounds {
        measured.push(measure_rate(&mut stations, plan.throughput_round)?);
        if let Some(postgres) = &postgres {
            baseline_rates.push(postgres.measure_rate(STATIONS, plan.throughput_round)?);
        }
    }
    let name = "durable-throughput";
    let description = "durable commits, 16 stations in one process, shared memory";
    let measurement = if postgres.is_none() {
        Measurement::new(name, description, "commits/s", measured)
    } else {
        let rounds = pair_rounds(&measured, &baseline_rates);
        let baseline = "PostgreSQL, serializable, synchronous_commit, pgbench prepared, 16 clients";
        Measurement::with_baseline(name, description, "commits/s", baseline, &rounds)
    };
    Ok(measurement.goal(Target::RatioAtLeast(5.0)))
}

/// Runs all stations for `round` and returns their total commits per second.
fn measure_rate(stations: &mut [Station], round: Duration) -> Result<f64> {
    let started = Instant::now();
    let commits = on_each_station(stations, |station, seed| {
        let (mut random, mut commits) = (SplitMix64::new(seed), 0);
        while started.elapsed() < round {
            increment(station, &mut random)?;
            commits += 1;
        }
        Ok(commits)
    })?;
    Ok(commits.iter().sum::<u64>() as f64 / started.elapsed().as_secs_f64())
}

fn increment(station: &mut Station, random: &mut SplitMix64) -> plurix::Result<()> {
    let counter = heap_layout::dense_word(random.next_below(COUNTERS));
    heap_layout::increment(station, counter)
}

/// Returns the median latency of a 4 KiB overwrite plus `fdatasync`, in microseconds.
fn raw_sync_us(directory: &Path, plan: &Plan) -> Result<f64> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true);
    let file = options.open(directory.join("raw"))?;
    file.write_all_at(&vec![1; 1 << 20], 0)?;
    file.sync_all()?;
    median_latency_us(plan.round_trips / 8, || {
        file.write_all_at(&[2; 4096], 8192)?;
        Ok(file.sync_data()?)
    })
}
