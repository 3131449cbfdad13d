//! The report of a failure: what the oracle saw, the smallest run that shows it, the end of that
//! run's trace, and the commands that repeat it.

use std::io::IsTerminal as _;

use plurix_sim::{Options, Progress, Report, Target, record, shrink};

use super::{now, write_trace};
use crate::RunArgs;

/// Lines of the trace in the report.
const TAIL_LINES: usize = 40;

/// Prints the report to the standard error; shrinks the run first unless it `skip_shrinking`, and writes
/// the chart of the shrunk run if a file is asked for.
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
    // Two runs that differ need not fail a third time.
    let skip_shrinking = skip_shrinking || arguments.shrink.no_shrink || arguments.twice;
    let (before, report) = if skip_shrinking {
        (None, failed)
    } else {
        (
            Some(size(&failed)),
            shrink_with_progress(failed, arguments, options),
        )
    };
    let masked = Options {
        mask: report.mask.clone(),
        ..options.clone()
    };
    let last = arguments.output.trace_last.max(TAIL_LINES);
    let recorded = record(report.seed, &masked, last, false);
    eprintln!("\nThe end of its trace, times in milliseconds:");
    let lines: Vec<String> = recorded.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        eprintln!("{line}");
    }
    if let Some(failure) = &recorded.report.failure {
        eprintln!("VIOLATION {failure}");
    }
    if let Some(before) = before {
        eprintln!("\nShrunk from {before}\n       to   {}.", size(&report));
    }
    if let Some(file) = arguments.trace_file().filter(|_| !skip_shrinking) {
        write_trace(&recorded, file)?;
        eprintln!("{} shows the shrunk run.", file.display());
    }
    let shortest = command(&report, arguments, options);
    if shortest == original {
        eprintln!("\nRepeat it with\n  {original}");
    } else {
        eprintln!("\nRepeat the run that failed with\n  {original}");
        eprintln!("and the shrunk one with\n  {shortest}");
    }
    eprintln!("Add --trace to print every event, or --trace run.html for a chart.");
    Ok(())
}

/// The command that repeats exactly this run.
fn command(report: &Report, arguments: &RunArgs, options: &Options) -> String {
    // Only a build of its own has bugs to plant.
    let (program, mutant) = match arguments.canary {
        Some(bug) => (
            "target/canary/quick/plurix-sim",
            format!(" --canary {}", bug.name()),
        ),
        None => ("cargo xtask sim", String::new()),
    };
    let twice = if arguments.twice { " --twice" } else { "" };
    let black_box = if options.black_box_only {
        " --black-box-alone"
    } else {
        ""
    };
    let commits = match options.commits {
        0 => String::new(),
        commits => format!(" --commits {commits}"),
    };
    let target = match options.target {
        Target::Cluster => "",
        Target::Team => " team",
        Target::Servers => " servers",
    };
    let (seed, mask) = (report.seed, &report.mask);
    format!("{program}{target} --seed {seed}{mask}{mutant}{black_box}{commits}{twice}")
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
            let runs = progress.runs;
            eprint!(
                "\r\x1b[Kshrinking, {runs} runs: {}",
                size(progress.smallest)
            );
        }
        progress.runs < runs_max && now() - started < time_max
    };
    eprintln!(
        "Shrinking it, by at most {runs_max} runs and {} s.",
        time_max.as_secs()
    );
    let report = shrink(failed, options, &mut should_continue);
    if is_terminal {
        eprint!("\r\x1b[K");
    }
    report
}
