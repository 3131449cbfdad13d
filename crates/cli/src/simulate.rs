//! `plurix simulate`: how fast a recorded program is on many machines, in virtual time.

use std::time::Duration;

use clap::{Args, ValueEnum};
use plurix::Coherence;
use plurix_estimate::{Cluster, Error, Lines, Model, Network, Speed, simulate, work};
use serde::Serialize;

use crate::estimate::{Recording, side_by_side};
use crate::output::{line, reply};
use crate::units::{one_of, parse_bytes, parse_duration, show_bytes, show_duration};
use crate::{Exit, Usage, table};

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
    recording: Recording,
    /// What workers see of each other's stores; each model if none is named.
    #[arg(long)]
    model: Option<Memory>,
    /// Transactions alone, with the bytes of commits there; both ways if none is named.
    #[arg(long, value_parser = one_of(Coherence::ALL, Coherence::name))]
    coherence: Option<Coherence>,
    /// Recovery lines of weak and sequential teams.
    #[arg(long, default_value = "none")]
    checkpoint: Checkpoint,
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
enum Memory {
    Weak,
    Sequential,
    Transactional,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Checkpoint {
    /// There are none.
    None,
    /// Nobody waits for them.
    #[value(alias = "log")]
    Nonblocking,
    /// Workers wait until the page server has all pages.
    Blocking,
}

#[derive(Debug, Serialize)]
struct Found {
    stations: usize,
    recorded_workers: usize,
    shared_bytes: u64,
    work_s: f64,
    speeds: Vec<Speed>,
    /// Models on which the program cannot be played, and why.
    left_out: Vec<(Model, String)>,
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
        let is_wanted = |model: &Model| {
            let (memory, coherence) = match model {
                Model::Weak => (Memory::Weak, None),
                Model::Sequential => (Memory::Sequential, None),
                Model::Transactional => (Memory::Transactional, Some(Coherence::Update)),
                Model::Invalidate => (Memory::Transactional, Some(Coherence::Invalidate)),
            };
            let has_lines = self.checkpoint != Checkpoint::None;
            self.model.is_none_or(|it| it == memory)
                && self.coherence.is_none_or(|it| Some(it) == coherence)
                && !(has_lines && memory == Memory::Transactional)
        };
        Model::ALL.into_iter().filter(is_wanted).collect()
    }

    fn cluster(&self) -> Cluster {
        let lines = Lines {
            every: self.every.as_secs_f64(),
            is_blocking: self.checkpoint == Checkpoint::Blocking,
        };
        Cluster {
            network: Network {
                round_trip: self.round_trip.as_secs_f64(),
                bandwidth: self.bandwidth as f64,
                ..Network::default()
            },
            lines: (self.checkpoint != Checkpoint::None).then_some(lines),
        }
    }
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (models, cluster) = (options.models(), options.cluster());
    if models.is_empty() {
        let why = match options.model {
            Some(Memory::Weak | Memory::Sequential) => "--coherence is for --model transactional",
            _ => {
                "checkpoints of a page server are not simulated; leave --checkpoint out, or choose another --model"
            }
        };
        return Err(Usage(why.to_owned()).into());
    }
    let (trace, recorded_workers) = options.recording.read()?;
    let workers = &trace.workers;
    let play = |model, told: &dyn Fn()| simulate(workers, model, cluster, told);
    let played = side_by_side("simulating", (&models, trace.phases()), play);
    let mut found = Found {
        stations: workers.len(),
        recorded_workers,
        shared_bytes: trace.bytes,
        work_s: work(workers),
        speeds: Vec::new(),
        left_out: Vec::new(),
    };
    for (model, played) in models.iter().zip(played) {
        match played {
            Ok(speed) => found.speeds.push(speed),
            Err(why @ (Error::NotTransactional(_) | Error::TooLarge { .. }))
                if !found.speeds.is_empty() =>
            {
                found.left_out.push((*model, why.to_string()));
            }
            Err(why) => return Err(why.into()),
        }
    }
    reply(options.json, &found, show)
}

fn show(found: &Found) {
    line(format_args!(
        "{} simulated stations that share {}; one alone would work for {}",
        found.stations,
        show_bytes(found.shared_bytes),
        show_duration(Duration::from_secs_f64(found.work_s))
    ));
    let rows = found.speeds.iter().map(|it| {
        vec![
            it.model.name().to_owned(),
            show_duration(Duration::from_secs_f64(it.seconds)),
            format!("{:.2}", it.speed_up),
            it.pages.to_string(),
            it.messages.to_string(),
            show_bytes(it.bytes),
            it.lines.to_string(),
            it.again.to_string(),
        ]
    });
    table::print(
        "memory|time|speed-up|pages moved|messages|sent|lines|run again",
        rows,
    );
    for (model, why) in &found.left_out {
        line(format_args!("{}: {why}", model.name()));
    }
    Recording::warn(found.recorded_workers, found.stations);
}
