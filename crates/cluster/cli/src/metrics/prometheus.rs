//! Encodes a page server's status in the Prometheus text exposition format 0.0.4.

use std::fmt::Write;

use plurix::{
    CheckpointStatus, LatencyHistogram, ServerStatus, ShardStatus, StationStats, StationStatus,
    Status, StoreStatus,
};

use crate::backup::BackupStatus;

/// Upper bounds of the exported histogram buckets, in microseconds.
const BUCKETS_US: [u64; 19] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000,
    200_000, 500_000, 1_000_000,
];

/// Metric definitions for a `T`. Each is a string with the name, type and help text, and a function
/// that extracts the value.
type Metrics<T> = &'static [(&'static str, fn(&T) -> f64)];

/// Builds [`Metrics`] from one line per metric: name, type, source field, optional scale factor,
/// and help text.
macro_rules! metrics {
    ($type:ty: $($name:ident $kind:ident $field:ident $(* $by:literal)? $(/ $parts:literal)? $help:literal)+) => {
        &[$((
            concat!(stringify!($name), " ", stringify!($kind), " ", $help),
            |it: &$type| u64::from(it.$field) as f64 $(* $by)? $(/ $parts)?,
        )),+]
    };
}

const SERVER: Metrics<Status> = metrics! { Status:
    plurix_uptime_seconds gauge uptime_ms / 1e3 "Time since this term began."
    plurix_term gauge term "Current leader term."
    plurix_generation gauge generation "Number of rollbacks of the heap."
    plurix_commit_number gauge commit "Newest commit number."
    plurix_durable_commit_number gauge durable "Newest commit number that is synced to disk."
    plurix_commits_total counter commits "Commits ordered in this term."
    plurix_conflicts_total counter conflicts "Transactions rejected for a conflict in this term."
    plurix_log_full_total counter log_full "Transactions rejected for a full log in this term."
    plurix_pages_served_total counter fetches "Pages served in this term."
    plurix_heap_bytes gauge heap_bytes "Size of the heap."
    plurix_heap_written_bytes gauge pages * 4096.0 "Size of all pages ever written."
    plurix_cache_bytes gauge cached_pages * 4096.0 "Size of the pages in the server's memory."
    plurix_log_bytes gauge log_bytes "Size of the write-ahead log on disk."
    plurix_lost_commits gauge lost_commits "Commits known to be lost in the last rollback."
};

const CHECKPOINT: Metrics<CheckpointStatus> = metrics! { CheckpointStatus:
    plurix_checkpoint_id gauge id "Id of the newest checkpoint."
    plurix_checkpoint_commit_number gauge commit "Last commit in the newest checkpoint."
    plurix_checkpoint_timestamp_seconds gauge taken_at_ms / 1e3 "Completion time of the newest checkpoint."
    plurix_checkpoint_duration_seconds gauge duration_us / 1e6 "Duration of the newest checkpoint."
    plurix_checkpoint_bytes gauge bytes "Size of the newest checkpoint's file."
};

/// Metrics of the latest checkpoint that has been backed up.
const NEWEST_BACKUP: Metrics<CheckpointStatus> = metrics! { CheckpointStatus:
    plurix_backup_checkpoint_commit_number gauge commit "Last commit in the newest backup."
    plurix_backup_checkpoint_timestamp_seconds gauge taken_at_ms / 1e3 "Completion time of the newest backed-up checkpoint."
};

const BACKUPS: Metrics<BackupStatus> = metrics! { BackupStatus:
    plurix_backups_failing gauge is_failing "Whether backups are failing."
    plurix_backup_objects_repaired_total counter repaired "Backup objects that disappeared and were uploaded again."
    plurix_backups_incomplete gauge incomplete "Retained backups that lack objects and cannot be repaired."
};

const SHARDS: Metrics<ShardStatus> = metrics! { ShardStatus:
    plurix_shards gauge count "Shards of the latest team checkpoints."
    plurix_shard_replicas gauge replicas "Configured number of copies of each shard."
    plurix_shards_copying gauge copying "Shards that are being re-replicated."
    plurix_shards_unavailable gauge unavailable "Shards without a reachable copy."
};

