//! Benchmarks that compare Plurix with baselines measured in the same run.
//!
//! Absolute times depend on the machine, so each benchmark also measures a baseline: either the
//! limit that the hardware and kernel impose, or a competing system. Rounds of the benchmark
//! alternate with rounds of its baseline, and the main result is their ratio.
//!
//! ```text
//!   benchmark process (runs a station and the baseline client, takes the times)
//!    |-- helper: page server     |-- helper: echo server for raw round trips
//!    |-- helper: station         |-- redis-server, postgres (if installed)
//! ```
//!
//! Helper processes are this executable, started with a hidden subcommand.

mod benchmarks;
mod disk;
mod echo;
mod link_emulator;
mod machine;
mod measurement;
mod message_sizes;
mod page;
mod plurix_cli;
mod process;
mod redis;
mod roles;
mod server;
mod threads;
mod timing;
mod transport;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};

use benchmarks::{BENCHMARKS, select_benchmarks};
use measurement::{MARKDOWN_HEADER, Measurement, Target};
use timing::{Plan, Scale};

/// The exit code if all benchmarks have run, but a required figure is missed.
const EXIT_REQUIREMENT_MISSED: u8 = 3;

/// Benchmark Plurix against baselines measured on this machine.
///
/// Exits with 3 if a required figure is missed, except with `--scale quick`.
#[derive(Debug, Parser)]
#[command(name = "plurix-bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    measure: MeasureArgs,
}

#[derive(Debug, Args)]
struct MeasureArgs {
    /// Benchmarks to run, from the `list` subcommand [default: all but the long ones].
    names: Vec<String>,
    /// Round counts and problem sizes.
    #[arg(long, value_enum, default_value = "short")]
    scale: Scale,
    /// Heap size for checkpoint, recovery and scan benchmarks, in MiB [default: set by --scale].
    #[arg(long, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    heap_mib: Option<u64>,
    /// Number of paired rounds in checkpoint, recovery and whole-program benchmarks [default: set
    /// by --scale].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pairs: Option<u64>,
    /// Print one JSON object instead of a table.
    #[arg(long)]
    json: bool,
    /// Print only the rows of a Markdown table. The `page` subcommand uses this.
    #[arg(long, hide = true, conflicts_with = "json")]
    rows: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the benchmarks.
    List,
    /// Run benchmarks and write their results as a Markdown page. `cargo xtask bench` calls this.
    Page(page::Options),
    /// Run as a helper process of a benchmark.
    #[command(hide = true)]
    Helper {
        /// The role, as JSON.
        role: String,
    },
}

fn main() -> Result<ExitCode> {
    let cli = Cli::parse();
    match cli.command {
        Some(Command::List) => {
            for benchmark in BENCHMARKS {
                println!("{:<31} {}", benchmark.name, benchmark.description);
            }
        }
        Some(Command::Helper { role }) => serde_json::from_str::<roles::Role>(&role)?.run()?,
        Some(Command::Page(options)) => page::generate(&options)?,
        None => return measure(&cli.measure),
    }
    Ok(ExitCode::SUCCESS)
}

fn measure(args: &MeasureArgs) -> Result<ExitCode> {
    let (selected, plan) = (select_benchmarks(&args.names)?, args.plan());
    let mut machine = None;
    if !args.rows {
        let machine = machine.insert(machine::Machine::detect()?);
        if !args.json {
            println!("{machine}\n\n{MARKDOWN_HEADER}");
        }
        machine::prefault_memory(plan.prefault_bytes);
    }
    let mut measurements = Vec::new();
    for benchmark in selected {
        for measurement in (benchmark.run)(&plan)? {
            if !args.json {
                println!("{}", measurement.markdown_row());
            }
            measurements.push(measurement);
        }
    }
    let missed_requirements = names_that_miss(&measurements, |it| it.requirement);
    let missed_goals = names_that_miss(&measurements, |it| it.goal);
    if args.json {
        let report = serde_json::json!({
            "machine": machine,
            "scale": args.scale,
            "measurements": measurements,
            "missed_requirements": missed_requirements,
            "missed_goals": missed_goals,
        });
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else if !args.rows {
        println!("\nrequirements missed: {}", list(&missed_requirements));
        println!("goals missed: {}", list(&missed_goals));
    }
    if missed_requirements.is_empty() || args.scale == Scale::Quick {
        return Ok(ExitCode::SUCCESS);
    }
    Ok(EXIT_REQUIREMENT_MISSED.into())
}

impl MeasureArgs {
    fn plan(&self) -> Plan {
        let mut plan = Plan::new(self.scale);
        if let Some(mib) = self.heap_mib {
            plan.heap_pages = (mib << 20) / plurix_wire::PAGE_BYTES as u64;
        }
        if let Some(pairs) = self.pairs {
            plan.pairs = pairs as usize;
            plan.program_pairs = plan.pairs;
            plan.required_pairs = plan.pairs;
        }
        plan
    }
}

/// Returns the names of the `measurements` that miss the selected `target`.
fn names_that_miss(measurements: &[Measurement], target: fn(&Measurement) -> Target) -> Vec<&str> {
    let is_missed = |it: &&Measurement| it.meets(target(it)) == Some(false);
    let missed = measurements.iter().filter(is_missed);
    missed.map(|it| it.name.as_str()).collect()
}

fn list(names: &[&str]) -> String {
    match names {
        [] => "none".to_owned(),
        names => names.join(", "),
    }
}
