//! A bank at work while checkpoints come and go. Every transfer is timed; those that overlap a
//! checkpoint are compared with those between it and the next one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use plurix::{Options, Station};
use plurix_wire::CheckpointStrategy;

use super::create_checkpointed_heap;
use crate::benchmarks::bank_workload::Bank;
use crate::measurement::{Measurement, Target, format_median, format_number, percentile};
use crate::process::{CheckpointConfig, Server};
use crate::server_events::CheckpointEvent;
use crate::timing::{Plan, monotonic_ns};

/// Images and segments that nobody needs any more are removed after a checkpoint; so long after it
/// counts as part of it.
const CLEANUP_DELAY: Duration = Duration::from_millis(50);
/// From one checkpoint to the next, for a heap of 1 GiB; less for a smaller one.
const INTERVAL: Duration = Duration::from_secs(2);
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The first checkpoints are not counted.
const WARM_UP_CHECKPOINTS: usize = 2;
/// More transfers than any station makes in a second.
const MAX_RATE: usize = 600_000;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for strategy in [
        CheckpointStrategy::NonBlocking,
        CheckpointStrategy::Log,
        CheckpointStrategy::Blocking,
    ] {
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
    let config = CheckpointConfig {
        interval: Some(checkpoint_interval(plan)),
        ..CheckpointConfig::on_shutdown(strategy)
    };
    create_checkpointed_heap(directory.path(), plan, config)?;
    let mut server = Server::start(directory.path(), config)?;
    let station = Station::join(&server.address, Options::default())?;
    let bank = Bank::new(plan.heap_pages, 1);
    let (samples, checkpoints) = run_workload(plan, &mut server, station, bank)?;
    let rounds = split_windows(&samples, &checkpoints)?;
    Ok(measurements(plan, strategy, &rounds, &checkpoints))
}

/// Lets the bank work until enough checkpoints were taken.
fn run_workload(
    plan: &Plan,
    server: &mut Server,
    mut station: Station,
    mut bank: Bank,
) -> Result<(Vec<Sample>, Vec<CheckpointEvent>)> {
    bank.warm_cache(&mut station)?;
    let checkpoints = WARM_UP_CHECKPOINTS + plan.pairs + 1;
    let seconds = checkpoint_interval(plan).as_secs() as usize + 1;
    let capacity = MAX_RATE * seconds * (checkpoints + 1);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let worker = scope.spawn(|| -> Result<Vec<Sample>> {
            // Memory is touched before it is needed.
            let mut samples = vec![Sample::default(); capacity];
            samples.clear();
            let mut started_at_ns = monotonic_ns();
            while !stop.load(Ordering::Relaxed) {
                bank.transfer(&mut station)?;
                let ended_at_ns = monotonic_ns();
                samples.push(Sample {
                    ended_at_ns,
                    latency_ns: ended_at_ns - started_at_ns,
                });
                started_at_ns = ended_at_ns;
            }
            Ok(samples)
        });
        let completed: Result<Vec<CheckpointEvent>> =
            (0..checkpoints).map(|_| server.next_checkpoint()).collect();
        stop.store(true, Ordering::Relaxed);
        let samples = worker
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((samples, completed?.split_off(WARM_UP_CHECKPOINTS)))
    })
}

/// One transfer.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    ended_at_ns: u64,
    latency_ns: u64,
}

/// Transfers of one stretch of time.
#[derive(Debug, Clone, Copy)]
struct WindowStats {
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    /// A second.
    rate: f64,
}

impl WindowStats {
    /// The transfers that overlap the time between `from` and `to`.
    fn from_samples(samples: &[Sample], from: u64, to: u64) -> Result<Self> {
        // They are in order, and none overlaps another.
        let first = samples.partition_point(|sample| sample.ended_at_ns < from);
        let end = samples.partition_point(|sample| sample.ended_at_ns - sample.latency_ns < to);
        let mut latencies: Vec<f64> = samples[first..end]
            .iter()
            .map(|sample| sample.latency_ns as f64 / 1e3)
            .collect();
        latencies.sort_by(f64::total_cmp);
        let max_us = *latencies.last().context("the bank works all the time")?;
        Ok(Self {
            p50_us: percentile(&latencies, 50),
            p99_us: percentile(&latencies, 99),
            p999_us: latencies[(latencies.len() - 1) * 999 / 1000],
            max_us,
            rate: latencies.len() as f64 * 1e9 / (to - from) as f64,
        })
    }
}