const STORE: Metrics<StoreStatus> = metrics! { StoreStatus:
    plurix_store_shards gauge shards "Shard files in the store."
    plurix_store_bytes gauge bytes "Size of the shard files in the store."
    plurix_store_unwritable gauge is_unwritable "Whether the store has a full or failing disk."
    plurix_store_draining gauge is_draining "Whether the store is being drained."
};

const STATION: Metrics<StationStatus> = metrics! { StationStatus:
    plurix_station_connected gauge connected "Whether the station is connected."
    plurix_station_commits_total counter commits "Commits of the station in this term."
    plurix_station_conflicts_total counter conflicts "Transactions of the station rejected for a conflict."
    plurix_station_pages_served_total counter fetches "Pages served to the station."
    plurix_station_received_bytes_total counter bytes_in "Bytes received from the station on its current connection."
    plurix_station_sent_bytes_total counter bytes_out "Bytes sent to the station on its current connection."
    plurix_station_backlog_bytes gauge backlog_bytes "Bytes queued for the station."
    plurix_station_held_pages gauge pages "Pages cached by the station."
};

/// Metrics that each station measures locally and reports to the page server.
const STATION_STATS: Metrics<StationStats> = metrics! { StationStats:
    plurix_station_attempts_total counter attempts "Transaction attempts, including retries."
    plurix_station_restarts_total counter restarts "Transaction attempts that were retried."
    plurix_station_reads_total counter reads "Read-only transactions."
    plurix_station_misses_total counter misses "Page cache misses."
    plurix_station_reconnects_total counter reconnects "Reconnections to the page server."
    plurix_station_waited_seconds_total counter waited_us / 1e6 "Time spent waiting."
    plurix_station_cache_bytes gauge cache_bytes "Size of the station's page cache."
};

const TEAM: Metrics<StationStats> = &[
    (
        "plurix_team_checkpoint_overdue_seconds gauge Time since the team's last checkpoint if the next one is overdue, otherwise 0.",
        |stats| stats.team.checkpoint_overdue_ms as f64 / 1e3,
    ),
    (
        "plurix_team_warning gauge Whether the station reports a problem of its team; plurix status shows which.",
        |stats| f64::from(stats.team.warning.is_some()),
    ),
];

const REPLICA: Metrics<ServerStatus> = &[
    (
        "plurix_server_is_leader gauge Whether the page server is the leader.",
        |server| f64::from(server.role == "leader"),
    ),
    (
        "plurix_server_reachable gauge Whether the page server is reachable.",
        |server| f64::from(server.role != "unreachable"),
    ),
];

type HistogramGetter = fn(&StationStats) -> &LatencyHistogram;

const LATENCIES: [(&str, HistogramGetter); 2] = [
    (
        "plurix_station_commit_seconds histogram Time from a commit's request to its reply.",
        |stats| &stats.commit_latency,
    ),
    (
        "plurix_station_miss_seconds histogram Time to fetch a page after a cache miss.",
        |stats| &stats.miss_latency,
    ),
];

/// Encodes the metrics of a page server and its stations.
pub(super) fn encode(status: &Status, backups: &BackupStatus) -> String {
    let mut text = Encoder(String::new());
    let labels = format!(
        "cluster=\"{}\",durability=\"{}\"",
        status.cluster, status.durability
    );
    let name = text.family("plurix_info gauge Cluster id and durability level.");
    text.sample(name, &labels, 1.0);
    text.metrics(SERVER, &[("", status)]);
    if let Some(newest) = &status.checkpoint {
        text.metrics(CHECKPOINT, &[("", newest)]);
    }
    text.metrics(BACKUPS, &[("", backups)]);
    if let Some(newest) = &backups.newest {
        text.metrics(NEWEST_BACKUP, &[("", newest)]);
    }
    text.servers(&status.servers);
    text.shards(&status.shards);
    let stations = status.stations.iter();
    let stations: Vec<_> = stations.map(|it| (labels_of(it), it)).collect();
    text.metrics(STATION, &stations);
    let stats = stations.iter();
    let stats = stats.filter_map(|(labels, it)| Some((labels, it.stats.as_deref()?)));
    let stats: Vec<_> = stats.collect();
    text.metrics(STATION_STATS, &stats);
    text.metrics(TEAM, &stats);
    for (family, get) in LATENCIES {
        let name = text.family(family);
        for (labels, stats) in &stats {
            text.histogram(name, labels, get(stats));
        }
    }
    text.0
}

