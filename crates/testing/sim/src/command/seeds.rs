//! Runs seeds until one fails, or until the seed count or the time limit is reached.

use std::process::ExitCode;
use std::time::Duration;

use plurix_sim::CoveragePoint::{self, CheckpointTaken, GenerationRaised};
use plurix_sim::{Options, RunStats, Target, run_twice};

use super::{failure, now, pool};

/// Arguments that select the seeds to run.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The first or only seed [default: 1, or derived from the clock with --for].
    #[arg(long, visible_alias = "from")]
    seed: Option<u64>,
    /// Number of seeds to run. Stops at the first failure.
    #[arg(long, value_name = "N", conflicts_with = "trace")]
    seeds: Option<u64>,
    /// Run new seeds for this duration, such as 90s, 3m or 1h.
    #[arg(long = "for", value_parser = humantime::parse_duration, conflicts_with = "trace")]
    duration: Option<Duration>,
    /// Run each seed twice and compare the traces.
    #[arg(long, conflicts_with = "trace")]
    twice: bool,
}

pub(crate) fn run(arguments: &Arguments, options: &Options) -> ExitCode {
    let (first, count) = match arguments.duration {
        Some(_) => (seed_from_clock(), u64::MAX),
        None => (1, 1),
    };
    let first = arguments.seed.unwrap_or(first);
    let seeds = first..first.saturating_add(arguments.seeds.unwrap_or(count));
    let run = |seed| match arguments.twice {
        true => run_twice(seed, options),
        false => plurix_sim::run(seed, options),
    };
    let (started, mut totals, mut count, mut failed) = (now(), RunStats::default(), 0u64, None);
    pool::run(seeds, run, |seed, report| {
        totals += &report.stats;
        count += 1;
        failed = report.failure.map(|failure| (seed, failure));
        failed.is_none() && arguments.duration.is_none_or(|it| now() - started < it)
    });
    if let Some((seed, failure)) = failed {
        eprintln!("\nseed {seed} failed: {failure}");
        // A determinism failure may not recur, so it cannot be shrunk.
        if !options.trace && failure.oracle != "determinism" {
            failure::explain(seed, options);
        }
        return ExitCode::FAILURE;
    }
    let (elapsed, events) = (now() - started, totals.events);
    println!("{count} seed(s) from {first}, {events} events in {elapsed:.1?}: all passed");
    print_summary(options.target, &totals);
    ExitCode::SUCCESS
}

/// Prints the number of commits, of faults of each kind, and of hits of each coverage point.
fn print_summary(target: Target, stats: &RunStats) {
    println!("  commits: {}\n  faults: {:?}", stats.commits, stats.faults);
    let points = match target {
        Target::Cluster => CoveragePoint::CLUSTER.to_vec(),
        Target::Team => [CoveragePoint::TEAM, &[CheckpointTaken]].concat(),
        Target::Threads => [CoveragePoint::THREADS, &[CheckpointTaken]].concat(),
        Target::Servers => [CoveragePoint::SERVERS, &[CheckpointTaken, GenerationRaised]].concat(),
    };
    for point in points {
        let count = stats.coverage.get(&point);
        let count = count.map_or("never".to_owned(), u64::to_string);
        println!("{count:>11} {point:?}");
    }
}

/// Returns a seed that is unlikely to have been run before and is short enough to type.
#[allow(
    clippy::disallowed_methods,
    reason = "the clock selects the seeds but does not affect their runs"
)]
fn seed_from_clock() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    since.as_millis() as u64 % 1_000_000_000 * 1000
}
