//! Runs seeds until one fails, the seed count or time limit is reached, or the user presses Ctrl-C.

use std::num::NonZeroUsize;
use std::ops::{ControlFlow, Range};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context as _;
use plurix_sim::{Options, Report, run_twice};

use super::summary::{Totals, progress_line};
use super::{failure, pool};
use crate::{RunArgs, SeedArgs};

/// Conventional exit code after Ctrl-C (128 + SIGINT).
const INTERRUPTED: u8 = 130;

pub(crate) fn run(arguments: &RunArgs, options: &Options) -> anyhow::Result<ExitCode> {
    let interrupted = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGINT, interrupted.clone())
        .context("cannot install the Ctrl-C handler")?;
    let seeds = seeds(&arguments.seeds);
    let jobs = arguments.seeds.jobs.map_or_else(cores, NonZeroUsize::get);
    let run = |seed| match arguments.twice {
        true => run_twice(seed, options),
        false => plurix_sim::run(seed, options),
    };
    let mut totals = Totals::new(seeds.clone(), jobs, options.target);
    let mut failed = None;
    let on_report = |report: Option<Report>| -> ControlFlow<()> {
        let Some(report) = report else {
            let has_expired = |limit| totals.elapsed() >= limit;
            let should_stop = arguments.seeds.duration.is_some_and(has_expired)
                || interrupted.load(Ordering::Relaxed);
            progress_line(&mut totals, arguments.output.json);
            return if should_stop {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            };
        };
        totals.add(&report);
        if arguments.output.json
            && let Ok(line) = serde_json::to_string(&report)
        {
            println!("{line}");
        }
        if report.failure.is_some() {
            failed = Some(report);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    pool::run(seeds, jobs, run, on_report);
    totals.print(failed.is_some(), arguments.output.json);
    if let Some(report) = failed {
        failure::report_failure(report, arguments, options, false)?;
        return Ok(ExitCode::FAILURE);
    }
    if interrupted.load(Ordering::Relaxed) {
        eprintln!("interrupted by Ctrl-C");
        return Ok(ExitCode::from(INTERRUPTED));
    }
    Ok(ExitCode::SUCCESS)
}

fn seeds(args: &SeedArgs) -> Range<u64> {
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
