//! `plurix cluster status`: shows the status of a page server and its stations.

use plurix::{CheckpointTiming, ShardStatus, Status, StoreStatus};
use plurix_launcher::cluster::checkpoint_timings;
use serde::Serialize;

use crate::checkpoint::{age_ms, describe_checkpoint};
use crate::client::observer::InspectArgs;
use crate::units::{format_bytes, format_millis, format_pages};
use crate::{Exit, members, output, table};

pub(crate) const EXAMPLES: &str = "\
Examples:
  plurix cluster status --join 127.0.0.1:7700
  plurix cluster status --join node-1:7700 --keys keys --json | jq .stations
  plurix cluster status --via a --dir job
      Show the job of 'plurix run --hosts a,b,c --dir job'";

pub(crate) fn run(options: &InspectArgs) -> anyhow::Result<Exit> {
    let (address, credentials) = options.target.resolve()?;
    let status = plurix::status(&address, credentials)?;
    let output = Output {
        checkpoint_age_ms: status.checkpoint.as_ref().map(age_ms),
        status,
    };
    output::print_result(options.json, &output, |output| print_text(&output.status))
}

/// JSON output of `plurix cluster status`.
#[derive(Debug, Serialize)]
struct Output {
    #[serde(flatten)]
    status: Status,
    checkpoint_age_ms: Option<u64>,
}

/// Returns the state of a station, as tables show it.
pub(crate) fn station_state(is_connected: bool, is_observer: bool) -> &'static str {
    match (is_connected, is_observer) {
        (false, _) => "disconnected",
        (true, true) => "observer",
        (true, false) => "running",
    }
}

fn print_text(status: &Status) {
    let uptime = format_millis(status.uptime_ms);
    output::print_line(format_args!("cluster   {}", status.cluster));
    output::print_line(format_args!(
        "leader    term {}, generation {}, up {uptime}, durability {}",
        status.term, status.generation, status.durability
    ));
    output::print_line(format_args!(
        "commits   newest {}, durable through {}; in this term: {} committed, {} rejected for \
         conflicts, {} rejected for a full log",
        status.commit, status.durable, status.commits, status.conflicts, status.log_full
    ));
    let [heap, log] = [status.heap_bytes, status.log_bytes].map(format_bytes);
    let [written, cached] = [status.pages, status.cached_pages].map(format_pages);
    output::print_line(format_args!(
        "heap      {heap}, {written} written, {cached} in memory; {} pages served; log {log}",
        status.fetches
    ));
    let start = match &status.checkpoint {
        Some(latest) => format!("{}, plus the log after it", describe_checkpoint(latest)),
        None => "the log only (no checkpoint yet)".to_owned(),
    };
    output::print_line(format_args!("restart   from {start}"));
    if status.generation > 0 {
        output::print_line(format_args!(
            "rollback  to commit {}; at least {} commits were lost",
            status.rollback_point, status.lost_commits
        ));
    }
    if !status.servers.is_empty() {
        members::print_servers(status);
    }
    if let Some(shards) = describe_shards(&status.shards) {
        output::print_line(format_args!("shards    {shards}"));
        let header = "store|state|shards|size";
        table::print(header, status.shards.stores.iter().map(store_row));
    }
    let rows = status.stations.iter().map(|station| {
        vec![
            station.station.to_string(),
            format!("i{}", station.incarnation),
            station_state(station.connected, station.observer).to_owned(),
            station.commits.to_string(),
            station.conflicts.to_string(),
            station.pages.to_string(),
            format_bytes(station.backlog_bytes),
        ]
    });
    let header = "station|incarnation|state|commits|conflicts|pages|backlog";
    table::print(header, rows);
    checkpoint_timings(status).for_each(|it| output::print_line(describe_timing(it)));
    let stats = status.stations.iter().filter_map(|it| it.stats.as_ref());
    for team in stats.map(|stats| &stats.team) {
        let Some(warning) = &team.warning else {
            continue;
        };
        let age = match team.checkpoint_overdue_ms {
            0 => String::new(),
            ms => format!(" (no checkpoint for {})", format_millis(ms)),
        };
        output::print_line(format_args!("warning   {warning}{age}"));
    }
}

/// Describes the shards of the latest team checkpoints in one line. Returns `None` for a single
/// page server without shards.
pub(crate) fn describe_shards(shards: &ShardStatus) -> Option<String> {
    let stores = shards.stores.len();
    let Some(copies) = shards.min_copies else {
        return (stores > 1).then(|| format!("none; stores: {stores}"));
    };
    let (count, size, replicas) = (shards.count, format_pages(shards.pages), shards.replicas);
    let mut text = format!("{count} with {size}; stores: {stores}; copies: {copies} of {replicas}");
    let problems = [
        (shards.copying, "being re-replicated"),
        (shards.unavailable, "unavailable"),
    ];
    for (count, problem) in problems.into_iter().filter(|(count, _)| *count > 0) {
        text += &format!("; {count} {problem}");
    }
    Some(text)
}

fn store_row(store: &StoreStatus) -> Vec<String> {
    let address = match store.address.as_str() {
        "" => "leader",
        address => address,
    };
    let state = match (store.is_draining, store.is_unwritable) {
        (true, _) => "draining",
        (false, true) => "cannot write",
        (false, false) => "ok",
    };
    let (shards, size) = (store.shards.to_string(), format_bytes(store.bytes));
    vec![address.to_owned(), state.to_owned(), shards, size]
}

/// Describes an item of [`checkpoint_timings`] in one line.
pub(crate) fn describe_timing((station, timing): (u32, CheckpointTiming)) -> String {
    format!(
        "team of station {station}: checkpoint interval {}, cost {}; a failure now would lose {}",
        format_millis(timing.interval_ms),
        format_millis(timing.cost_ms),
        format_millis(timing.at_risk_ms),
    )
}
