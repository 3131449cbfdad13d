//! `plurix-chaos`: a run, a second judgement of one that was kept, or, started by a run, a worker.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use plurix_chaos::checker::falsify::Falsification;
use plurix_chaos::runner::{self, Report, Settings};
use plurix_chaos::worker::Worker;
use plurix_chaos::{fault_schedule, probe_netem, recheck};

const EXAMPLES: &str = "\
Examples:
  cargo xtask chaos --seed 7 --minutes 2
      kills, freezes and cuts for two minutes what the seed chooses, and judges every 20 s
  cargo xtask chaos --seed 7 --minutes 2 --networks
      the same on networks of their own, with partitions and bad links; needs root, or the right
      to make users' namespaces, and says SKIPPED without
  cargo xtask chaos --seed 7 --plan
      only prints which faults would strike when
  cargo xtask chaos judge target/chaos/seed-7
      judges once more what a run has left
  cargo xtask chaos judge target/chaos/seed-7 --lie wrong-read
      the same with a falsified history, which must be found out

Exit codes: 0 nothing was wrong, 1 something was, 2 wrong usage, 130 interrupted.";

/// Real processes under real faults, judged by the oracles of the simulator.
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
    /// Judge once more what a run has left in its directory.
    Judge {
        /// The directory.
        directory: PathBuf,
        /// Falsify the evidence first; succeeds if the judge notices.
        #[arg(long, value_enum)]
        lie: Option<Falsification>,
    },
    /// Be a worker of a run.
    #[command(hide = true)]
    Worker(Worker),
}

#[derive(Debug, Args)]
struct Options {
    /// Decides the faults, the programs and the transports [default: drawn from the clock].
    #[arg(long)]
    seed: Option<u64>,
    /// How long faults strike.
    #[arg(long, default_value_t = 1.0, value_parser = parse_positive)]
    minutes: f64,
    /// After so many seconds faults end, everybody has to finish, and everything is judged.
    #[arg(long, default_value_t = 20.0, value_name = "SECONDS", value_parser = parse_positive)]
    round: f64,
    /// How many workers [default: 3 to 5, as the seed has it].
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=30))]
    workers: Option<u64>,
    /// How many page servers there are; with --networks each has a network of its own.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    page_servers: u8,
    /// The last of them is a witness, which has no heap and only votes.
    #[arg(long, requires = "page_servers")]
    witness: bool,
    /// Transactions of each worker in a second, about.
    #[arg(long, default_value_t = 300)]
    rate: u64,
    /// Give the page server and each worker that uses TCP a network of its own.
    #[arg(long)]
    networks: bool,
    /// Print which faults would strike when, and do nothing.
    #[arg(long)]
    plan: bool,
    /// Print the report in JSON.
    #[arg(long)]
    json: bool,
    /// Where the run's files go [default: target/chaos/seed-S]; kept if something is wrong.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The command under test [default: that beside this program].
    #[arg(long, value_name = "FILE")]
    plurix: Option<PathBuf>,
}

fn parse_positive(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| format!("'{text}' is no number"))?;
    if number > 0.0 && number < 1e6 {
        Ok(number)
    } else {
        Err("must be more than 0".to_owned())
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.role {
        None => run(&arguments.run),
        Some(Mode::Judge { directory, lie }) => check_saved_run(&directory, lie),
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
        fault_schedule(&settings)
            .iter()
            .for_each(|line| println!("{line}"));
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
    eprintln!();
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("{}", summary(&report));
    }
    if report.interrupted {
        eprintln!(
            "interrupted; the files are in {}",
            settings.directory.display()
        );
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
        "there is no {}: run this by 'cargo xtask chaos', or give --plurix",
        plurix.display()
    );
    let directory = match &options.dir {
        Some(directory) => directory.clone(),
        None => PathBuf::from(format!("target/chaos/seed-{seed}")),
    };
    Ok(Settings {
        seed,
        duration: Duration::from_secs_f64(options.minutes * 60.0),
        round_duration: Duration::from_secs_f64(options.round.min(options.minutes * 60.0)),
        workers: options.workers.map(|workers| workers as usize),
        rate: options.rate,
        servers: options.page_servers.into(),
        witness: options.witness,
        networks: options.networks,
        plurix,
        directory: std::path::absolute(directory)?,
    })
}

