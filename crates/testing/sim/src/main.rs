//! Command-line interface of the simulator. Runs one seed, or many until one fails. A failing run
//! is shrunk, and reported with the command that reproduces it.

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
  plurix-sim --seed 7                      run one seed and print a summary
  plurix-sim --seed 7 --trace              print every event of that run
  plurix-sim --seed 7 --trace run.txt      write the last events of that run to a file
  plurix-sim --seeds 1000 --from 5000      run many seeds; stop at the first failure
  plurix-sim --for 3m                      run new seeds for three minutes
  plurix-sim --seeds 50 --twice            check that runs are deterministic
  plurix-sim team --seeds 300              simulate teams on weakly consistent memory
  plurix-sim servers --seeds 300           simulate replicated page servers
  plurix-sim threads --seeds 300           simulate the distributed threads of a process
  plurix-sim mutants                       check that the oracles detect every mutant

A failing run is shrunk before it is reported. The report ends with the command that reproduces it.
Exit codes: 0 all seeds passed, 1 a seed failed, 2 invalid arguments, 130 interrupted by Ctrl-C.";

const TEAM_EXAMPLES: &str = "\
Examples:
  plurix-sim team --seed 7 --trace         run one seed and print every event
  plurix-sim team --seeds 300              run many seeds; shrink the first failure
  plurix-sim team --seeds 50 --twice       check that runs are deterministic

In a team, stations that are not listed in --stations-only still take part in barriers but do no
other work, and --until-event truncates the workers' scripts.";

const SERVERS_EXAMPLES: &str = "\
Examples:
  plurix-sim servers --seed 7 --trace      run one seed and print every event
  plurix-sim servers --seeds 1000          run many seeds; shrink the first failure";

/// Simulate a Plurix cluster deterministically, inject faults, and check its invariants.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    #[command(flatten)]
    runs: RunArgs,
    /// Use only the black-box serializability checker to check what programs observed.
    #[arg(long)]
    black_box_only: bool,
    /// Inject faults until N commits have been logged, with settings tuned for throughput.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    commits: Option<u64>,
}

/// Arguments that all simulation targets share.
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
    /// Enable this mutant (a deliberate bug). Requires a build with debug assertions.
    #[arg(long, value_name = "NAME", value_parser = mutants::parse)]
    mutant: Option<Mutant>,
}

#[derive(Debug, clap::Subcommand)]
enum Mode {
    /// Simulate teams of stations on weakly consistent memory.
    #[command(after_help = TEAM_EXAMPLES)]
    Team(Box<RunArgs>),
    /// Simulate several page servers with a replicated log.
    #[command(after_help = SERVERS_EXAMPLES)]
    Servers(Box<RunArgs>),
    /// Simulate the threads of an unmodified process on several nodes.
    Threads(Box<RunArgs>),
    /// Enable each mutant in turn, and report which oracles detect it in how many seeds.
    Mutants(mutants::MutationArgs),
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Seed selection")]
struct SeedArgs {
    /// Run this seed.
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seeds", "duration"])]
    seed: u64,
    /// Number of seeds to run. Stops at the first failure.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Run new seeds for this duration, such as 90s, 3m or 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = command::parse_duration)]
    duration: Option<Duration>,
    /// First seed of the range [default: 1, or derived from the clock with --for].
    #[arg(long, value_name = "S", conflicts_with = "seed")]
    from: Option<u64>,
    /// Number of seeds to run in parallel. Does not affect the results [default: number of cores].
    #[arg(long, value_name = "J")]
    jobs: Option<NonZeroUsize>,
}

impl SeedArgs {
    fn is_multiple(&self) -> bool {
        self.seeds.is_some() || self.duration.is_some()
    }
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Restricting a run")]
struct MaskOptions {
    /// Run only these stations, such as 0,2,5-9.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["seeds", "duration"])]
    stations_only: Option<NumberSet>,
    /// Inject only the faults with these zero-based indices, such as 3,17-20, or none.
    #[arg(long, value_name = "LIST", conflicts_with_all = ["seeds", "duration"])]
    faults_only: Option<NumberSet>,
    /// Stop fault injection and the random workload after event N.
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "duration"])]
    until_event: Option<u64>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Output")]
struct OutputArgs {
    /// Print every event of one seed, or write the run to FILE. With many seeds, FILE receives the
    /// shrunk failing run.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    trace: Option<PathBuf>,
    /// Write only the last N events to the file.
    #[arg(long, value_name = "N", default_value_t = 2000, requires = "trace")]
    trace_last: usize,
    /// Print one JSON object per run and, with many seeds, a final summary object.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Shrinking")]
struct ShrinkArgs {
    /// Report a failing run without shrinking it.
    #[arg(long)]
    no_shrink: bool,
    /// Maximum number of runs to spend on shrinking.
    #[arg(long, value_name = "N", default_value_t = 200)]
    shrink_runs: u64,
    /// Maximum time to spend on shrinking.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = command::parse_duration)]
    shrink_for: Duration,
}

impl Arguments {
    fn options(&self) -> Options {
        Options {
            black_box_only: self.black_box_only,
            commits: self.commits.unwrap_or(0),
            ..self.runs.options(Target::Cluster)
        }
    }
}

impl RunArgs {
    fn options(&self, target: Target) -> Options {
        Options {
            target,
            mutant: self.mutant,
            mask: Mask {
                stations: self.mask.stations_only.clone(),
                faults: self.mask.faults_only.clone(),
                until_event: self.mask.until_event,
            },
            ..Options::default()
        }
    }

    /// Returns an error message if the arguments conflict in a way that clap does not check.
    fn conflict(&self) -> Option<&'static str> {
        let prints = self.output.trace.is_some() && self.trace_file().is_none();
        match self.seeds.is_multiple() {
            true if prints => Some(
                "--trace prints only one seed; with many seeds, use --trace FILE to save a failure",
            ),
            false if self.seeds.from.is_some() => {
                Some("--from requires --seeds N or --for DURATION; to run one seed, use --seed S")
            }
            _ => None,
        }
    }

    /// Returns the file to write the trace to, or `None` if there is no trace or it is printed.
    fn trace_file(&self) -> Option<&PathBuf> {
        let file = self.output.trace.as_ref();
        file.filter(|file| file.as_os_str() != "-")
    }
}

/// Restores the default action of SIGPIPE, so that `… --trace | head` exits instead of panicking.
fn restore_default_sigpipe() -> std::io::Result<()> {
    let always = Arc::new(AtomicBool::new(true));
    signal_hook::flag::register_conditional_default(SIGPIPE, always).map(drop)
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    restore_default_sigpipe().context("cannot restore the default SIGPIPE action")?;
    match &arguments.mode {
        Some(Mode::Mutants(args)) => mutants::mutation_test(args),
        Some(Mode::Team(runs)) => run(runs, &runs.options(Target::Team)),
        Some(Mode::Servers(runs)) => run(runs, &runs.options(Target::Servers)),
        Some(Mode::Threads(runs)) => run(runs, &runs.options(Target::Threads)),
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
