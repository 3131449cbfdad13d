//! `plurix trace simulate`: replays a trace on a simulated cluster in virtual time, and reports the
//! speedup.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plurix::Coherence;
use plurix_estimate::{
    CheckpointPolicy, Cluster, Error, Model, Network, Speed, simulate, total_work,
};
use serde::Serialize;

use super::estimate::{TraceArgs, run_in_parallel};
use crate::output::{print_line, print_result};
use crate::units::{format_bytes, format_seconds, one_of, parse_bytes, parse_duration};
use crate::{Exit, UsageError, table};

const EXAMPLES: &str = "\
Examples:
  plurix trace record jacobi --side 1000 --iterations 20 --workers 256 --out trace
  plurix trace simulate trace
      Simulate 256 machines under each consistency model
  plurix trace simulate trace --stations 2000 --model weak --checkpoint nonblocking
  plurix trace simulate trace --model transactional --coherence invalidate

The trace is replayed through the real protocol code, with one simulated machine per station and
one for the page server. Computation takes as long as in the recording. Message times follow from
--round-trip and --bandwidth. 'plurix compare paper' reports how far the predictions are from real
runs. A note marks predictions outside the range of those runs.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    recording: TraceArgs,
    /// Consistency model to simulate [default: all].
    #[arg(long)]
    model: Option<ModelArg>,
    /// Simulate only transactions, with this coherence protocol [default: both protocols].
    #[arg(long, value_parser = one_of(Coherence::ALL, Coherence::name))]
    coherence: Option<Coherence>,
    /// Checkpoint strategy for the weak and sequential models.
    #[arg(long, default_value = "none")]
    checkpoint: CheckpointArg,
    /// Interval between checkpoints.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    checkpoint_interval: Duration,
    /// Network round-trip time of a small message.
    #[arg(long, value_name = "TIME", default_value = "30us", value_parser = parse_round_trip)]
    round_trip: Duration,
    /// Network bandwidth of each machine, per second and direction.
    #[arg(long, value_name = "SIZE", default_value = "1200MiB", value_parser = parse_bandwidth)]
    bandwidth: u64,
    /// Number of CPUs that all machines share, as with 'plurix demo --emulate-network' [default:
    /// one CPU per machine].
    #[arg(long, value_name = "N")]
    shared_cpus: Option<NonZeroUsize>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ModelArg {
    Weak,
    Sequential,
    Transactional,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CheckpointArg {
    /// No checkpoints.
    None,
    /// Workers continue during a checkpoint.
    #[value(alias = "log")]
    Nonblocking,
    /// Workers wait until the page server has all pages.
    Blocking,
}

#[derive(Debug, Serialize)]
struct Output {
    stations: usize,
    recorded_workers: usize,
    shared_bytes: u64,
    work_s: f64,
    speeds: Vec<Speed>,
    /// Models that cannot replay this trace, each with the reason.
    skipped: Vec<(Model, String)>,
    /// The aspects of this simulation that have not been compared with real runs.
    not_validated: Vec<String>,
}

/// Parses `--round-trip`. The limit keeps virtual time from overflowing 64 bits.
fn parse_round_trip(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time > Duration::from_secs(1) {
        return Err("expected at most 1s".to_owned());
    }
    Ok(time)
}

fn parse_bandwidth(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    if bytes < 1 << 20 {
        return Err("expected at least 1MiB".to_owned());
    }
    Ok(bytes)
}

impl Options {
    /// Returns the consistency models that the options select.
    fn models(&self) -> Vec<Model> {
        let is_selected = |model: &Model| {
            let (memory, coherence) = match model {
                Model::Weak => (ModelArg::Weak, None),
                Model::Sequential => (ModelArg::Sequential, None),
                Model::Transactional => (ModelArg::Transactional, Some(Coherence::Update)),
                Model::Invalidate => (ModelArg::Transactional, Some(Coherence::Invalidate)),
            };
            let has_checkpoints = self.checkpoint != CheckpointArg::None;
            self.model.is_none_or(|it| it == memory)
                && self.coherence.is_none_or(|it| Some(it) == coherence)
                && !(has_checkpoints && memory == ModelArg::Transactional)
        };
        Model::ALL.into_iter().filter(is_selected).collect()
    }

    /// Returns the simulated cluster that the options describe.
    fn cluster(&self) -> Cluster {
        let checkpoints = CheckpointPolicy {
            interval: self.checkpoint_interval.as_secs_f64(),
            is_blocking: self.checkpoint == CheckpointArg::Blocking,
        };
        Cluster {
            network: Network {
                round_trip: self.round_trip.as_secs_f64(),
                bandwidth: self.bandwidth as f64,
                ..Network::default()
            },
            processors: self.shared_cpus,
            checkpoints: (self.checkpoint != CheckpointArg::None).then_some(checkpoints),
        }
    }
}

/// Simulates the trace under each selected model, in parallel, and prints the speedups.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let models = options.models();
    let cluster = options.cluster();
    if models.is_empty() {
        let reason = if matches!(options.model, Some(ModelArg::Weak | ModelArg::Sequential)) {
            "--coherence needs --model transactional"
        } else {
            "checkpoints are not simulated for transactions; omit --checkpoint or choose another \
             --model"
        };
        return Err(UsageError(reason.to_owned()).into());
    }
    let (trace, recorded_workers) = options.recording.load()?;
    let workers = &trace.workers;
    let run_model = |model, on_phase: &dyn Fn()| simulate(workers, model, cluster, on_phase);
    let outcomes = run_in_parallel("simulating", &models, trace.phases(), run_model);
    let mut result = Output {
        stations: workers.len(),
        recorded_workers,
        shared_bytes: trace.bytes,
        work_s: total_work(workers),
        speeds: Vec::new(),
        skipped: Vec::new(),
        not_validated: not_validated(workers.len(), recorded_workers, &models, cluster),
    };
    for (model, outcome) in models.iter().zip(outcomes) {
        match outcome {
            Ok(speed) => result.speeds.push(speed),
            Err(reason @ (Error::NotTransactional(_) | Error::TooLarge { .. }))
                if !result.speeds.is_empty() =>
            {
                result.skipped.push((*model, reason.to_string()));
            }
            Err(reason) => return Err(reason.into()),
        }
    }
    print_result(options.json, &result, print_text)
}

