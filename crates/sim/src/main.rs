//! The simulator's command: runs one seed, or many until one fails; makes a failing run smaller,
//! says how to repeat it, and draws it.

mod command;
mod mutants;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Context as _;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, value_parser};
use plurix_sim::{Mask, Mutant, NumberSet, Options, Target};
use signal_hook::consts::SIGPIPE;

const EXAMPLES: &str = "\
Examples:
  plurix-sim --seed 7                      one seed, with a summary
  plurix-sim --seed 7 --trace              the same run, every event printed
  plurix-sim --seed 7 --trace run.html     the same run as a chart, to be opened in a browser
  plurix-sim --seeds 1000 --from 5000      many seeds; stops at the first that fails
  plurix-sim --for 3m                      fresh seeds for three minutes
  plurix-sim --seeds 50 --twice            is every run the same, run twice?
  plurix-sim scale --stations 10,100,1000  what a commit costs with so many stations
  plurix-sim team --seeds 300              teams on weak memory, instead of clusters
  plurix-sim servers --seeds 300           several page servers with one log
  plurix-sim canaries                      is every planted bug noticed?

A failing run is made smaller before it is reported; the report ends with the command that repeats
it. Exit codes: 0 all passed, 1 a seed failed, 2 wrong arguments, 130 ended by Ctrl-C.";

const TEAM_EXAMPLES: &str = "\
Examples:
  plurix-sim team --seed 7 --trace         one team, every event printed
  plurix-sim team --seeds 300              many; stops at the first that fails, and makes it smaller
  plurix-sim team --seeds 50 --twice       is every run the same, run twice?

Of a team, --stations-only lets only these stations do more than come to barriers, and --until-event
cuts the scripts off.";

const SERVERS_EXAMPLES: &str = "\
Examples:
  plurix-sim servers --seed 7 --trace      one cluster of page servers, every event printed
  plurix-sim servers --seeds 1000          many; stops at the first that fails, and makes it smaller";

/// Runs a whole Plurix cluster in one thread, under a seed, with faults and oracles.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    #[command(flatten)]
    runs: RunArgs,
    /// Judge what programs saw by the black-box check alone, in every seed.
    #[arg(long)]
    black_box_alone: bool,
    /// Let the faults go on until there have been so many commits, in a mix made quick.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    commits: Option<u64>,
}

/// Which seeds to run, of whatever is simulated, and what to make of them.
#[derive(Debug, clap::Args)]
struct RunArgs {
    #[command(flatten)]
    seeds: SeedArgs,
    #[command(flatten)]
    mask: MaskOptions,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    shrink: ShrinkArgs,
    /// Run each seed twice and compare the traces.
    #[arg(long)]
    twice: bool,
    /// Plant this bug; only in a build with debug assertions.
    #[arg(long, value_name = "NAME", value_parser = mutants::parse)]
    canary: Option<Mutant>,
}

#[derive(Debug, clap::Subcommand)]
enum Mode {
    /// Run teams of stations on weak memory.
    #[command(after_help = TEAM_EXAMPLES)]
    Team(Box<RunArgs>),
    /// Run several page servers with one log.
    #[command(after_help = SERVERS_EXAMPLES)]
    Servers(Box<RunArgs>),
    /// Plant each bug in turn and see in how many seeds which oracle notices it.
    Canaries(mutants::MutationArgs),
    /// Measure what a commit costs as stations become more.
    Scale(command::scale::ScaleOptions),
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Which seeds")]
struct SeedArgs {
    /// Run this seed.
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seeds", "duration"])]
    seed: u64,
    /// Run so many seeds; stop at the first that fails.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Run fresh seeds for so long: 90s, 3m, 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = command::parse_duration)]
    duration: Option<Duration>,
    /// The first of many seeds; 1, or taken from the clock with --for.
    #[arg(long, value_name = "S", conflicts_with = "seed")]
    from: Option<u64>,
    /// Run so many at a time; the result does not depend on it. All cores by default.
    #[arg(long, value_name = "J")]
    jobs: Option<NonZeroUsize>,
}

impl SeedArgs {
    fn is_multiple(&self) -> bool {
        self.seeds.is_some() || self.duration.is_some()
    }
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "What of a run to leave out")]
struct MaskOptions {
    /// Let only these stations take part: 0,2,5-9.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["seeds", "duration"])]
    stations_only: Option<NumberSet>,
    /// Let only these faults happen, counted from 0: 3,17-20, or none.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["seeds", "duration"])]
    faults_only: Option<NumberSet>,
    /// End the faults and the random programs after this event.
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "duration"])]
    until_event: Option<u64>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Output")]
