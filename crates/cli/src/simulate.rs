//! `plurix simulate`: how fast a recorded program is on many machines, in virtual time.

use std::time::Duration;

use clap::{Args, ValueEnum};
use plurix::Coherence;
use plurix_estimate::{
    CheckpointPolicy, Cluster, Error, Model, Network, Speed, simulate, total_work,
};
use serde::Serialize;

use crate::estimate::{TraceArgs, run_in_parallel};
use crate::output::{print_line, print_result};
use crate::units::{format_bytes, format_duration, one_of, parse_bytes, parse_duration};
use crate::{Exit, UsageError, table};

const EXAMPLES: &str = "\
Examples:
  plurix record jacobi --side 1000 --iterations 20 --workers 256 --out trace
  plurix simulate trace
      on 256 machines, with each model
  plurix simulate trace --stations 2000 --model weak --checkpoint nonblocking --every 100ms
  plurix replay trace --simulate --model transactional --coherence invalidate
      another way to say it

The protocols of Plurix play the trace, with a machine for each station and one for the page server. The program's own work takes
as long as it did when it was recorded, and messages as long as the network has it.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    recording: TraceArgs,
    /// What workers see of each other's stores; each model if none is named.
    #[arg(long)]
    model: Option<ModelArg>,
    /// Transactions alone, with the bytes of commits there; both ways if none is named.
    #[arg(long, value_parser = one_of(Coherence::ALL, Coherence::name))]
    coherence: Option<Coherence>,
    /// Recovery lines of weak and sequential teams.
    #[arg(long, default_value = "none")]
    checkpoint: CheckpointArg,
    /// A line so often.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    every: Duration,
    /// How long a small message takes there and back.
    #[arg(long, value_name = "TIME", default_value = "30us", value_parser = parse_round_trip)]
    round_trip: Duration,
    /// What each machine can send in a second, and receive.
    #[arg(long, value_name = "SIZE", default_value = "1200MiB", value_parser = parse_bandwidth)]
    bandwidth: u64,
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
    /// There are none.
    None,
    /// Nobody waits for them.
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
    /// Models on which the program cannot be played, and why.
    skipped: Vec<(Model, String)>,
}

/// On a slower network, virtual time would soon be more than 64 bits count.
fn parse_round_trip(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    let fits = time <= Duration::from_secs(1);
    fits.then_some(time).ok_or("give 1s or less".to_owned())
}

fn parse_bandwidth(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    let fits = bytes >= 1 << 20;
    fits.then_some(bytes).ok_or("give 1MiB or more".to_owned())
}

impl Options {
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

    fn cluster(&self) -> Cluster {
        let checkpoints = CheckpointPolicy {
            interval: self.every.as_secs_f64(),
            is_blocking: self.checkpoint == CheckpointArg::Blocking,
        };
        Cluster {
            network: Network {
                round_trip: self.round_trip.as_secs_f64(),
                bandwidth: self.bandwidth as f64,
                ..Network::default()
            },
            checkpoints: (self.checkpoint != CheckpointArg::None).then_some(checkpoints),
        }
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (models, cluster) = (options.models(), options.cluster());
    if models.is_empty() {
        let reason = match options.model {
            Some(ModelArg::Weak | ModelArg::Sequential) => {
                "--coherence is for --model transactional"
            }
            _ => {
                "checkpoints of a page server are not simulated; leave --checkpoint out, or choose another --model"
            }
        };
        return Err(UsageError(reason.to_owned()).into());
    }
    let (trace, recorded_workers) = options.recording.load()?;
    let workers = &trace.workers;
    let run_model = |model, on_phase: &dyn Fn()| simulate(workers, model, cluster, on_phase);
    let outcomes = run_in_parallel("simulating", (&models, trace.phases()), run_model);
    let mut result = Output {
        stations: workers.len(),
        recorded_workers,
        shared_bytes: trace.bytes,
        work_s: total_work(workers),
        speeds: Vec::new(),
        skipped: Vec::new(),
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

fn print_text(result: &Output) {
    print_line(format_args!(
        "{} simulated stations that share {}; one alone would work for {}",
        result.stations,
        format_bytes(result.shared_bytes),
        format_duration(Duration::from_secs_f64(result.work_s))
    ));
    let rows = result.speeds.iter().map(|it| {
        vec![
            it.model.name().to_owned(),
            format_duration(Duration::from_secs_f64(it.seconds)),
            format!("{:.2}", it.speed_up),
            it.pages.to_string(),
            it.messages.to_string(),
            format_bytes(it.bytes),
            it.checkpoints.to_string(),
            it.retries.to_string(),
        ]
    });
    table::print(
        "memory|time|speed-up|pages moved|messages|sent|lines|run again",
        rows,
    );
    for (model, reason) in &result.skipped {
        print_line(format_args!("{}: {reason}", model.name()));
    }
    TraceArgs::warn_if_scaled(result.recorded_workers, result.stations);
}
