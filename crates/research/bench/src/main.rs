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

// The sort reads its input file directly into a region.
plurix::interpose_libc_io!();

/// Benchmark Plurix against baselines measured on this machine.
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
    /// Benchmarks to run: names from the `list` subcommand, or `all`.
    names: Vec<String>,
    /// Run a few short rounds as a smoke test. The results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Heap size for checkpoint, recovery and scan benchmarks, in MiB [default: 1024, or 128 with
    /// `all`].
    #[arg(long, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    heap_mib: Option<u64>,
    /// Number of paired rounds in checkpoint, recovery and whole-program benchmarks [default: 21;
    /// with `all`: 6, or 3 for whole programs].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pairs: Option<u64>,
    /// Print one JSON object instead of a table.
    #[arg(long)]
    json: bool,
    /// Print a Markdown table in the format of `docs/measurements`.
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
}

#[allow(
    clippy::large_enum_variant,
    reason = "only one value exists, parsed from the command line"
)]
#[derive(Debug, Subcommand)]
enum Command {
    /// List the benchmarks.
    List,
    /// Run as a helper process of a benchmark.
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
    /// Returns the plan for one benchmark. A benchmark that is selected by name runs at full scale,
    /// and one that is selected by `all` runs at reduced scale.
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

/// Resolves `names` to benchmarks, each with a flag that is set if it was selected by name.
fn select_benchmarks(names: &[String]) -> Result<Vec<(&'static Benchmark, bool)>> {
    if names.is_empty() {
        bail!("no benchmark selected: pass names from the 'list' subcommand, or 'all'");
    }
    let mut selected = Vec::new();
    for name in names {
        if name == "all" {
            selected.extend(BENCHMARKS.iter().map(|benchmark| (benchmark, false)));
            continue;
        }
        match BENCHMARKS.iter().find(|benchmark| benchmark.name == name) {
            Some(benchmark) => selected.push((benchmark, true)),
            None => bail!("unknown benchmark '{name}': the 'list' subcommand prints all names"),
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
        println!("all measured targets were met");
    } else {
        println!("targets missed: {}", missed.join(", "));
    }
}
