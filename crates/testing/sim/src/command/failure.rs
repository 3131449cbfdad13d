//! Reports a failure: the violation, the smallest run that reproduces it, the tail of that run's
//! trace, and the commands to reproduce it.

use std::io::IsTerminal as _;

use plurix_sim::{Options, Progress, Report, Target, record, shrink};

use super::{now, write_trace};
use crate::RunArgs;

/// Number of trace lines in the report.
const TAIL_LINES: usize = 40;

/// Prints the failure report to standard error. Shrinks the run first unless `skip_shrinking` is
/// set, and writes the trace of the shrunk run if a file was requested.
pub(crate) fn report_failure(
    failed: Report,
    arguments: &RunArgs,
    options: &Options,
    skip_shrinking: bool,
) -> anyhow::Result<()> {
    let Some(failure) = failed.failure.clone() else {
        return Ok(());
    };
    eprintln!("\nseed {} failed: {failure}", failed.seed);
    let original = command(&failed, arguments, options);
    // A determinism failure may not recur, so it cannot be shrunk.
    let skip_shrinking = skip_shrinking || arguments.shrink.no_shrink || arguments.twice;
    let before = size(&failed);
    let report = match skip_shrinking {
        true => failed,
        false => shrink_with_progress(failed, arguments, options),
    };
    let masked = Options {
        mask: report.mask.clone(),
        ..options.clone()
    };
    let last = arguments.output.trace_last.max(TAIL_LINES);
    let recorded = record(report.seed, &masked, last, false);
    eprintln!("\nLast trace events (times in milliseconds):");
    let lines: Vec<String> = recorded.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        eprintln!("{line}");
    }
    if let Some(failure) = &recorded.report.failure {
        eprintln!("VIOLATION {failure}");
    }
    if !skip_shrinking {
        eprintln!("\nShrunk from {before}\n       to   {}.", size(&report));
    }
    if let Some(file) = arguments.trace_file().filter(|_| !skip_shrinking) {
        write_trace(&recorded, file)?;
        eprintln!("Wrote the shrunk run to {}.", file.display());
    }
    let shortest = command(&report, arguments, options);
    if shortest == original {
        eprintln!("\nTo reproduce the run:\n  {original}");
    } else {
        eprintln!("\nTo reproduce the original run:\n  {original}");
        eprintln!("To reproduce the shrunk run:\n  {shortest}");
    }
    eprintln!("Add --trace to print every event, or --trace FILE to save the last ones.");
    Ok(())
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
    command.extend(
        arguments
            .mutant
            .map(|it| format!(" --mutant {}", it.name())),
    );
    command.extend(options.black_box_only.then_some(" --black-box-only"));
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

fn shrink_with_progress(failed: Report, arguments: &RunArgs, options: &Options) -> Report {
    let (runs_max, time_max) = (arguments.shrink.shrink_runs, arguments.shrink.shrink_for);
    let started = now();
    let is_terminal = std::io::stderr().is_terminal();
    let mut should_continue = |progress: &Progress<'_>| {
        if is_terminal {
            let (runs, size) = (progress.runs, size(progress.smallest));
            eprint!("\r\x1b[Kshrinking, {runs} runs: {size}");
        }
        progress.runs < runs_max && now() - started < time_max
    };
    let seconds = time_max.as_secs();
    eprintln!("Shrinking (at most {runs_max} runs and {seconds} s).");
    let report = shrink(failed, options, &mut should_continue);
    if is_terminal {
        eprint!("\r\x1b[K");
    }
    report
}
