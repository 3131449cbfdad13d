//! `plurix cluster status`: shows the status of a page server and its stations.

use plurix::{ShardStatus, StationStatus, Status, StoreStatus};
use plurix_launcher::cluster::checkpoint_timings;

use super::members;
use crate::checkpoint_format::{age_ms, describe_checkpoint};
use crate::client::observer::InspectArgs;
use crate::units::{format_bytes, format_millis, format_pages};
use crate::{Exit, output, table};

pub(crate) const EXAMPLES: &str = "\
Examples:
  plurix cluster status --join 127.0.0.1:7700
  plurix cluster status --join node-1:7700 --keys keys --json | jq .stations
  plurix cluster status --via a --dir job
      Show the job of 'plurix run --hosts a,b,c --dir job'";

pub(crate) fn run(options: &InspectArgs) -> anyhow::Result<Exit> {
    let (address, credentials) = options.target.resolve()?;
    let status = plurix::status(&address, credentials)?;
    let mut json = serde_json::json!(status);
    json["checkpoint_age_ms"] = status.checkpoint.as_ref().map(age_ms).into();
    output::print_result(options.json, &json, |_| print_text(&status))
}

/// Returns the state of a station, as tables show it.
pub(crate) fn station_state(station: &StationStatus) -> String {
    let state = if !station.connected {
        "disconnected"
    } else if station.observer {
        "observer"
    } else {
        "running"
    };
    state.to_owned()
}

/// Describes everything in `status` but the individual stations.
pub(crate) fn describe_cluster(status: &Status) -> Vec<String> {
    let mut lines = describe_leader(status);
    if status.generation > 0 {
        lines.push(format!(
            "rollback  to commit {}; at least {} commits were lost",
            status.rollback_point, status.lost_commits
        ));
    }
    if !status.servers.is_empty() {
        lines.extend(members::server_table(status));
    }
    if let Some(shards) = describe_shards(&status.shards) {
        lines.push(format!("shards    {shards}"));
        let rows = status.shards.stores.iter().map(store_row);
        lines.extend(table::format("store|state|shards|size", rows));
    }
    lines.extend(describe_teams(status));
    lines
}

/// Describes the leader, its commits, its heap, and from where it would restart.
fn describe_leader(status: &Status) -> Vec<String> {
    let uptime = format_millis(status.uptime_ms);
    let [heap, log] = [status.heap_bytes, status.log_bytes].map(format_bytes);
    let [written, cached] = [status.pages, status.cached_pages].map(format_pages);
    let start = match &status.checkpoint {
        Some(latest) => format!("{}, plus the log after it", describe_checkpoint(latest)),
        None => "the log only (no checkpoint yet)".to_owned(),
    };
    let term = status.term;
    let generation = status.generation;
    let durability = &status.durability;
    let newest = status.commit;
    let durable = status.durable;
    let fetches = status.fetches;
    let summary = format!(
        "cluster   {}\n\
         leader    term {term}, generation {generation}, up {uptime}, durability {durability}\n\
         commits   newest {newest}, durable through {durable}; in this term: {} committed, {} \
         rejected for conflicts, {} rejected for a full log\n\
         heap      {heap}, {written} written, {cached} in memory; {fetches} pages served; log {log}\n\
         restart   from {start}",
        status.cluster, status.commits, status.conflicts, status.log_full
    );
    summary.lines().map(str::to_owned).collect()
}

/// Describes the checkpoints of the running teams, and their warnings.
fn describe_teams(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for (station, timing) in checkpoint_timings(status) {
        let [interval, cost, at_risk] =
            [timing.interval_ms, timing.cost_ms, timing.at_risk_ms].map(format_millis);
        lines.push(format!(
            "team of station {station}: checkpoint interval {interval}, cost {cost}; a failure now \
             would lose {at_risk}"
        ));
    }
    for stats in status.stations.iter().filter_map(|it| it.stats.as_ref()) {
        let age = match stats.team.checkpoint_overdue_ms {
            0 => String::new(),
            ms => format!(" (no checkpoint for {})", format_millis(ms)),
        };
        if let Some(warning) = &stats.team.warning {
            lines.push(format!("warning   {warning}{age}"));
        }
    }
    lines
}

/// Prints the state of the cluster, and a table of its stations.
fn print_text(status: &Status) {
    output::print_line(describe_cluster(status).join("\n"));
    let rows = status.stations.iter().map(|station| {
        vec![
            station.station.to_string(),
            format!("i{}", station.incarnation),
            station_state(station),
            station.commits.to_string(),
            station.conflicts.to_string(),
            station.pages.to_string(),
            format_bytes(station.backlog_bytes),
        ]
    });
    let header = "station|incarnation|state|commits|conflicts|pages|backlog";
    table::print(header, rows);
}

/// Describes the shards of the latest team checkpoints in one line. Returns `None` for a single
/// page server without shards.
fn describe_shards(shards: &ShardStatus) -> Option<String> {
    let stores = shards.stores.len();
    let Some(copies) = shards.min_copies else {
        return (stores > 1).then(|| format!("none; stores: {stores}"));
    };
    let count = shards.count;
    let size = format_pages(shards.pages);
    let replicas = shards.replicas;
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

/// Returns the address, the state, the number of shards and their size for a shard store.
fn store_row(store: &StoreStatus) -> Vec<String> {
    let address = match store.address.as_str() {
        "" => "leader",
        address => address,
    };
    let state = if store.is_draining {
        "draining"
    } else if store.is_unwritable {
        "cannot write"
    } else {
        "ok"
    };
    let shards = store.shards.to_string();
    let size = format_bytes(store.bytes);
    vec![address.to_owned(), state.to_owned(), shards, size]
}
