//! Reports a failure: the violation, the smallest run that reproduces it, the tail of that run's
//! trace, and the commands to reproduce it.

use std::time::Duration;

use plurix_sim::{Mutant, Options, Report, Target, record, shrink};

use super::now;
use crate::RunArgs;

/// Number of trace lines in the report.
const TAIL_LINES: usize = 40;
/// Maximum number of runs to spend on shrinking.
const SHRINK_RUNS_MAX: u64 = 200;
/// Maximum time to spend on shrinking.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(60);

/// Shrinks the run, and prints the failure report to standard error.
pub(crate) fn report_failure(failed: Report, arguments: &RunArgs, options: &Options) {
    let Some(failure) = &failed.failure else {
        return;
    };
    eprintln!("\nseed {} failed: {failure}", failed.seed);
    let original = command(&failed, arguments, options);
    // A determinism failure may not recur, so it cannot be shrunk.
    let skip_shrinking = arguments.trace || arguments.twice;
    let before = size(&failed);
    let report = match skip_shrinking {
        true => failed,
        false => shrink_within_limits(failed, options),
    };
    let masked = Options {
        mask: report.mask.clone(),
        ..options.clone()
    };
    let recorded = record(report.seed, &masked, TAIL_LINES, false);
    eprintln!("\nLast trace events (times in milliseconds):");
    for line in recorded.lines() {
        eprintln!("{line}");
    }
    if let Some(failure) = &recorded.report.failure {
        eprintln!("VIOLATION {failure}");
    }
    if !skip_shrinking {
        eprintln!("\nShrunk from {before}\n       to   {}.", size(&report));
    }
    let shortest = command(&report, arguments, options);
    if shortest == original {
        eprintln!("\nTo reproduce the run:\n  {original}");
    } else {
        eprintln!("\nTo reproduce the original run:\n  {original}");
        eprintln!("To reproduce the shrunk run:\n  {shortest}");
    }
    eprintln!("Add --trace to print every event.");
}

/// Returns the command line that reproduces this run.
fn command(report: &Report, arguments: &RunArgs, options: &Options) -> String {
    let target = match options.target {
        Target::Cluster => "",
        Target::Team => " team",
        Target::Servers => " servers",
        Target::Threads => " threads",
    };
    let (seed, mask) = (report.seed, &report.mask);
    let mut command = format!("cargo xtask sim{target} --seed {seed}{mask}");
    let mutant = arguments.mutant.map(Mutant::name);
    command.extend(mutant.map(|name| format!(" --mutant {name}")));
    command.extend((options.commits > 0).then(|| format!(" --commits {}", options.commits)));
    command.extend(arguments.twice.then_some(" --twice"));
    command
}

fn size(report: &Report) -> String {
    let only = report.mask.stations.as_ref();
    let stations = only.map_or(report.stations, |only| only.0.len());
    let stats = &report.stats;
    format!(
        "{} events, {stations} stations, {} faults, {:.3} ms",
        stats.events,
        stats.faults,
        report.virtual_ns as f64 / 1e6
    )
}

fn shrink_within_limits(failed: Report, options: &Options) -> Report {
    eprintln!("Shrinking (at most {SHRINK_RUNS_MAX} runs and {SHRINK_TIME_MAX:?}).");
    let deadline = now() + SHRINK_TIME_MAX;
    let should_continue = |runs| runs < SHRINK_RUNS_MAX && now() < deadline;
    shrink(failed, options, should_continue)
}
