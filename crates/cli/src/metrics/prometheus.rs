//! Encodes a page server's status in the Prometheus text exposition format 0.0.4.

use std::fmt;
use std::sync::Arc;

use plurix::{
    CheckpointStatus, LatencyHistogram, RaftRole, ServerStatus, ShardStatus, StationStats,
    StationStatus, Status, StoreStatus,
};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::backup::BackupStatus;

/// Upper bounds of the exported histogram buckets, in microseconds.
const BUCKETS_US: [u64; 19] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000,
    200_000, 500_000, 1_000_000,
];

/// The definition of a metric whose value is read from a `T`.
struct Metric<T> {
    name: &'static str,
    kind: MetricType,
    help: &'static str,
    sample: fn(&T, MetricEncoder<'_>) -> fmt::Result,
}

type Metrics<T> = &'static [Metric<T>];
type Labels = Vec<(&'static str, String)>;

/// Builds [`Metrics`] from one line per metric: name, type, value and help text. The value is an
/// expression of the source, and may be followed by a divisor.
macro_rules! metrics {
    (|$it:ident| $($name:ident $kind:ident($value:expr) $(/ $parts:literal)? $help:literal)+) => {
        &[$(Metric {
            name: stringify!($name),
            kind: MetricType::$kind,
            help: $help,
            sample: |$it, mut out| metrics!($kind, out, $value $(as f64 / $parts)?),
        }),+]
    };
    (Gauge, $out:ident, $value:expr) => { $out.encode_gauge(&$value) };
    (Counter, $out:ident, $value:expr) => { $out.encode_counter::<NoLabelSet, _, u64>(&$value, None) };
    (Histogram, $out:ident, $value:expr) => { encode_latencies(&$value, &mut $out) };
}

const SERVER: Metrics<Status> = metrics! { |it|
    plurix_uptime_seconds Gauge(it.uptime_ms) / 1e3 "Time since this term began."
    plurix_term Gauge(it.term) "Current leader term."
    plurix_generation Gauge(it.generation) "Number of rollbacks of the heap."
    plurix_commit_number Gauge(it.commit) "Newest commit number."
    plurix_durable_commit_number Gauge(it.durable) "Newest commit number that is synced to disk."
    plurix_commits_total Counter(it.commits) "Commits ordered in this term."
    plurix_conflicts_total Counter(it.conflicts) "Transactions rejected for a conflict in this term."
    plurix_log_full_total Counter(it.log_full) "Transactions rejected for a full log in this term."
    plurix_pages_served_total Counter(it.fetches) "Pages served in this term."
    plurix_heap_bytes Gauge(it.heap_bytes) "Size of the heap."
    plurix_heap_written_bytes Gauge(it.pages * 4096) "Size of all pages ever written."
    plurix_cache_bytes Gauge(it.cached_pages * 4096) "Size of the pages in the server's memory."
    plurix_log_bytes Gauge(it.log_bytes) "Size of the write-ahead log on disk."
    plurix_lost_commits Gauge(it.lost_commits) "Commits known to be lost in the last rollback."
};

const CHECKPOINT: Metrics<CheckpointStatus> = metrics! { |it|
    plurix_checkpoint_id Gauge(it.id) "Id of the newest checkpoint."
    plurix_checkpoint_commit_number Gauge(it.commit) "Last commit in the newest checkpoint."
    plurix_checkpoint_timestamp_seconds Gauge(it.taken_at_ms) / 1e3 "Completion time of the newest checkpoint."
    plurix_checkpoint_duration_seconds Gauge(it.duration_us) / 1e6 "Duration of the newest checkpoint."
    plurix_checkpoint_bytes Gauge(it.bytes) "Size of the newest checkpoint's file."
};

/// Metrics of the latest checkpoint that has been backed up.
const NEWEST_BACKUP: Metrics<CheckpointStatus> = metrics! { |it|
    plurix_backup_checkpoint_commit_number Gauge(it.commit) "Last commit in the newest backup."
    plurix_backup_checkpoint_timestamp_seconds Gauge(it.taken_at_ms) / 1e3 "Completion time of the newest backed-up checkpoint."
};

const BACKUPS: Metrics<BackupStatus> = metrics! { |it|
    plurix_backups_failing Gauge(u32::from(it.is_failing)) "Whether backups are failing."
    plurix_backup_objects_repaired_total Counter(it.repaired) "Backup objects that disappeared and were uploaded again."
    plurix_backups_incomplete Gauge(it.incomplete) "Retained backups that lack objects and cannot be repaired."
};

const SHARDS: Metrics<ShardStatus> = metrics! { |it|
    plurix_shards Gauge(it.count) "Shards of the latest team checkpoints."
    plurix_shard_replicas Gauge(u32::from(it.replicas)) "Configured number of copies of each shard."
    plurix_shards_copying Gauge(it.copying) "Shards that are being re-replicated."
    plurix_shards_unavailable Gauge(it.unavailable) "Shards without a reachable copy."
};

const STORE: Metrics<StoreStatus> = metrics! { |it|
    plurix_store_shards Gauge(it.shards) "Shard files in the store."
    plurix_store_bytes Gauge(it.bytes) "Size of the shard files in the store."
    plurix_store_unwritable Gauge(u32::from(it.is_unwritable)) "Whether the store has a full or failing disk."
    plurix_store_draining Gauge(u32::from(it.is_draining)) "Whether the store is being drained."
};

const STATION: Metrics<StationStatus> = metrics! { |it|
    plurix_station_connected Gauge(u32::from(it.connected)) "Whether the station is connected."
    plurix_station_commits_total Counter(it.commits) "Commits of the station in this term."
    plurix_station_conflicts_total Counter(it.conflicts) "Transactions of the station rejected for a conflict."
    plurix_station_pages_served_total Counter(it.fetches) "Pages served to the station."
    plurix_station_received_bytes_total Counter(it.bytes_in) "Bytes received from the station on its current connection."
    plurix_station_sent_bytes_total Counter(it.bytes_out) "Bytes sent to the station on its current connection."
    plurix_station_backlog_bytes Gauge(it.backlog_bytes) "Bytes queued for the station."
    plurix_station_held_pages Gauge(it.pages) "Pages cached by the station."
};

/// Metrics that each station measures locally and reports to the page server.
const STATION_STATS: Metrics<StationStats> = metrics! { |it|
    plurix_station_attempts_total Counter(it.attempts) "Transaction attempts, including retries."
    plurix_station_restarts_total Counter(it.restarts) "Transaction attempts that were retried."
    plurix_station_reads_total Counter(it.reads) "Read-only transactions."
    plurix_station_misses_total Counter(it.misses) "Page cache misses."
    plurix_station_reconnects_total Counter(it.reconnects) "Reconnections to the page server."
    plurix_station_waited_seconds_total Counter(it.waited_us) / 1e6 "Time spent waiting."
    plurix_station_cache_bytes Gauge(it.cache_bytes) "Size of the station's page cache."
    plurix_station_commit_seconds Histogram(it.commit_latency) "Time from a commit's request to its reply."
    plurix_station_miss_seconds Histogram(it.miss_latency) "Time to fetch a page after a cache miss."
    plurix_team_checkpoint_overdue_seconds Gauge(it.team.checkpoint_overdue_ms) / 1e3 "Time since the team's last checkpoint if the next one is overdue, otherwise 0."
    plurix_job_checkpoints_total Counter(it.team.checkpoints.unwrap_or_default().count) "Checkpoints of the job that the station runs."
    plurix_job_at_risk_seconds Gauge(it.team.checkpoints.unwrap_or_default().at_risk_ms) / 1e3 "Run time that a failure of that job would lose now."
    plurix_job_blocked Gauge(u32::from(it.team.program.as_ref().is_some_and(|it| it.obstacle.is_some()))) "Whether the state of that job prevents checkpoints."
    plurix_team_warning Gauge(u32::from(it.team.warning.is_some())) "Whether the station reports a problem of its team; plurix cluster status shows which."
};

const REPLICA: Metrics<ServerStatus> = metrics! { |it|
    plurix_server_is_leader Gauge(u32::from(it.role == RaftRole::Leader)) "Whether the page server is the leader."
    plurix_server_reachable Gauge(u32::from(it.role != RaftRole::Unreachable)) "Whether the page server is reachable."
};

const LAG: Metrics<u64> = metrics! { |it|
    plurix_server_behind_records Gauge(*it) "Replication lag in log records."
};

const COPIES: Metrics<u64> = metrics! { |it|
    plurix_shard_copies_min Gauge(*it) "Fewest reachable copies of any shard."
};

/// Encodes the metrics of a page server and its stations.
pub(super) fn encode(status: Arc<Status>, backups: BackupStatus) -> String {
    let mut registry = Registry::default();
    let mut text = String::new();
    registry.register_collector(Box::new(Snapshot(status, backups)));
    prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
    text
}

#[derive(Debug)]
struct Snapshot(Arc<Status>, BackupStatus);

impl Collector for Snapshot {
    /// Encodes the metrics of the page server, its replicas, its shard stores and its stations.
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let Self(status, backups) = self;
        let out = &mut out;
        let cluster = &status.cluster;
        let durability = &status.durability;
        let help = "Cluster id and durability level.";
        out.encode_descriptor("plurix", help, None, MetricType::Info)?
            .encode_info(&[("cluster", cluster), ("durability", durability)])?;
        unlabeled(out, SERVER, Some(&**status))?;
        unlabeled(out, CHECKPOINT, status.checkpoint.as_ref())?;
        unlabeled(out, BACKUPS, Some(backups))?;
        unlabeled(out, NEWEST_BACKUP, backups.newest.as_ref())?;

        let servers = status.servers.iter();
        let servers = servers.map(|it| (vec![("server", it.address.clone())], it));
        labeled(out, REPLICA, servers.clone())?;
        let lags = servers.filter_map(|(labels, it)| Some((labels, it.lag.as_ref()?)));
        labeled(out, LAG, lags)?;

        // The stores report only to the leader.
        let shards = Some(&status.shards).filter(|it| !it.stores.is_empty());
        unlabeled(out, SHARDS, shards)?;
        unlabeled(out, COPIES, shards.and_then(|it| it.min_copies.as_ref()))?;
        let stores = status.shards.stores.iter();
        let stores = stores.map(|it| (vec![("store", it.address.clone())], it));
        labeled(out, STORE, stores)?;

        let stations = status.stations.iter().map(|it| {
            let number = it.station.to_string();
            let incarnation = it.incarnation.to_string();
            (vec![("station", number), ("incarnation", incarnation)], it)
        });
        labeled(out, STATION, stations.clone())?;
        let stats = stations.filter_map(|(labels, it)| Some((labels, it.stats.as_deref()?)));
        labeled(out, STATION_STATS, stats)
    }
}

/// Encodes each metric with a single sample, or nothing if there is no source.
fn unlabeled<T>(
    out: &mut DescriptorEncoder<'_>,
    metrics: Metrics<T>,
    of: Option<&T>,
) -> fmt::Result {
    labeled(out, metrics, of.map(|it| (Labels::new(), it)))
}

/// Encodes each metric with one sample per source, or nothing if there is no source.
fn labeled<'s, T>(
    out: &mut DescriptorEncoder<'_>,
    metrics: Metrics<T>,
    sources: impl IntoIterator<Item = (Labels, &'s T)>,
) -> fmt::Result {
    let sources = Vec::from_iter(sources);
    if sources.is_empty() {
        return Ok(());
    }
    for metric in metrics {
        // The encoder adds the suffix of a counter.
        let name = metric.name.trim_end_matches("_total");
        let mut family = out.encode_descriptor(name, metric.help, None, metric.kind)?;
        for (labels, source) in &sources {
            (metric.sample)(source, family.encode_family(labels)?)?;
        }
    }
    Ok(())
}

/// Encodes `latencies` as a histogram in seconds, with the bounds [`BUCKETS_US`].
fn encode_latencies(latencies: &LatencyHistogram, out: &mut MetricEncoder<'_>) -> fmt::Result {
    let mut below = 0;
    let buckets = BUCKETS_US.map(|end| {
        let count = latencies.count_within(end * 1000) - below;
        below += count;
        (end as f64 / 1e6, count)
    });
    let seconds = latencies.sum_ns() as f64 / 1e9;
    out.encode_histogram::<NoLabelSet>(seconds, latencies.count(), &buckets, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_follow_their_family_and_buckets_are_cumulative() {
        let mut stats = StationStats::default();
        for us in [1, 3, 30, 3_000_000] {
            stats.commit_latency.record(us * 1000);
        }
        let station = StationStatus {
            station: 4,
            stats: Some(Box::new(stats)),
            ..StationStatus::default()
        };
        let server = |role, lag| ServerStatus {
            role,
            lag,
            ..ServerStatus::default()
        };
        let status = Status {
            checkpoint: Some(Default::default()),
            servers: vec![
                server(RaftRole::Leader, Some(0)),
                server(RaftRole::Voter, Some(7)),
            ],
            stations: vec![station],
            ..Status::default()
        };
        let backups = BackupStatus {
            newest: Some(Default::default()),
            ..BackupStatus::default()
        };
        let text = encode(status.into(), backups);
        let mut family = String::new();
        let mut buckets = Vec::new();
        for line in text.lines() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                family = help.split(' ').next().unwrap().to_owned();
                continue;
            }
            if let Some(kind) = line.strip_prefix("# TYPE ") {
                let (name, kind) = kind.split_once(' ').unwrap();
                assert_eq!(name, family);
                assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
                continue;
            }
            assert!(line.starts_with(&family), "{line} in {family}");
            let (name, value) = line.rsplit_once(' ').unwrap();
            let value: f64 = value.parse().unwrap();
            if name.starts_with("plurix_station_commit_seconds_bucket") {
                buckets.push(value);
            }
        }
        assert!(buckets.is_sorted(), "{buckets:?}");
        assert_eq!(buckets.last(), Some(&4.0), "{buckets:?}");
        assert!(text.contains("plurix_station_commits_total{station=\"4\","));
    }
}