/// For each checkpoint, the time of it, and the time after it until the next.
fn split_windows(
    samples: &[Sample],
    checkpoints: &[CheckpointEvent],
) -> Result<Vec<(WindowStats, WindowStats)>> {
    let pairs = checkpoints.windows(2);
    let rounds = pairs.map(|pair| {
        let end = pair[0].completed_at_ns + CLEANUP_DELAY.as_nanos() as u64;
        if end >= pair[1].started_at_ns {
            return Ok(None);
        }
        let during = WindowStats::from_samples(samples, pair[0].started_at_ns, end)?;
        let between = WindowStats::from_samples(samples, end, pair[1].started_at_ns)?;
        Ok(Some((during, between)))
    });
    let rounds: Result<Vec<_>> = rounds.filter_map(Result::transpose).collect();
    let rounds = rounds?;
    let non_empty = (!rounds.is_empty()).then_some(rounds);
    non_empty.context("each checkpoint lasted until the next was due; nothing to compare it with")
}

fn measurements(
    plan: &Plan,
    strategy: CheckpointStrategy,
    rounds: &[(WindowStats, WindowStats)],
    checkpoints: &[CheckpointEvent],
) -> Vec<Measurement> {
    let measurement = |name: &str, description: String, unit, value: fn(&WindowStats) -> f64| {
        let pairs = rounds.iter();
        let pairs = pairs.map(|(during, between)| (value(during), value(between)));
        let name = format!("checkpoint-{strategy}-{name}");
        let baseline = "the same between checkpoints";
        Measurement::with_baseline(
            name,
            description,
            unit,
            baseline,
            &pairs.collect::<Vec<_>>(),
        )
    };
    let median_of =
        |value: fn(&CheckpointEvent) -> f64| format_median(checkpoints.iter().map(value));
    let note = format!(
        "{} checkpoints, each of {} pages ({} % of the heap) in {} s, one every {} s; {} rounds",
        checkpoints.len(),
        median_of(|checkpoint| checkpoint.changed as f64),
        median_of(|checkpoint| checkpoint.changed as f64 / checkpoint.pages as f64 * 100.0),
        median_of(CheckpointEvent::seconds),
        format_number(checkpoint_interval(plan).as_secs_f64()),
        rounds.len(),
    );
    let heap = plan.heap_size_label();
    let description =
        format!("a transfer of the bank on {heap} during a {strategy} checkpoint, p99.9");
    let latency = measurement("p999", description, "µs", |window| window.p999_us);
    let latency = latency.note(note).note(percentile_note(rounds));
    let description = format!("transfers during a {strategy} checkpoint");
    let rate = measurement("rate", description, "commits/s", |window| window.rate);
    let description = format!("the longest transfer during a {strategy} checkpoint");
    let longest = measurement("longest", description, "ms", |window| window.max_us / 1e3);
    match strategy {
        CheckpointStrategy::NonBlocking => vec![
            latency.target(Target::ExcessAtMost(500.0)),
            rate.target(Target::RatioAtLeast(0.9)),
            longest,
        ],
        CheckpointStrategy::Log | CheckpointStrategy::Independent => vec![latency, rate, longest],
        CheckpointStrategy::Blocking => {
            let related_work = "DMTCP stops for 1.2 to 3.6 s and CRIU for 0.4 s for an image of 1 GiB \
                          (measured elsewhere, not in this run)";
            vec![latency, rate, longest.note(related_work)]
        }
    }
}

/// The percentiles that have no figure of their own.
fn percentile_note(rounds: &[(WindowStats, WindowStats)]) -> String {
    let median_of =
        |value: fn(&(WindowStats, WindowStats)) -> f64| format_median(rounds.iter().map(value));
    format!(
        "p50 {} µs during, {} between; p99 {} and {}",
        median_of(|round| round.0.p50_us),
        median_of(|round| round.1.p50_us),
        median_of(|round| round.0.p99_us),
        median_of(|round| round.1.p99_us),
    )
}
