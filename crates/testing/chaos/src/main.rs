//! The `plurix-chaos` executable: runs a chaos test, rechecks a saved run, or acts as a worker.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use clap::{Args, Parser, Subcommand};
use plurix_chaos::runner::{self, Settings};
use plurix_chaos::worker::Worker;
use plurix_chaos::{print_fault_schedule, probe_netem, recheck};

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
      recheck a saved run

Exit codes: 0 passed, 1 failed, 2 usage error, 130 interrupted.";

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
    #[arg(long)]
    seed: Option<u64>,
    /// Total duration of fault injection, in minutes.
    #[arg(long, default_value_t = 1.0, value_parser = parse_positive)]
    minutes: f64,
    /// Length of a round. After each round, faults stop, workers finish and the results are
    /// checked.
    #[arg(long, default_value_t = 20.0, value_name = "SECONDS", value_parser = parse_positive)]
    round: f64,
    /// Number of workers [default: 3 to 5, depending on the seed].
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=30))]
    workers: Option<u64>,
    /// Number of page servers. With --networks, each has its own network namespace.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    page_servers: u8,
    /// Target number of transactions per second and worker.
    #[arg(long, default_value_t = 300)]
    rate: u64,
    /// Run the page server and each TCP worker in its own network namespace.
    #[arg(long)]
    networks: bool,
    /// Print the fault schedule and exit.
    #[arg(long)]
    plan: bool,
    /// Directory for the run's files, which are kept on failure [default: target/chaos/seed-S].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The plurix executable under test [default: the one next to this executable].
    #[arg(long, value_name = "FILE")]
    plurix: Option<PathBuf>,
}

fn parse_positive(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(number) if number > 0.0 && number < 1e6 => Ok(number),
        Ok(_) => Err("must be greater than 0 and less than 1000000".to_owned()),
        Err(_) => Err(format!("'{text}' is not a number")),
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.role {
        None => run(&arguments.run),
        Some(Mode::Check { directory }) => check_saved_run(&directory),
        Some(Mode::Worker(worker)) => worker.run().map(|()| ExitCode::SUCCESS),
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(options: &Options) -> Result<ExitCode> {
    let settings = settings(options)?;
    if options.plan {
        print_fault_schedule(&settings);
        return Ok(ExitCode::SUCCESS);
    }
    if options.networks {
        match probe_netem(&settings) {
            Err(reason) => {
                plurix_skip::skip("namespaces", reason);
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Some(reason)) => {
                plurix_skip::skip("netem", format!("no slow or lossy links: {reason}"))
            }
            Ok(None) => {}
        }
    }
    prepare_directory(&settings.directory)?;
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in signal_hook::consts::TERM_SIGNALS {
        signal_hook::flag::register(*signal, Arc::clone(&interrupted))?;
    }
    let report = runner::run(&settings, &interrupted);
    print!("{report}");
    if report.interrupted {
        let directory = settings.directory.display();
        eprintln!("interrupted; the files are in {directory}");
        return Ok(ExitCode::from(130));
    }
    if report.failure.is_some() {
        eprintln!("{}", reproduction_hint(&settings));
        return Ok(ExitCode::FAILURE);
    }
    if options.dir.is_none() {
        std::fs::remove_dir_all(&settings.directory)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn settings(options: &Options) -> Result<Settings> {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let seed = options.seed.unwrap_or(clock.as_millis() as u64 % 1_000_000);
    let program = std::env::current_exe()?;
    let sibling = program.with_file_name("plurix");
    let plurix = options.plurix.clone().unwrap_or(sibling);
    ensure!(
        plurix.is_file(),
        "{} not found: use 'cargo xtask chaos', or pass --plurix",
        plurix.display()
    );
    let default_directory = format!("target/chaos/seed-{seed}").into();
    let directory = options.dir.clone().unwrap_or(default_directory);
    Ok(Settings {
        seed,
        duration: Duration::from_secs_f64(options.minutes * 60.0),
        round_duration: Duration::from_secs_f64(options.round.min(options.minutes * 60.0)),
        workers: options.workers.map(|workers| workers as usize),
        rate: options.rate,
        servers: options.page_servers.into(),
        networks: options.networks,
        plurix,
        directory: std::path::absolute(directory)?,
    })
}

/// Creates an empty run directory, removing the files of an earlier run.
fn prepare_directory(directory: &Path) -> Result<()> {
    if directory.join("histories").exists() {
        std::fs::remove_dir_all(directory)?;
    }
    std::fs::create_dir_all(directory)?;
    ensure!(
        std::fs::read_dir(directory)?.next().is_none(),
        "{} is not empty and does not contain an earlier chaos run",
        directory.display()
    );
    Ok(())
}

fn check_saved_run(directory: &Path) -> Result<ExitCode> {
    println!("passed: {:#?}", recheck(directory)?);
    Ok(ExitCode::SUCCESS)
}

fn reproduction_hint(settings: &Settings) -> String {
    let networks = if settings.networks { " --networks" } else { "" };
    let workers = settings.workers.map(|it| format!(" --workers {it}"));
    format!(
        "to reproduce: cargo xtask chaos --page-servers {} --seed {} --minutes {} --round {} \
         --rate {}{}{networks}\n\
         histories, write-ahead log and process output: {}",
        settings.servers,
        settings.seed,
        settings.duration.as_secs_f64() / 60.0,
        settings.round_duration.as_secs_f64(),
        settings.rate,
        workers.unwrap_or_default(),
        settings.directory.display(),
    )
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
