//! Chaos testing: injects faults into real processes and checks the result with the simulator's
//! oracles. This covers what the simulator leaves out: sockets, shared memory, signals, clocks,
//! threads, and the kernel state that a killed process leaves behind.
//!
//! ```text
//!   seed --> plan: faults, transports, workload mix
//!               |
//!               v
//!   runner --starts, kills, freezes--> plurix cluster page-server, workers (this executable)
//!       |  --closes, stalls, drops---> their connections
//!       |                                   |
//!       |   after each round, faults stop   | histories (JSON lines), WAL
//!       v   and all workers must finish     v
//!   checker: every attempt, reply and side effect must be consistent with the WAL
//! ```

mod checker;
mod cluster;
mod final_check;
mod history;
mod plan;
mod process;
mod proxy;
mod recorder;
mod runner;
mod tables;
mod topology;
mod wal_archive;
mod worker;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand, value_parser};

use checker::Checker;
use cluster::RunDir;
use plan::Scenario;
use topology::Topology;
use worker::Worker;

const EXAMPLES: &str = "\
Examples:
  cargo xtask chaos --seed 7 --minutes 2
      inject the faults of seed 7 for two minutes, and check the results every 20 s
  cargo xtask chaos --seed 7 --minutes 2 --networks
      use network namespaces, with partitions and lossy links; needs root or unprivileged
      user namespaces, and prints SKIPPED otherwise
  cargo xtask chaos --seed 7 --plan
      print the fault schedule and exit
  cargo xtask chaos check target/chaos/seed-7
      recheck a saved run";

/// Inject faults into a real cluster and check the result with the simulator's oracles.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask chaos", after_help = EXAMPLES, max_term_width = 100)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    role: Option<Mode>,
    #[command(flatten)]
    run: Options,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Recheck the histories and the write-ahead log of a saved run.
    Check {
        /// Directory of the saved run.
        directory: PathBuf,
    },
    /// Run as a worker process (internal).
    #[command(hide = true)]
    Worker(Worker),
}

#[derive(Debug, Args)]
struct Options {
    /// Seed for the faults, the workload and the transports [default: derived from the clock].
    #[arg(long, default_value_t = seed_from_clock(), hide_default_value = true)]
    seed: u64,
    /// Total duration of fault injection, in minutes.
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// Length of a round. After each round, faults stop, workers finish and the results are
    /// checked.
    #[arg(long, default_value_t = 20, value_name = "SECONDS")]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    round: u64,
    /// Number of page servers. With --networks, each has its own network namespace.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=7))]
    page_servers: u8,
    /// Run the page server and each TCP worker in its own network namespace.
    #[arg(long)]
    networks: bool,
    /// Print the fault schedule and exit.
    #[arg(long)]
    plan: bool,
    /// Directory for the run's files, which are kept on failure [default: target/chaos/seed-S].
    #[arg(long)]
    dir: Option<PathBuf>,
}

fn seed_from_clock() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 % 1_000_000
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    match arguments.role {
        None => run(&arguments.run),
        Some(Mode::Check { directory }) => recheck(&RunDir(directory)),
        Some(Mode::Worker(worker)) => worker.run(),
    }
}

fn run(options: &Options) -> Result<()> {
    let seed = options.seed;
    let scenario = Scenario::from_seed(seed, options.page_servers.into(), options.networks);
    println!("{scenario:?}");
    let total = Duration::try_from_secs_f64(options.minutes * 60.0).context("invalid --minutes")?;
    let length = Duration::from_secs(options.round).min(total);
    let rounds = (total.div_duration_f64(length).round() as u64).max(1);
    if options.plan {
        for round in 0..rounds {
            for fault in scenario.schedule(round, length) {
                println!("round {}: {fault:?}", round + 1);
            }
        }
        return Ok(());
    }
    let topology = match options.networks.then(|| Topology::namespaces(&scenario)) {
        None => Topology::proxied(&scenario)?,
        Some(Ok(topology)) => topology,
        Some(Err(reason)) => {
            plurix_skip::skip("namespaces", reason);
            return Ok(());
        }
    };
    let default_directory = format!("target/chaos/seed-{seed}").into();
    let directory = std::path::absolute(options.dir.as_ref().unwrap_or(&default_directory))?;
    prepare_directory(&directory)?;
    let result = runner::run(
        scenario,
        topology,
        RunDir(directory.clone()),
        rounds,
        length,
    );
    result.with_context(|| format!("seed {seed} failed; its files are in {directory:?}"))?;
    if options.dir.is_none() {
        fs::remove_dir_all(&directory)?;
    }
    println!("passed");
    Ok(())
}

/// Creates an empty run directory, removing the files of an earlier run.
fn prepare_directory(directory: &Path) -> Result<()> {
    if directory.join("histories").exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir_all(directory)?;
    let is_empty = fs::read_dir(directory)?.next().is_none();
    ensure!(is_empty, "{directory:?} has files other than a chaos run");
    Ok(())
}

/// Checks the files that a run has left.
fn recheck(files: &RunDir) -> Result<()> {
    let initial = fs::read(files.initial_state()).context("the directory has no chaos run")?;
    let mut checker = Checker::new(serde_json::from_slice(&initial)?);
    let evidence = checker.collect_evidence(&files.histories(), &files.heap_copy())?;
    checker.check(&evidence)?;
    println!("passed: {:#?}", checker.counts);
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Arguments::command().debug_assert();
    }
}