struct OutputArgs {
    /// Print every event of one seed; or write the run to FILE: .html or .svg for a chart, .txt for
    /// lines. With many seeds, what is written is the shrunk run of the one that fails.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-", value_parser = command::parse_trace)]
    trace: Option<PathBuf>,
    /// Write only the last N events to the file.
    #[arg(long, value_name = "N", default_value_t = 2000, requires = "trace")]
    trace_last: usize,
    /// Print JSON: an object for each run, and one for the sum of many.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Shrinking")]
struct ShrinkArgs {
    /// Report a failing run as it is.
    #[arg(long)]
    no_shrink: bool,
    /// Look for a smaller run in at most so many runs.
    #[arg(long, value_name = "N", default_value_t = 200)]
    shrink_runs: u64,
    /// Look for a smaller run for at most so long.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = command::parse_duration)]
    shrink_for: Duration,
}

impl Arguments {
    fn options(&self) -> Options {
        Options {
            black_box_only: self.black_box_alone,
            commits: self.commits.unwrap_or(0),
            ..self.runs.options(Target::Cluster)
        }
    }
}

impl RunArgs {
    fn options(&self, target: Target) -> Options {
        Options {
            target,
            mutant: self.canary,
            mask: Mask {
                stations: self.mask.stations_only.clone(),
                faults: self.mask.faults_only.clone(),
                until_event: self.mask.until_event,
            },
            ..Options::default()
        }
    }

    /// What of the arguments makes no sense together, beyond what their declarations say.
    fn conflict(&self) -> Option<&'static str> {
        let prints = self.output.trace.is_some() && self.trace_file().is_none();
        match self.seeds.is_multiple() {
            true if prints => {
                Some("--trace prints one seed; with many, name a file for the one that fails")
            }
            false if self.seeds.from.is_some() => {
                Some("--from is the first of many seeds: say --seeds N or --for TIME, or --seed S")
            }
            _ => None,
        }
    }

    /// The file that the trace is wanted in, if it is.
    fn trace_file(&self) -> Option<&PathBuf> {
        let file = self.output.trace.as_ref();
        file.filter(|file| file.as_os_str() != "-")
    }
}

/// Ends as others do when nobody reads what is printed any more (`… --trace | head`), where Rust would
/// panic.
fn restore_default_sigpipe() -> std::io::Result<()> {
    let always = Arc::new(AtomicBool::new(true));
    signal_hook::flag::register_conditional_default(SIGPIPE, always).map(drop)
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    restore_default_sigpipe().context("cannot ask for SIGPIPE")?;
    match &arguments.mode {
        Some(Mode::Canaries(args)) => mutants::mutation_test(args),
        Some(Mode::Scale(options)) => command::scale::run(options),
        Some(Mode::Team(runs)) => run(runs, &runs.options(Target::Team)),
        Some(Mode::Servers(runs)) => run(runs, &runs.options(Target::Servers)),
        None => run(&arguments.runs, &arguments.options()),
    }
}

fn run(runs: &RunArgs, options: &Options) -> anyhow::Result<ExitCode> {
    if let Some(message) = runs.conflict() {
        let mut command = Arguments::command();
        command.error(ErrorKind::ArgumentConflict, message).exit();
    }
    plurix_sim::install_quiet_panic_hook();
    if runs.seeds.is_multiple() {
        command::many_seeds::run(runs, options)
    } else {
        command::single_seed::run(runs, options)
    }
}
