//! Command-line interface of the simulator. Runs one seed, or many until one fails. A failing run
//! is shrunk, and reported with the command that reproduces it.

mod command;
mod mutants;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Context as _;
use clap::{ArgGroup, Parser, value_parser};
use plurix_sim::{Mask, Mutant, NumberSet, Options, Target};
use signal_hook::consts::SIGPIPE;

use command::seeds::run;

const EXAMPLES: &str = "\
Examples:
  plurix-sim --seed 7                      run one seed and print a summary
  plurix-sim --seed 7 --trace              print every event of that run
  plurix-sim --seeds 1000 --from 5000      run many seeds; stop at the first failure
  plurix-sim --for 3m                      run new seeds for three minutes
  plurix-sim --seeds 50 --twice            check that runs are deterministic
  plurix-sim team --seeds 300              simulate teams on weakly consistent memory
  plurix-sim servers --seeds 300           simulate replicated page servers
  plurix-sim threads --seeds 300           simulate the distributed threads of a process
  plurix-sim mutants                       check that the oracles detect every mutant

A failing run is shrunk before it is reported. The report ends with the command that reproduces it.
Exit codes: 0 all seeds passed, 1 a seed failed, 2 invalid arguments.";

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
    /// Print every event of one seed. A failing run is then not shrunk.
    #[arg(long, conflicts_with_all = ["seeds", "duration", "twice"])]
    trace: bool,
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
#[command(group(ArgGroup::new("many").args(["seeds", "duration"]).multiple(true)))]
struct SeedArgs {
    /// Run this seed.
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seeds", "duration"])]
    seed: u64,
    /// Number of seeds to run. Stops at the first failure.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Run new seeds for this duration, such as 90s, 3m or 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// First seed of the range [default: 1, or derived from the clock with --for].
    #[arg(long, value_name = "S", requires = "many")]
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
    /// Teams only: run a short program on N stations, one of which crashes.
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    team_size: Option<u16>,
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
                team_size: self.mask.team_size,
            },
            ..Options::default()
        }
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
        Some(Mode::Team(runs)) => Ok(run(runs, &runs.options(Target::Team))),
        Some(Mode::Servers(runs)) => Ok(run(runs, &runs.options(Target::Servers))),
        Some(Mode::Threads(runs)) => Ok(run(runs, &runs.options(Target::Threads))),
        None => {
            let mut options = arguments.runs.options(Target::Cluster);
            options.commits = arguments.commits.unwrap_or(0);
            Ok(run(&arguments.runs, &options))
        }
    }
}
