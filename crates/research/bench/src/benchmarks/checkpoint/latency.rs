//! Transaction latency during checkpoints. Every transfer of the bank workload is timed, and those
//! that overlap a checkpoint are compared with those between it and the next checkpoint.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plurix_wire::CheckpointStrategy;

use super::create_checkpointed_heap;
use crate::benchmarks::bank_workload::Bank;
use crate::measurement::{Measurement, Target, format_median, format_number, percentile};
use crate::process::{CheckpointConfig, Server};
use crate::server_events::CheckpointEvent;
use crate::timing::{Plan, monotonic_ns};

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
    let config = CheckpointConfig {
        interval: Some(checkpoint_interval(plan)),
        ..CheckpointConfig::on_shutdown(strategy)
    };
    create_checkpointed_heap(directory.path(), plan, config)?;
    let mut server = Server::start(directory.path(), config)?;
    let (samples, checkpoints) = run_workload(plan, &mut server)?;
    let rounds = split_windows(&samples, &checkpoints)?;
    Ok(measurements(plan, strategy, &rounds, &checkpoints))
}

/// Runs the bank workload until enough checkpoints have completed.
fn run_workload(plan: &Plan, server: &mut Server) -> Result<(Vec<Sample>, Vec<CheckpointEvent>)> {
    let (mut station, mut bank) = (server.join()?, Bank::new(plan.heap_pages, 1));
    bank.warm_cache(&mut station)?;
    let checkpoints = WARM_UP_CHECKPOINTS + plan.pairs + 1;
    let seconds = checkpoint_interval(plan).as_secs() as usize + 1;
    let capacity = MAX_RATE * seconds * (checkpoints + 1);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let worker = scope.spawn(|| -> Result<Vec<Sample>> {
            // Prefault the buffer, so that page faults do not distort the samples.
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
        let samples = worker.join().expect("station thread panicked")?;
        Ok((samples, completed?.split_off(WARM_UP_CHECKPOINTS)))
    })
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
    p50_us: f64,
    p99_us: f64,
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
            p50_us: percentile(&latencies, 50),
            p99_us: percentile(&latencies, 99),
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
    checkpoints: &[CheckpointEvent],
) -> Vec<Measurement> {
    let measurement = |name: &str, description: String, unit, value: fn(&WindowStats) -> f64| {
        let pair = |(during, between): &(_, _)| (value(during), value(between));
        let pairs: Vec<_> = rounds.iter().map(pair).collect();
        let name = format!("checkpoint-{strategy}-{name}");
        Measurement::with_baseline(name, description, unit, "between checkpoints", &pairs)
    };
    let median_of =
        |value: fn(&CheckpointEvent) -> f64| format_median(checkpoints.iter().map(value));
    let note = format!(
        "{} checkpoints, each of {} pages ({}% of the heap) in {} s, one every {} s; {} rounds",
        checkpoints.len(),
        median_of(|checkpoint| checkpoint.changed as f64),
        median_of(|checkpoint| checkpoint.changed as f64 / checkpoint.pages as f64 * 100.0),
        median_of(CheckpointEvent::seconds),
        format_number(checkpoint_interval(plan).as_secs_f64()),
        rounds.len(),
    );
    let heap = plan.heap_size_label();
    let description = format!("bank transfer on {heap} during a {strategy} checkpoint, p99.9");
    let latency = measurement("p999", description, "µs", |window| window.p999_us);
    let latency = latency.note(note).note(percentile_note(rounds));
    let description = format!("transfers during a {strategy} checkpoint");
    let rate = measurement("rate", description, "commits/s", |window| window.rate);
    let description = format!("slowest transfer during a {strategy} checkpoint");
    let longest = measurement("max", description, "ms", |window| window.max_us / 1e3);
    match strategy {
        CheckpointStrategy::NonBlocking => vec![
            latency.target(Target::ExcessAtMost(500.0)),
            rate.target(Target::RatioAtLeast(0.9)),
            longest,
        ],
        CheckpointStrategy::Log => vec![latency, rate, longest],
        CheckpointStrategy::Blocking => {
            let related_work = "for a 1 GiB image, DMTCP pauses for 1.2 to 3.6 s and CRIU for 0.4 s \
                          (not measured in this run)";
            vec![latency, rate, longest.note(related_work)]
        }
    }
}

/// Formats p50 and p99, which are not reported as separate measurements.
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
