//! Explains a failure with the smallest run that reproduces it.

use std::time::Duration;

use plurix_sim::{Options, run, shrink};

use super::now;

/// Number of trace lines in the report.
const TAIL_LINES: usize = 40;
/// Maximum number of runs to spend on shrinking.
const SHRINK_RUNS_MAX: u64 = 200;
/// Maximum time to spend on shrinking.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(60);

/// Shrinks a failing run, and prints its last events and the commands that reproduce it.
pub(super) fn explain(seed: u64, options: &Options) {
    eprintln!("To reproduce the run:\n  {}", command(seed, options));
    eprintln!("Shrinking (at most {SHRINK_RUNS_MAX} runs and {SHRINK_TIME_MAX:?}).");
    let deadline = now() + SHRINK_TIME_MAX;
    let should_continue = |runs| runs < SHRINK_RUNS_MAX && now() < deadline;
    let shrunk = Options {
        mask: shrink(seed, options, should_continue),
        retained_events: TAIL_LINES,
        ..options.clone()
    };
    let report = run(seed, &shrunk);
    eprintln!("\nLast of {} events (times in ms):", report.stats.events);
    report.trace.lines.iter().for_each(|it| eprintln!("{it}"));
    if let Some(failure) = report.failure {
        eprintln!("VIOLATION {failure}\n");
    }
    eprintln!("To reproduce the shrunk run:\n  {}", command(seed, &shrunk));
    eprintln!("Add --trace to print every event.");
}

/// Returns the command line that reproduces a run.
fn command(seed: u64, options: &Options) -> String {
    let target = format!("{:?}", options.target).to_lowercase();
    let mut command = format!("cargo xtask sim {target} --seed {seed}{}", options.mask);
    command.extend(options.mutant.map(|it| format!(" --mutant {}", it.name())));
    command.extend((options.commits > 0).then(|| format!(" --commits {}", options.commits)));
    command
}
