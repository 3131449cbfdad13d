//! `plurix trace estimate`: estimates from a trace how much work each checkpoint strategy loses
//! when a station fails.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::mpsc;
use std::{fs, thread};

use anyhow::Context as _;
use clap::Args;
use plurix_estimate::{Estimate, Settings, Strategy, estimate};
use plurix_trace::Trace;
use serde::Serialize;

use crate::output::{print_line, print_result};
use crate::progress_bar::with_progress;
use crate::units::format_bytes;
use crate::{Exit, table};

const EXAMPLES: &str = "\
Examples:
  plurix trace record jacobi --side 1000 --iterations 100 --workers 256 --out trace
  plurix trace estimate trace
  plurix trace estimate trace --checkpoints 50 --json

Estimates the cost of failures under four checkpoint strategies:
  coordinated   All stations checkpoint together, as in Plurix
  independent   Stations checkpoint independently; recovery finds the newest consistent set
  induced       Like independent, plus forced checkpoints that keep the others' checkpoints usable
  logged        Like independent, plus a log of remote reads; only the failed station rolls back

Messages take no time, so the result depends only on the program's sharing pattern. Use
'plurix trace simulate' to predict speed, and 'plurix compare' to measure real runs.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    recording: TraceArgs,
    /// Number of checkpoints that each station takes during the run.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    checkpoints: u32,
    /// Number of failures to sample in the second half of the run. Each is evaluated in isolation.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    failures: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A trace file and the number of stations that replay it.
#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// Trace file written by 'plurix trace record'.
    trace: PathBuf,
    /// Number of stations that replay the trace [default: one per recorded worker].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=30_000))]
    stations: Option<u16>,
}

impl TraceArgs {
    /// Loads the trace and redistributes it to one worker per station. Also returns the number of
    /// recorded workers.
    pub(crate) fn load(&self) -> anyhow::Result<(Trace, usize)> {
        let name = self.trace.display();
        let encoded = fs::read(&self.trace).with_context(|| format!("cannot read {name}"))?;
        let trace = Trace::decode(&encoded).with_context(|| format!("invalid trace {name}"))?;
        let recorded = trace.workers.len();
        let workers = self.stations.map_or(recorded, usize::from);
        Ok((trace.for_workers(workers), recorded))
    }

    /// Warns that a trace underestimates communication if it is replayed on more stations than it
    /// has workers.
    pub(crate) fn warn_if_scaled(recorded: usize, stations: usize) {
        if stations > recorded {
            print_line(format_args!(
                "the accesses of {recorded} workers were split among {stations} stations, which \
                 underestimates communication; record with more workers for accurate results"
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

/// Estimates the cost of failures under each strategy, in parallel, and prints the results.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (trace, recorded_workers) = options.recording.load()?;
    let settings = Settings {
        checkpoints: options.checkpoints,
        failures: options.failures,
    };
    let run_case = |strategy, on_step: &dyn Fn()| {
        estimate(&trace.workers, strategy, settings).inspect(|_| on_step())
    };
    let estimates = run_in_parallel("estimating", &Strategy::ALL, 1, run_case);
    let result = Output {
        stations: trace.workers.len(),
        recorded_workers,
        events: trace.events(),
        shared_bytes: trace.bytes,
        failures: options.failures,
        estimates: estimates.into_iter().collect::<Result<_, _>>()?,
    };
    print_result(options.json, &result, print_text)
}

/// Runs each case on its own thread and shows the combined progress. Each case must call its
/// callback `steps` times.
pub(crate) fn run_in_parallel<C: Copy + Send, T: Send>(
    label: &'static str,
    cases: &[C],
    steps: u64,
    run_case: impl Fn(C, &dyn Fn()) -> T + Sync,
) -> Vec<T> {
    let (run_case, (step_tx, step_rx)) = (&run_case, mpsc::channel());
    thread::scope(|scope| {
        let spawn_case = |&case| {
            let step_tx = step_tx.clone();
            // The receiver stays alive until all threads have finished.
            scope.spawn(move || run_case(case, &|| step_tx.send(()).unwrap_or_default()))
        };
        let running: Vec<_> = cases.iter().map(spawn_case).collect();
        drop(step_tx);
        let total = cases.len() as u64 * steps;
        with_progress(label, |progress| {
            for (done, ()) in (1..).zip(step_rx) {
                progress(done, total);
            }
        });
        let joined = running.into_iter().map(|running| running.join());
        let results = joined.map(|it| it.unwrap_or_else(|panic| resume_unwind(panic)));
        results.collect()
    })
}

/// Prints a table with one row per checkpoint strategy.
fn print_text(result: &Output) {
    print_line(format_args!(
        "{} stations, {} of shared memory, {} independent failures",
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
    let header =
        "strategy|checkpoints/station|forced|saved|logged|stations rolled back|work lost|to start";
    table::print(header, rows);
    print_line(
        "Averages over all failures. Work lost is in checkpoint intervals of all stations.\n\
         'to start' is the share of failures that roll a station back to the start of the run.",
    );
    TraceArgs::warn_if_scaled(result.recorded_workers, result.stations);
}
