//! Measures Plurix against the floors that this machine sets, in the same run.
//!
//! A time says little without the machine it was taken on, so each benchmark also measures what no
//! implementation could beat here, or the system that it is compared with, in rounds that alternate
//! with its own. What counts is the ratio.
//!
//! ```text
//!   lab (the benchmark: a station, a raw client, a clock)
//!    |-- lab play         page server        |-- lab play         the raw round trip
//!    |-- lab play         a station          |-- redis-server, postgres, where they are installed
//! ```
//!
//! Processes that must be others are this program again, under a hidden subcommand.

mod benchmarks;
mod disk;
mod echo;
mod etcd;
mod link_emulator;
mod machine;
mod measurement;
mod message_sizes;
mod plurix_cli;
mod process;
mod redis;
mod roles;
mod server_events;
mod timing;

use anyhow::{Result, bail};
use clap::{Args, Parser, Subcommand};

use benchmarks::{BENCHMARKS, Benchmark};
use measurement::{MARKDOWN_HEADER, Measurement};
use timing::{Plan, Scale};

/// Measures Plurix against the floors of this machine.
#[derive(Debug, Parser)]
#[command(name = "lab", version)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    measure: MeasureArgs,
}

#[derive(Debug, Args)]
struct MeasureArgs {
    /// Benchmarks to run: names from `lab list`, or `all`.
    names: Vec<String>,
    /// Few and short rounds: to see that it works, not how fast.
    #[arg(long)]
    quick: bool,
    /// The heap whose checkpoints are measured, in MiB [default: 1024; 128 under `all`].
    #[arg(long, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    heap_mib: Option<u64>,
    /// Pairs of rounds with checkpoints and without, or of whole programs by stations and by threads
    /// [default: 21; 6, or 3 of whole programs, under `all`].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pairs: Option<u64>,
    /// Print one JSON object instead of a table.
    #[arg(long)]
    json: bool,
    /// Print a table in Markdown, as `docs/measurements` has them.
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
}

#[allow(
    clippy::large_enum_variant,
    reason = "there is one, from the command line"
)]
#[derive(Debug, Subcommand)]
enum Command {
    /// List the benchmarks.
    List,
    /// Plays a part in a benchmark.
    #[command(hide = true)]
    Play {
        role: roles::Role,
        #[arg(long)]
        processor: Option<usize>,
    },
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    match cli.command {
        Some(Command::List) => {
            for benchmark in BENCHMARKS {
                println!("{:<20} {}", benchmark.name, benchmark.description);
            }
            Ok(())
        }
        Some(Command::Play { role, processor }) => {
            processor.map_or(Ok(()), machine::pin)?;
            role.run()
        }
        None => measure(&cli.measure),
    }
}

fn measure(args: &MeasureArgs) -> Result<()> {
    let selected = select_benchmarks(&args.names)?;
    let machine = machine::Machine::detect()?;
    if !args.json {
        println!("{machine}\n");
    }
    if args.markdown {
        println!("{MARKDOWN_HEADER}");
    }
    machine::prefault_memory(args.plan(false).prefault_bytes);
    let mut measurements = Vec::new();
    for (benchmark, is_named) in selected {
        for measurement in (benchmark.run)(&args.plan(is_named))? {
            if args.markdown {
                println!("{}", measurement.markdown_row());
            } else if !args.json {
                println!("{measurement}\n");
            }
            measurements.push(measurement);
        }
    }
    if args.json {
        let report = serde_json::json!({
            "machine": machine,
            "quick": args.quick,
            "figures": measurements,
        });
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else if !args.markdown {
        print_summary(&measurements);
    }
    Ok(())
}

impl MeasureArgs {
    /// How much to do of a benchmark that was named, or that is one of all.
    fn plan(&self, is_named: bool) -> Plan {
        let mut plan = Plan::new(match (self.quick, is_named) {
            (true, _) => Scale::Quick,
            (false, false) => Scale::Short,
            (false, true) => Scale::Full,
        });
        if let Some(mib) = self.heap_mib {
            plan.heap_pages = (mib << 20) / plurix_wire::PAGE_BYTES as u64;
        }
        if let Some(pairs) = self.pairs {
            (plan.pairs, plan.program_pairs) = (pairs as usize, pairs as usize);
        }
        plan
    }
}

/// The benchmarks, and whether each was named.
fn select_benchmarks(names: &[String]) -> Result<Vec<(&'static Benchmark, bool)>> {
    if names.is_empty() {
        bail!("name the benchmarks to run, or 'all'; 'lab list' shows them");
    }
    let mut selected = Vec::new();
    for name in names {
        if name == "all" {
            selected.extend(BENCHMARKS.iter().map(|benchmark| (benchmark, false)));
            continue;
        }
        match BENCHMARKS.iter().find(|benchmark| benchmark.name == name) {
            Some(benchmark) => selected.push((benchmark, true)),
            None => bail!("there is no benchmark '{name}'; 'lab list' shows them"),
        }
    }
    Ok(selected)
}

fn print_summary(measurements: &[Measurement]) {
    let missed: Vec<&str> = measurements
        .iter()
        .filter(|measurement| measurement.meets_target() == Some(false))
        .map(|measurement| measurement.name.as_str())
        .collect();
    if missed.is_empty() {
        println!("every target measured here is met");
    } else {
        println!("not met: {}", missed.join(", "));
    }
}