fn labels_of(station: &StationStatus) -> String {
    let (number, incarnation) = (station.station, station.incarnation);
    format!("station=\"{number}\",incarnation=\"{incarnation}\"")
}

struct Encoder(String);

impl Encoder {
    /// Writes the leadership, reachability and replication lag of each page server, as far as this
    /// server knows them.
    fn servers(&mut self, servers: &[ServerStatus]) {
        let labels = |server: &ServerStatus| format!("server=\"{}\"", server.address);
        if !servers.is_empty() {
            let all: Vec<_> = servers.iter().map(|it| (labels(it), it)).collect();
            self.metrics(REPLICA, &all);
        }
        let lags = servers.iter().filter_map(|it| Some((it, it.lag?)));
        let lags: Vec<_> = lags.collect();
        if !lags.is_empty() {
            let name =
                self.family("plurix_server_behind_records gauge Replication lag in log records.");
            for (server, records) in lags {
                self.sample(name, &labels(server), records as f64);
            }
        }
    }

    /// Writes the state of the shards and their stores. Writes nothing on a follower, because the
    /// stores report only to the leader.
    fn shards(&mut self, shards: &ShardStatus) {
        if shards.stores.is_empty() {
            return;
        }
        self.metrics(SHARDS, &[("", shards)]);
        if let Some(copies) = shards.min_copies {
            let name =
                self.family("plurix_shard_copies_min gauge Fewest reachable copies of any shard.");
            self.sample(name, "", copies as f64);
        }
        let stores = shards.stores.iter();
        let stores = stores.map(|it| (format!("store=\"{}\"", it.address), it));
        self.metrics(STORE, &stores.collect::<Vec<_>>());
    }

    /// Writes the `HELP` and `TYPE` lines for `family`, given as "name type help". Returns the
    /// name.
    fn family<'a>(&mut self, family: &'a str) -> &'a str {
        let mut words = family.splitn(3, ' ');
        let [name, kind, help] = [(); 3].map(|()| words.next().unwrap_or_default());
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        name
    }

    fn sample(&mut self, name: &str, labels: &str, value: f64) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            _ => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }

    /// Writes each metric with one sample per source. `sources` pairs labels with values.
    fn metrics<T>(&mut self, metrics: Metrics<T>, sources: &[(impl AsRef<str>, &T)]) {
        for (family, value) in metrics {
            let name = self.family(family);
            for (labels, source) in sources {
                self.sample(name, labels.as_ref(), value(source));
            }
        }
    }

    fn histogram(&mut self, name: &str, labels: &str, latencies: &LatencyHistogram) {
        let bucket = format!("{name}_bucket");
        for end in BUCKETS_US {
            let labels = format!("{labels},le=\"{}\"", end as f64 / 1e6);
            self.sample(&bucket, &labels, latencies.count_within(end * 1000) as f64);
        }
        let count = latencies.count() as f64;
        self.sample(&bucket, &format!("{labels},le=\"+Inf\""), count);
        let seconds = latencies.sum_ns() as f64 / 1e9;
        self.sample(&format!("{name}_sum"), labels, seconds);
        self.sample(&format!("{name}_count"), labels, count);
    }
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
        let server = |role: &str, lag| ServerStatus {
            role: role.to_owned(),
            lag,
            ..ServerStatus::default()
        };
        let status = Status {
            checkpoint: Some(Default::default()),
            servers: vec![server("leader", Some(0)), server("voter", Some(7))],
            stations: vec![station],
            ..Status::default()
        };
        let backups = BackupStatus {
            newest: Some(Default::default()),
            ..BackupStatus::default()
        };
        let text = encode(&status, &backups);
        let (mut family, mut buckets) = (String::new(), Vec::new());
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
        assert!(
            buckets.is_sorted() && buckets.last() == Some(&4.0),
            "{buckets:?}"
        );
        assert!(text.contains("plurix_station_commits_total{station=\"4\","));
    }
}
