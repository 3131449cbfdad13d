//! `plurix trace`: records the shared-memory accesses of a program, and replays them on a real or
//! simulated cluster.

mod estimate;
mod executable;
mod record;
mod simulate;

use clap::ArgMatches;
use plurix_apps::{AppCommand, replay};

use crate::{Exit, run};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Record a program's shared-memory accesses in a trace file.
    Record(record::Options),
    /// Start a cluster and replay a trace on it.
    Replay {
        #[command(flatten)]
        replay: replay::Options,
        #[command(flatten)]
        cluster: Box<run::Options>,
    },
    /// Replay a trace on a simulated cluster and report the speedup.
    Simulate(simulate::Options),
    /// Estimate from a trace how much work each checkpoint strategy loses in a failure.
    Estimate(estimate::Options),
}

pub(crate) fn run(command: Command, matches: &ArgMatches) -> anyhow::Result<Exit> {
    match command {
        Command::Record(options) => record::run(options),
        Command::Replay { replay, cluster } => {
            run::run(AppCommand::Replay(replay), *cluster, matches)
        }
        Command::Simulate(options) => simulate::run(&options),
        Command::Estimate(options) => estimate::run(&options),
    }
}
