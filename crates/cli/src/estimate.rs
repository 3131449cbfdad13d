//! `plurix estimate`: how far a death would take a recorded program back on many machines.

use std::fs;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;

use anyhow::Context as _;
use clap::Args;
use plurix_apps::replay::Trace;
use plurix_estimate::{Estimate, Settings, Strategy, estimate};
use serde::Serialize;

use crate::checkpoint::showing;
use crate::output::{line, reply};
use crate::units::show_bytes;
use crate::{Exit, table};

const EXAMPLES: &str = "\
Examples:
  plurix record jacobi --side 1000 --iterations 100 --workers 256 --out trace
  plurix estimate trace
  plurix estimate trace --checkpoints 50 --json

What would deaths cost, with each way to take checkpoints? These are
  coordinated   at one moment for all, as Plurix takes them
  independent   each station takes its own, and the newest ones that fit together are found after a death
  induced       the same, with more of them where a checkpoint of another station would be spoilt
  logged        each takes its own, and what it reads of others is kept: who dies repeats its work alone

Messages take no time: this says what follows from who shares what with whom, and nothing of a network. 'plurix simulate'
says how fast the program is, and 'plurix compare' measures those ways that are built.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    recording: Recording,
    /// Checkpoints that each station takes in the whole run.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    checkpoints: u32,
    /// Deaths in the second half of the run, each as if it were the only one.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    deaths: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A trace, and who plays it.
#[derive(Debug, Args)]
pub(crate) struct Recording {
    /// What 'plurix record' has written.
    trace: PathBuf,
    /// So many stations play it; by default one for each worker that was recorded.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=30_000))]
    stations: Option<u16>,
}

impl Recording {
    /// The trace with a worker for each station, and how many were recorded.
    pub(crate) fn read(&self) -> anyhow::Result<(Trace, usize)> {
        let name = self.trace.display();
        let encoded = fs::read(&self.trace).with_context(|| format!("cannot read {name}"))?;
        let trace = Trace::decode(&encoded).with_context(|| format!("cannot use {name}"))?;
        let recorded = trace.workers.len();
        Ok((
            trace.for_workers(self.stations.map_or(recorded, usize::from)),
            recorded,
        ))
    }

    /// Says what a trace cannot know of more stations.
    pub(crate) fn warn(recorded: usize, stations: usize) {
        if stations > recorded {
            line(format_args!(
                "the accesses of {recorded} workers were shared out; {stations} real ones would need more of each other, so record as many for that"
            ));
        }
    }
}

#[derive(Debug, Serialize)]
struct Found {
    stations: usize,
    recorded_workers: usize,
    events: u64,
    shared_bytes: u64,
    deaths: u32,
    estimates: Vec<Estimate>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (trace, recorded_workers) = options.recording.read()?;
    let settings = Settings {
        checkpoints: options.checkpoints,
        deaths: options.deaths,
    };
    let play = |strategy, told: &dyn Fn()| {
        estimate(&trace.workers, strategy, settings).inspect(|_| told())
    };
    let estimates = side_by_side("estimating", (&Strategy::ALL, 1), play);
    let found = Found {
        stations: trace.workers.len(),
        recorded_workers,
        events: trace.events(),
        shared_bytes: trace.bytes,
        deaths: options.deaths,
        estimates: estimates.into_iter().collect::<Result<_, _>>()?,
    };
    reply(options.json, &found, show)
}

/// Plays all cases at once, and shows how far they are. Each calls the function that it is given for each of so many `steps`.
pub(crate) fn side_by_side<C: Copy + Send, T: Send>(
    what: &'static str,
    (cases, steps): (&[C], u64),
    play: impl Fn(C, &dyn Fn()) -> T + Sync,
) -> Vec<T> {
    let (play, (step, taken)) = (&play, mpsc::channel());
    thread::scope(|scope| {
        let begin = |&case| {
            let step = step.clone();
            // It is heard until all have ended.
            scope.spawn(move || play(case, &|| step.send(()).unwrap_or_default()))
        };
        let running: Vec<_> = cases.iter().map(begin).collect();
        drop(step);
        let all = cases.len() as u64 * steps;
        showing(what, |told| {
            (1..).zip(taken).for_each(|(done, ())| told(done, all))
        });
        let ended = running.into_iter().map(|running| running.join());
        ended
            .map(|it| it.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

fn show(found: &Found) {
    line(format_args!(
        "{} stations that share {}; {} deaths, each by itself",
        found.stations,
        show_bytes(found.shared_bytes),
        found.deaths
    ));
    let rows = found.estimates.iter().map(|it| {
        vec![
            it.strategy.name().to_owned(),
            format!("{:.1}", it.checkpoints),
            format!("{:.1}", it.forced),
            show_bytes(it.saved_bytes),
            show_bytes(it.logged_bytes),
            format!("{:.1}", it.stations_back),
            format!("{:.3}", it.lost),
            format!("{:.0} %", 100.0 * it.to_the_beginning),
        ]
    });
    table::print(
        "checkpoints|each takes|forced|saved|logged|stations back|work lost|to the beginning",
        rows,
    );
    line(
        "work lost: 1 is what all stations together do from one checkpoint to the next; averages over all deaths",
    );
    Recording::warn(found.recorded_workers, found.stations);
}
