//! A status in Prometheus' text format (exposition format 0.0.4).

use std::fmt::Write;

use plurix::{
    CheckpointStatus, LatencyHistogram, ServerStatus, StationStats, StationStatus, Status,
};

use crate::backup::BackupStatus;

/// The ends of the buckets that are told of a histogram: 1, 2, 5 and so on.
const BUCKETS_US: [u64; 19] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000,
    200_000, 500_000, 1_000_000,
];

/// Metrics of one `T`: name, kind and help in one text, and the value.
type Metrics<T> = &'static [(&'static str, fn(&T) -> f64)];

/// Makes [`Metrics`] of a line for each: its name and kind, the field that has its value, what that is multiplied
/// with or divided by, and its help.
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
    plurix_term gauge term "The leadership."
    plurix_generation gauge generation "How often commits were lost."
    plurix_commit_number gauge commit "The newest commit."
    plurix_durable_commit_number gauge durable "The newest commit that a loss of power cannot take back."
    plurix_commits_total counter commits "Commits ordered in this term."
    plurix_conflicts_total counter conflicts "Transactions refused for a conflict in this term."
    plurix_log_full_total counter log_full "Transactions refused for a full log in this term."
    plurix_pages_served_total counter fetches "Pages served in this term."
    plurix_heap_bytes gauge heap_bytes "Size of the heap."
    plurix_heap_written_bytes gauge pages * 4096.0 "Pages that were ever written."
    plurix_cache_bytes gauge cached_pages * 4096.0 "Pages that the page server has in memory."
    plurix_log_bytes gauge log_bytes "What the log takes on disk."
    plurix_lost_commits gauge lost_commits "Commits known to be lost since the heap went back."
};

const CHECKPOINT: Metrics<CheckpointStatus> = metrics! { CheckpointStatus:
    plurix_checkpoint_id gauge id "The newest checkpoint."
    plurix_checkpoint_commit_number gauge commit "The newest commit in it."
    plurix_checkpoint_timestamp_seconds gauge taken_at_ms / 1e3 "When it was complete."
    plurix_checkpoint_duration_seconds gauge duration_us / 1e6 "How long it took."
    plurix_checkpoint_bytes gauge bytes "Length of its image."
};

/// Of a checkpoint that was copied to another machine.
const NEWEST_BACKUP: Metrics<CheckpointStatus> = metrics! { CheckpointStatus:
    plurix_copied_checkpoint_commit_number gauge commit "The newest commit in a copy elsewhere."
    plurix_copied_checkpoint_timestamp_seconds gauge taken_at_ms / 1e3 "When the checkpoint was complete that was copied."
};

const BACKUPS: Metrics<BackupStatus> = metrics! { BackupStatus:
    plurix_copies_failing gauge is_failing "Whether checkpoints cannot be copied."
    plurix_backup_objects_repaired_total counter repaired "Backup objects that disappeared and were uploaded again."
    plurix_backups_incomplete gauge incomplete "Retained backups that lack objects and cannot be repaired."
};

const STATION: Metrics<StationStatus> = metrics! { StationStatus:
    plurix_station_connected gauge connected "Whether the station has a connection."
    plurix_station_commits_total counter commits "Commits of the station in this term."
    plurix_station_conflicts_total counter conflicts "Its transactions refused for a conflict."
    plurix_station_pages_served_total counter fetches "Pages served to it."
    plurix_station_received_bytes_total counter bytes_in "Bytes received from it over the present connection."
    plurix_station_sent_bytes_total counter bytes_out "Bytes sent to it over the present connection."
    plurix_station_backlog_bytes gauge backlog_bytes "Bytes waiting for it."
    plurix_station_held_pages gauge pages "Pages it holds."
};

/// What only the station itself knows.
const STATION_STATS: Metrics<StationStats> = metrics! { StationStats:
    plurix_station_attempts_total counter attempts "Transactions begun, repetitions among them."
    plurix_station_restarts_total counter restarts "Attempts that had to run again."
    plurix_station_reads_total counter reads "Transactions that only read."
    plurix_station_misses_total counter misses "Pages waited for."
    plurix_station_reconnects_total counter reconnects "Connections made again."
    plurix_station_waited_seconds_total counter waited_us / 1e6 "Time spent waiting."
    plurix_station_cache_bytes gauge cache_bytes "Pages in the station's memory."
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

type HistogramGetter = fn(&StationStats) -> &LatencyHistogram;

const LATENCIES: [(&str, HistogramGetter); 2] = [
    (
        "plurix_station_commit_seconds histogram Time from a commit's request to its reply.",
        |stats| &stats.commit_latency,
    ),
    (
        "plurix_station_miss_seconds histogram Time until a missing page is there.",
        |stats| &stats.miss_latency,
    ),
];

/// The metrics of a page server and its stations.
pub(super) fn encode(status: &Status, backups: &BackupStatus) -> String {
    let mut text = Encoder(String::new());
    let labels = format!(
        "cluster=\"{}\",durability=\"{}\"",
        status.cluster, status.durability
    );
    let name = text.family("plurix_info gauge The cluster, and what commits promise.");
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
    let labels: Vec<String> = status.stations.iter().map(labels_of).collect();
    let stations = labels.iter().map(String::as_str).zip(&status.stations);
    let stations: Vec<_> = stations.collect();
    text.metrics(STATION, &stations);
    let stats = stations.iter();
    let stats = stats.filter_map(|(labels, it)| Some((*labels, it.stats.as_deref()?)));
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
    /// Who leads of several page servers, and how far the others are, if this one knows.
    fn servers(&mut self, servers: &[ServerStatus]) {
        let labels = |server: &ServerStatus| format!("server=\"{}\"", server.address);
        if !servers.is_empty() {
            type RolePredicate = fn(&str) -> bool;
            let families: [(&str, RolePredicate); 2] = [
                (
                    "plurix_server_leads gauge Whether the page server leads.",
                    |role| role == "leader",
                ),
                (
                    "plurix_server_reached gauge Whether there is a connection with it.",
                    |role| role != "lost",
                ),
            ];
            for (family, predicate) in families {
                let name = self.family(family);
                for server in servers {
                    let value = f64::from(predicate(&server.role));
                    self.sample(name, &labels(server), value);
                }
            }
        }
        let lags = servers.iter().filter_map(|it| Some((it, it.lag?)));
        let lags: Vec<_> = lags.collect();
        if !lags.is_empty() {
            let name = self.family(
                "plurix_server_behind_records gauge Records of the log that the page server lacks.",
            );
            for (server, records) in lags {
                self.sample(name, &labels(server), records as f64);
            }
        }
    }

    /// Begins a family, given as name, kind and help; returns its name.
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

    /// Each metric of all `sources`, which are given with their labels.
    fn metrics<T>(&mut self, metrics: Metrics<T>, sources: &[(&str, &T)]) {
        for (family, value) in metrics {
            let name = self.family(family);
            for (labels, source) in sources {
                self.sample(name, labels, value(source));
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
        self.sample(
            &format!("{name}_sum"),
            labels,
            latencies.sum_ns() as f64 / 1e9,
        );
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
