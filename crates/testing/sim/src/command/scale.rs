//! Measures the cost of a commit for several cluster sizes and prints a table.

use std::process::ExitCode;
use std::time::Duration;

use plurix_sim::{ScaleMetrics, measure_scale};

use rustix::time::{ClockId, clock_gettime};

/// A table row: its label and the function that computes its value.
type Row = (&'static str, fn(&ScaleMetrics) -> f64);

/// Bandwidth of a 10 Gbit/s link.
const LINK_BYTES_PER_SECOND: f64 = 1.25e9;

#[derive(Debug, clap::Args)]
pub(crate) struct ScaleOptions {
    /// Numbers of stations to measure, each in a separate run.
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "10,100,1000"
    )]
    stations: Vec<u16>,
    /// Number of commits to measure.
    #[arg(long, value_name = "N", default_value_t = 50_000)]
    commits: u64,
    /// Number of repetitions. The one with the median leader CPU time is reported.
    #[arg(long, value_name = "N", default_value_t = 3)]
    rounds: usize,
    /// Print one JSON object per number of stations.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &ScaleOptions) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        !options.stations.contains(&0) && options.rounds > 0 && options.commits > 0,
        "--stations, --rounds and --commits must be at least 1"
    );
    let mut all = Vec::new();
    for stations in &options.stations {
        let round = |_| measure_scale(usize::from(*stations), options.commits, &thread_cpu_time);
        let mut rounds: Vec<ScaleMetrics> = (0..options.rounds).map(round).collect();
        rounds.sort_by_key(|figures| figures.leader_ns + figures.codec_ns);
        let median = rounds.swap_remove(options.rounds / 2);
        if options.json {
            println!("{}", serde_json::to_string(&median)?);
        }
        all.push(median);
    }
    if !options.json {
        print(&all);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the CPU time of this thread, which excludes other load on the machine.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        time.tv_sec.unsigned_abs(),
        time.tv_nsec.unsigned_abs() as u32,
    )
}

fn print(all: &[ScaleMetrics]) {
    println!(
        "| per commit | {} |",
        cells(all, |f| format!("{} stations", f.stations))
    );
    println!("|---|{}", "---|".repeat(all.len()));
    let rows: [Row; 9] = [
        ("messages to the leader", |f| {
            f.per_commit(f.to_leader.messages)
        }),
        ("bytes to the leader", |f| f.per_commit(f.to_leader.bytes)),
        ("messages to stations", |f| {
            f.per_commit(f.to_stations.messages)
        }),
        ("bytes to stations", |f| f.per_commit(f.to_stations.bytes)),
        ("deltas sent to holders", |f| f.per_commit(f.deltas)),
        ("batches", |f| f.per_commit(f.batches)),
        ("leader's state machine, µs", |f| {
            f.per_commit(f.leader_ns) / 1e3
        }),
        ("leader's codec, µs", |f| f.per_commit(f.codec_ns) / 1e3),
        ("conflicts, %", |f| 100.0 * f.per_commit(f.conflicts)),
    ];
    for (name, figure) in rows {
        println!(
            "| {name} | {} |",
            cells(all, |f| format!("{:.2}", figure(f)))
        );
    }
    println!(
        "| commits/s, virtual time | {} |",
        cells(all, |f| format!(
            "{:.0}",
            f.commits as f64 * 1e9 / f.virtual_ns as f64
        ))
    );
    println!(
        "| limit of one core, commits/s | {} |",
        cells(all, |f| format!("{:.0}", cpu_limit(f)))
    );
    println!(
        "| limit of a 10 Gbit/s link, commits/s | {} |",
        cells(all, |f| format!("{:.0}", link_limit(f)))
    );
}

fn cells(all: &[ScaleMetrics], cell: impl Fn(&ScaleMetrics) -> String) -> String {
    all.iter().map(cell).collect::<Vec<_>>().join(" | ")
}

/// Returns the commits per second at which the leader would saturate one core.
fn cpu_limit(figures: &ScaleMetrics) -> f64 {
    1e9 / figures.per_commit(figures.leader_ns + figures.codec_ns)
}

/// Returns the commits per second at which the leader would saturate its network link.
fn link_limit(figures: &ScaleMetrics) -> f64 {
    LINK_BYTES_PER_SECOND
        / figures.per_commit(figures.to_stations.bytes.max(figures.to_leader.bytes))
}
