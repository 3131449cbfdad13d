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

use crate::checkpoint::with_progress;
use crate::output::{print_line, print_result};
use crate::units::format_bytes;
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
    recording: TraceArgs,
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
pub(crate) struct TraceArgs {
    /// What 'plurix record' has written.
    trace: PathBuf,
    /// So many stations play it; by default one for each worker that was recorded.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=30_000))]
    stations: Option<u16>,
}

impl TraceArgs {
    /// The trace with a worker for each station, and how many were recorded.
    pub(crate) fn load(&self) -> anyhow::Result<(Trace, usize)> {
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
    pub(crate) fn warn_if_scaled(recorded: usize, stations: usize) {
        if stations > recorded {
            print_line(format_args!(
                "the accesses of {recorded} workers were shared out; {stations} real ones would need more of each other, so record as many for that"
            ));
        }
    }
}

#[derive(Debug, Serialize)]
struct Output {
    stations: usize,
    recorded_workers: usize,
    events: u64,
    shared_bytes: u64,
    failures: u32,
    estimates: Vec<Estimate>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (trace, recorded_workers) = options.recording.load()?;
    let settings = Settings {
        checkpoints: options.checkpoints,
        failures: options.deaths,
    };
    let run_case = |strategy, on_step: &dyn Fn()| {
        estimate(&trace.workers, strategy, settings).inspect(|_| on_step())
    };
    let estimates = run_in_parallel("estimating", (&Strategy::ALL, 1), run_case);
    let result = Output {
        stations: trace.workers.len(),
        recorded_workers,
        events: trace.events(),
        shared_bytes: trace.bytes,
        failures: options.deaths,
        estimates: estimates.into_iter().collect::<Result<_, _>>()?,
    };
    print_result(options.json, &result, print_text)
}

/// Plays all cases at once, and shows how far they are. Each calls the function that it is given for each of so many `steps`.
pub(crate) fn run_in_parallel<C: Copy + Send, T: Send>(
    label: &'static str,
    (cases, steps): (&[C], u64),
    run_case: impl Fn(C, &dyn Fn()) -> T + Sync,
) -> Vec<T> {
    let (run_case, (step_tx, step_rx)) = (&run_case, mpsc::channel());
    thread::scope(|scope| {
        let spawn_case = |&case| {
            let step_tx = step_tx.clone();
            // It is heard until all have ended.
            scope.spawn(move || run_case(case, &|| step_tx.send(()).unwrap_or_default()))
        };
        let running: Vec<_> = cases.iter().map(spawn_case).collect();
        drop(step_tx);
        let total = cases.len() as u64 * steps;
        with_progress(label, |progress| {
            (1..)
                .zip(step_rx)
                .for_each(|(done, ())| progress(done, total))
        });
        let joined = running.into_iter().map(|running| running.join());
        joined
            .map(|it| it.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

fn print_text(result: &Output) {
    print_line(format_args!(
        "{} stations that share {}; {} deaths, each by itself",
        result.stations,
        format_bytes(result.shared_bytes),
        result.failures
    ));
    let rows = result.estimates.iter().map(|it| {
        vec![
            it.strategy.name().to_owned(),
            format!("{:.1}", it.checkpoints),
            format!("{:.1}", it.forced),
            format_bytes(it.saved_bytes),
            format_bytes(it.logged_bytes),
            format!("{:.1}", it.stations_rolled_back),
            format!("{:.3}", it.work_lost),
            format!("{:.0} %", 100.0 * it.restart_fraction),
        ]
    });
    table::print(
        "checkpoints|each takes|forced|saved|logged|stations back|work lost|to the beginning",
        rows,
    );
    print_line(
        "work lost: 1 is what all stations together do from one checkpoint to the next; averages over all deaths",
    );
    TraceArgs::warn_if_scaled(result.recorded_workers, result.stations);
}
