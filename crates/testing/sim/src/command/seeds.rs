//! Runs seeds until one fails, or until the seed count or the time limit is reached.

use std::num::NonZeroUsize;
use std::ops::{ControlFlow, Range};
use std::process::ExitCode;

use plurix_sim::{Options, Report, RunStats, record, run_twice};

use super::{failure, now, pool, summary};
use crate::{RunArgs, SeedArgs};

pub(crate) fn run(arguments: &RunArgs, options: &Options) -> ExitCode {
    plurix_sim::install_quiet_panic_hook();
    let seeds = seeds(&arguments.seeds);
    let jobs = arguments.seeds.jobs.map_or_else(cores, NonZeroUsize::get);
    let run = |seed| match arguments.twice {
        true => run_twice(seed, options),
        false => record(seed, options, 0, arguments.trace).report,
    };
    let (started, from) = (now(), seeds.start);
    let (mut totals, mut count, mut failed) = (RunStats::default(), 0u64, None);
    pool::run(seeds, jobs, run, |report: Report| {
        totals += &report.stats;
        count += 1;
        if !arguments.seeds.is_multiple() {
            println!("seed {from}: trace {}", report.trace_hash);
        }
        failed = report.failure.is_some().then_some(report);
        let has_expired = |limit| now() - started >= limit;
        match failed.is_some() || arguments.seeds.duration.is_some_and(has_expired) {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    });
    if let Some(report) = failed {
        failure::report_failure(report, arguments, options);
        return ExitCode::FAILURE;
    }
    let (elapsed, events) = (now() - started, totals.events);
    println!("{count} seed(s) from {from}, {events} events in {elapsed:.1?}: all passed");
    summary::print(options.target, &totals);
    ExitCode::SUCCESS
}

fn seeds(args: &SeedArgs) -> Range<u64> {
    if !args.is_multiple() {
        return args.seed..args.seed.saturating_add(1);
    }
    let from = match (args.from, args.duration) {
        (Some(from), _) => from,
        (None, None) => 1,
        (None, Some(_)) => {
            let from = seed_from_clock();
            eprintln!("starting at seed {from}; use --from {from} to repeat these seeds");
            from
        }
    };
    from..from.saturating_add(args.seeds.unwrap_or(u64::MAX))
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

/// Returns the number of CPUs available to this process.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
