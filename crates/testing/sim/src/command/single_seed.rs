//! Runs one seed and prints its summary, its trace or its failure report.

use std::process::ExitCode;

use plurix_sim::{Options, Report, Target, record, run_twice};

use super::{failure, write_trace};
use crate::RunArgs;

pub(crate) fn run(arguments: &RunArgs, options: &Options) -> anyhow::Result<ExitCode> {
    let report = trace_or_run(arguments, options)?;
    if arguments.output.json {
        println!("{}", serde_json::to_string(&report)?);
    } else if matches!(options.target, Target::Team | Target::Threads) {
        summarize_team(&report);
    } else {
        summarize(&report);
    }
    if report.failure.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    // With `--trace`, the user wants to see this exact run, so it is not shrunk.
    failure::report_failure(report, arguments, options, arguments.output.trace.is_some())?;
    Ok(ExitCode::FAILURE)
}

fn trace_or_run(arguments: &RunArgs, options: &Options) -> anyhow::Result<Report> {
    let seed = arguments.seeds.seed;
    if arguments.twice {
        return Ok(run_twice(seed, options));
    }
    let Some(file) = arguments.trace_file() else {
        return Ok(record(seed, options, 0, arguments.output.trace.is_some()).report);
    };
    let recorded = record(seed, options, arguments.output.trace_last, false);
    write_trace(&recorded, file)?;
    eprintln!("wrote the trace to {}", file.display());
    Ok(recorded.report)
}

fn summarize(report: &Report) {
    let stats = &report.stats;
    println!(
        "seed {}: trace {}, {} events, {:.3} s virtual, {} attempts, {} commits, {} conflicts, \
         {} misses, {} faults, {} leader exits, {} crashes",
        report.seed,
        report.trace_hash,
        stats.events,
        report.virtual_ns as f64 / 1e9,
        stats.attempts,
        stats.commits,
        stats.conflicts,
        stats.misses,
        stats.faults,
        stats.leader_exits,
        stats.crashes
    );
}

fn summarize_team(report: &Report) {
    let stats = &report.stats;
    println!(
        "seed {}: trace {}, {} events, {:.3} ms virtual, {} stations, {} steps, {} misses, \
         {} faults",
        report.seed,
        report.trace_hash,
        stats.events,
        report.virtual_ns as f64 / 1e6,
        report.stations,
        stats.scripts.values().sum::<u64>(),
        stats.misses,
        stats.faults
    );
}