/// Makes the directory of a run; one that an earlier run has left is removed.
fn prepare_directory(directory: &Path) -> Result<()> {
    if directory.join("histories").exists() {
        std::fs::remove_dir_all(directory)?;
    }
    std::fs::create_dir_all(directory)?;
    ensure!(
        std::fs::read_dir(directory)?.next().is_none(),
        "{} is not empty, and no run has left it",
        directory.display()
    );
    Ok(())
}

fn check_saved_run(directory: &Path, lie: Option<Falsification>) -> Result<ExitCode> {
    let verdict = recheck(directory, lie).context("cannot judge")?;
    match (lie, verdict) {
        (None, Ok(tally)) => println!("nothing is wrong: {}", serde_json::to_string(&tally)?),
        (Some(lie), Err(violation)) if violation.oracle == lie.oracle() => {
            println!("found out: {violation}");
        }
        (_, Err(violation)) => bail!("{violation}"),
        (Some(lie), Ok(_)) => bail!("the judge believes {lie:?}"),
    }
    Ok(ExitCode::SUCCESS)
}

fn summary(report: &Report) -> String {
    let mut text = String::new();
    let mut line = |label: &str, value: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {label:28} {value}");
    };
    let (stats, faults) = (&report.checked, report.faults.values().sum::<u64>());
    let durability = if report.durable { "durable" } else { "memory" };
    line(
        "seed",
        format!(
            "{}, {durability}, page servers {}, workers {}",
            report.seed,
            report.servers,
            report.transports.join(" ")
        ),
    );
    line("checkpoints", report.checkpoints.clone());
    line(
        "faults",
        format!(
            "{faults} in {:.0} s, {} rounds",
            report.seconds, report.rounds
        ),
    );
    for (fault, count) in &report.faults {
        line(&format!("  {fault}"), count.to_string());
    }
    line("workers started", report.workers_started.to_string());
    line("leaderships of page servers", stats.terms.to_string());
    line(
        "finished after faults within",
        format!("{} ms", report.max_recovery_ms),
    );
    line("numbering: commits", stats.commits.to_string());
    line("serializability: answered", stats.acked.to_string());
    line(
        "  without answer, in the log",
        stats.unknown_committed.to_string(),
    );
    line("  without answer, lost", stats.unknown_aborted.to_string());
    line(
        "opacity: attempts",
        format!("{} ({} failed)", stats.attempts, stats.failed),
    );
    line("  words read", stats.words_read.to_string());
    line("session: newest asked for", stats.strict_reads.to_string());
    line("list-append: transactions", stats.lists.to_string());
    line("bank: audits", stats.audits.to_string());
    line("activities: exactly once", stats.tasks.to_string());
    line("convergence: pages", report.pages_compared.to_string());
    let verdict = match &report.failure {
        Some(failure) => format!("FAILED: {failure}"),
        None if report.interrupted => "interrupted".to_owned(),
        None => "nothing was wrong".to_owned(),
    };
    let _ = writeln!(text, "{verdict}");
    text
}

fn reproduction_hint(settings: &Settings) -> String {
    let networks = if settings.networks { " --networks" } else { "" };
    let witness = if settings.witness { " --witness" } else { "" };
    let workers = settings
        .workers
        .map(|workers| format!(" --workers {workers}"));
    format!(
        "the same faults again: cargo xtask chaos --page-servers {} --seed {} --minutes {} --round {} --rate {}{}{networks}{witness}\n\
         histories, log and what the processes said: {}",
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
