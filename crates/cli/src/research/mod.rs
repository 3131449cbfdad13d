//! The optional commands for demonstrations and experiments. Only this folder may use the research
//! crates.

mod compare;
mod demo;
mod runner;
mod trace;

use clap::ArgMatches;
pub(crate) use plurix_apps::register_all as register_tasks;
#[cfg(all(test, feature = "research"))]
pub(crate) use plurix_apps::team::TeamArguments;

use crate::Exit;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a built-in application or your own program, with options for experiments.
    Demo(demo::Options),
    /// Benchmark consistency models and checkpoint strategies, and write a report.
    Compare(compare::Options),
    /// Record memory accesses, and replay them on a real or simulated cluster.
    #[command(subcommand)]
    Trace(trace::Command),
}

pub(crate) fn run(command: Command, matches: &ArgMatches) -> anyhow::Result<Exit> {
    match command {
        Command::Demo(options) => demo::run(options, matches),
        Command::Compare(options) => compare::run(&options),
        Command::Trace(command) => trace::run(command, matches),
    }
}
