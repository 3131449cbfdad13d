//! Command-line interface of the simulator. Runs one seed, or many until one fails. A failing run
//! is shrunk, and reported with the command that reproduces it.

mod command;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Context as _;
use clap::Parser;
use plurix_sim::Options;
use signal_hook::consts::SIGPIPE;

use command::{mutants, seeds};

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
In a team, stations that are not listed in --stations-only still take part in barriers but do no
other work, and --until-event truncates the workers' scripts.
Exit codes: 0 all seeds passed, 1 a seed failed, 2 invalid arguments.";

/// Simulate a Plurix cluster deterministically, inject faults, and check its invariants.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    seeds: seeds::Arguments,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Enable each mutant in turn, and report which oracles detect it in how many seeds.
    Mutants(mutants::Arguments),
}

/// Restores the default action of SIGPIPE, so that `… --trace | head` exits instead of panicking.
fn restore_default_sigpipe() -> std::io::Result<()> {
    let always = Arc::new(AtomicBool::new(true));
    signal_hook::flag::register_conditional_default(SIGPIPE, always).map(drop)
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = CommandLine::parse();
    restore_default_sigpipe().context("cannot restore the default SIGPIPE action")?;
    plurix_sim::install_quiet_panic_hook();
    Ok(match &arguments.command {
        Some(Command::Mutants(arguments)) => mutants::run(arguments),
        None => seeds::run(&arguments.seeds, &arguments.options),
    })
}
