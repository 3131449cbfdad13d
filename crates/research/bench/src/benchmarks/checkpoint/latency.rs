//! Transaction latency during checkpoints. Every transfer of the bank workload is timed, and those
//! that overlap a checkpoint are compared with those between it and the next checkpoint.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plurix_apps::bank::SplitMix64;
use plurix_wire::CheckpointStrategy;

use super::create_heap;
use crate::benchmarks::bank_workload::Bank;
use crate::measurement::{Measurement, Target};
use crate::server::{CheckpointEvent, Server, ServerConfig};
use crate::threads::with_background;
use crate::timing::{Plan, monotonic_ns, repeat};

/// Time after a checkpoint that still counts as part of it, because the server deletes obsolete
/// checkpoint files and WAL segments then.
const CLEANUP_DELAY: Duration = Duration::from_millis(50);
/// Checkpoint interval for a 1 GiB heap. It scales with the heap size.
const INTERVAL: Duration = Duration::from_secs(2);
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// Number of initial checkpoints that are discarded.
const WARM_UP_CHECKPOINTS: usize = 2;
/// Upper bound on transfers per second, used to size the sample buffer.
const MAX_RATE: usize = 600_000;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    use CheckpointStrategy::{Blocking, Log, NonBlocking};

    let mut measurements = Vec::new();
    for strategy in [NonBlocking, Log, Blocking] {
        measurements.extend(measure(plan, strategy)?);
    }
    Ok(measurements)
}

fn checkpoint_interval(plan: &Plan) -> Duration {
    let share = plan.heap_pages as f64 / (1u64 << 18) as f64;
    INTERVAL.mul_f64(share).max(MIN_INTERVAL)
}

fn measure(plan: &Plan, strategy: CheckpointStrategy) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let mut config = ServerConfig::from(strategy);
    config.interval = Some(checkpoint_interval(plan));
    create_heap(directory.path(), plan, config)?;
    let mut server = Server::start(directory.path(), config)?;
    let (samples, checkpoints) = run_workload(plan, &mut server)?;
    let rounds = split_windows(&samples, &checkpoints)?;
    Ok(measurements(plan, strategy, &rounds))
}

/// Runs the bank workload until enough checkpoints have completed.
fn run_workload(plan: &Plan, server: &mut Server) -> Result<(Vec<Sample>, Vec<CheckpointEvent>)> {
    let (mut station, bank) = (server.join()?, Bank::new(plan.heap_pages));
    bank.warm_cache(&mut station)?;
    let checkpoints = WARM_UP_CHECKPOINTS + plan.pairs + 1;
    let seconds = checkpoint_interval(plan).as_secs() as usize + 1;
    let capacity = MAX_RATE * seconds * (checkpoints + 1);
    let wait_for_checkpoints = || repeat(checkpoints, || server.next_checkpoint());
    let (mut completed, samples) = with_background(wait_for_checkpoints, |waiting| {
        // Prefault the buffer, so that page faults do not distort the samples.
        let mut samples = vec![Sample::default(); capacity];
        samples.clear();
        let (mut random, mut started_at_ns) = (SplitMix64::new(1), monotonic_ns());
        while waiting.is_running() {
            bank.transfer(&mut station, &mut random)?;
            let ended_at_ns = monotonic_ns();
            samples.push(Sample {
                ended_at_ns,
                latency_ns: ended_at_ns - started_at_ns,
            });
            started_at_ns = ended_at_ns;
        }
        Ok(samples)
    })?;
    Ok((samples, completed.split_off(WARM_UP_CHECKPOINTS)))
}

/// Timing of one transfer.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    ended_at_ns: u64,
    latency_ns: u64,
}

/// Latency and throughput of the transfers in a time window.
#[derive(Debug, Clone, Copy)]
struct WindowStats {
    p999_us: f64,
    max_us: f64,
    /// Transfers per second.
    rate: f64,
}

impl WindowStats {
    /// Summarizes the transfers that overlap the window between `from` and `to`.
    fn from_samples(samples: &[Sample], from: u64, to: u64) -> Result<Self> {
        // Samples are sorted by time and do not overlap.
        let first = samples.partition_point(|sample| sample.ended_at_ns < from);
        let end = samples.partition_point(|sample| sample.ended_at_ns - sample.latency_ns < to);
        let micros = |sample: &Sample| sample.latency_ns as f64 / 1e3;
        let mut latencies: Vec<f64> = samples[first..end].iter().map(micros).collect();
        latencies.sort_by(f64::total_cmp);
        let max_us = *latencies.last().context("no transfer in the time window")?;
        Ok(Self {
            p999_us: latencies[(latencies.len() - 1) * 999 / 1000],
            max_us,
            rate: latencies.len() as f64 * 1e9 / (to - from) as f64,
        })
    }
}

/// Returns the statistics during each checkpoint and between it and the next one.
fn split_windows(
    samples: &[Sample],
    checkpoints: &[CheckpointEvent],
) -> Result<Vec<(WindowStats, WindowStats)>> {
    let mut rounds = Vec::new();
    for pair in checkpoints.windows(2) {
        let end = pair[0].completed_at_ns + CLEANUP_DELAY.as_nanos() as u64;
        if end < pair[1].started_at_ns {
            let during = WindowStats::from_samples(samples, pair[0].started_at_ns, end)?;
            let between = WindowStats::from_samples(samples, end, pair[1].started_at_ns)?;
            rounds.push((during, between));
        }
    }
    ensure!(
        !rounds.is_empty(),
        "no baseline: every checkpoint lasted until the next one was due"
    );
    Ok(rounds)
}

fn measurements(
    plan: &Plan,
    strategy: CheckpointStrategy,
    rounds: &[(WindowStats, WindowStats)],
) -> Vec<Measurement> {
    let measurement = |name: &str, description: String, unit, value: fn(&WindowStats) -> f64| {
        let pair = |(during, between): &(_, _)| (value(during), value(between));
        let pairs: Vec<_> = rounds.iter().map(pair).collect();
        let name = format!("checkpoint-{strategy}-{name}");
        Measurement::with_baseline(name, description, unit, "between checkpoints", &pairs)
    };
    let heap = plan.heap_size_label();
    let description = format!("bank transfer on {heap} during a {strategy} checkpoint, p99.9");
    let latency = measurement("p999", description, "µs", |window| window.p999_us);
    let description = format!("transfers during a {strategy} checkpoint");
    let rate = measurement("rate", description, "commits/s", |window| window.rate);
    let description = format!("slowest transfer during a {strategy} checkpoint");
    let longest = measurement("max", description, "ms", |window| window.max_us / 1e3);
    if strategy != CheckpointStrategy::NonBlocking {
        return vec![latency, rate, longest];
    }
    let latency = latency.goal(Target::ExcessAtMost(500.0));
    vec![latency, rate.goal(Target::RatioAtLeast(0.9)), longest]
}