/// Returns the aspects of a simulation that lie outside the real runs of the paper.
fn not_validated(
    stations: usize,
    recorded: usize,
    models: &[Model],
    cluster: Cluster,
) -> Vec<String> {
    let network = cluster.network;
    let is_usual_network = (1e7..=1.3e9).contains(&network.bandwidth)
        && (20e-6..=100e-6).contains(&network.round_trip);
    let is_scaled = stations != recorded;
    let invalidates = models.contains(&Model::Invalidate);
    let aspects = [
        (stations > 2, "times with more than 2 stations"),
        (stations > 16, "traffic with more than 16 stations"),
        (is_scaled, "a different number of workers than recorded"),
        (!is_usual_network, "this network"),
        (invalidates, "the invalidate protocol"),
        (cluster.checkpoints.is_some(), "checkpoints"),
    ];
    let present = aspects.into_iter().filter(|(is_present, _)| *is_present);
    present.map(|(_, text)| text.to_owned()).collect()
}

/// Prints a table with one row per model, and the limits of the prediction.
fn print_text(result: &Output) {
    print_line(format_args!(
        "{} simulated stations, {} of shared memory; a single station would take {}",
        result.stations,
        format_bytes(result.shared_bytes),
        format_seconds(result.work_s)
    ));
    let rows = result.speeds.iter().map(|it| {
        vec![
            it.model.name().to_owned(),
            format_seconds(it.seconds),
            format!("{:.2}", it.speed_up),
            it.pages.to_string(),
            it.messages.to_string(),
            format_bytes(it.bytes),
            it.checkpoints.to_string(),
            it.retries.to_string(),
        ]
    });
    let header = "model|time|speedup|pages moved|messages|sent|checkpoints|retries";
    table::print(header, rows);
    for (model, reason) in &result.skipped {
        print_line(format_args!("{}: {reason}", model.name()));
    }
    if !result.not_validated.is_empty() {
        let aspects = result.not_validated.join(", ");
        print_line(format_args!("not validated against real runs: {aspects}"));
    }
    TraceArgs::warn_if_scaled(result.recorded_workers, result.stations);
}
