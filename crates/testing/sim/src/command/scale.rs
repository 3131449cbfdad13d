//! Measures the cost of a commit for several cluster sizes and prints a table.

use std::process::ExitCode;
use std::time::Duration;

use plurix_sim::{ScaleMetrics, measure_scale};

use rustix::time::{ClockId, clock_gettime};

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
    Duration::try_from(time).expect("CPU time is not negative")
}

/// Prints a Markdown table with one column per cluster size.
fn print(all: &[ScaleMetrics]) {
    let header = all.iter().map(|it| format!(" {} stations |", it.stations));
    println!("| per commit |{}", header.collect::<String>());
    println!("|---|{}", "---|".repeat(all.len()));
    let row = |name: &str, decimals: usize, figure: &dyn Fn(&ScaleMetrics) -> f64| {
        let cells = all.iter().map(|it| format!(" {:.decimals$} |", figure(it)));
        println!("| {name} |{}", cells.collect::<String>());
    };
    let per_commit = |name, count: fn(&ScaleMetrics) -> u64| {
        row(name, 2, &|it| it.per_commit(count(it)));
    };
    let micros = |name, ns: fn(&ScaleMetrics) -> u64| {
        row(name, 2, &|it| it.per_commit(ns(it)) / 1e3);
    };
    per_commit("messages to the leader", |it| it.to_leader.messages);
    per_commit("bytes to the leader", |it| it.to_leader.bytes);
    per_commit("messages to stations", |it| it.to_stations.messages);
    per_commit("bytes to stations", |it| it.to_stations.bytes);
    per_commit("deltas sent to holders", |it| it.deltas);
    per_commit("batches", |it| it.batches);
    micros("leader's state machine, µs", |it| it.leader_ns);
    micros("leader's codec, µs", |it| it.codec_ns);
    row("conflicts, %", 2, &|it| 100.0 * it.per_commit(it.conflicts));
    row("commits/s, virtual time", 0, &|it| {
        it.commits as f64 * 1e9 / it.virtual_ns as f64
    });
    row("limit of one core, commits/s", 0, &|it| {
        1e9 / it.per_commit(it.leader_ns + it.codec_ns)
    });
    row("limit of a 10 Gbit/s link, commits/s", 0, &|it| {
        LINK_BYTES_PER_SECOND / it.per_commit(it.to_stations.bytes.max(it.to_leader.bytes))
    });
}
