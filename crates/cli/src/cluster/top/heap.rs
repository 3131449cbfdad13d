//! The statistics of a heap and its stations, computed from two consecutive status samples.

use crossterm::style::Stylize;
use plurix::{LatencyHistogram, Percentiles, StationStats, StationStatus, Status};
use serde::Serialize;

use super::rates::{Counter, Rates};
use super::screen::{Line, table_lines};
use crate::cluster::status::{describe_cluster, station_state};
use crate::units::{format_bytes, or_dash};

const STATION_COUNTERS: [Counter<StationStatus>; 6] = [
    ("commits", |it| it.commits),
    ("conflicts", |it| it.conflicts),
    ("restarts", |it| reported(it, |stats| stats.restarts)),
    ("reads", |it| reported(it, |stats| stats.reads)),
    ("misses", |it| it.fetches),
    ("bytes", |it| it.bytes_in.saturating_add(it.bytes_out)),
];
/// Unlike sums over the stations, these counters include the stations that have left.
const SERVER_COUNTERS: [Counter<Status>; 3] = [
    ("commits", |it| it.commits),
    ("conflicts", |it| it.conflicts),
    ("misses", |it| it.fetches),
];
const COLUMNS: &str = "station|state|link|commits/s|conflicts/s|restarts/s|reads/s|misses/s|bytes/s|\
                       wait|cache|backlog|commit p50|p99|max|miss p50";
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Debug, Default, Serialize)]
pub(super) struct HeapView {
    pub(super) heap: Measured<Status>,
    pub(super) stations: Vec<Measured<StationStatus>>,
}

/// A status, with its rates since the previous sample or since the term began.
#[derive(Debug, Default, Serialize)]
pub(super) struct Measured<T> {
    #[serde(flatten)]
    pub(super) status: T,
    pub(super) recent: Rates,
    commit_latency: Percentiles,
    miss_latency: Percentiles,
}

/// The previous and the latest sample of a station.
type Samples<'a> = [&'a StationStatus; 2];

impl<T> Measured<T> {
    fn new(status: T, recent: Rates, stations: &[Samples<'_>]) -> Self {
        Self {
            status,
            recent,
            commit_latency: recent_latency(stations, |it| &it.commit_latency),
            miss_latency: recent_latency(stations, |it| &it.miss_latency),
        }
    }
}

impl HeapView {
    /// Computes the statistics for the sample `now`, relative to the previous sample `before`.
    pub(super) fn new(before: &Status, now: &Status) -> Self {
        // Counters restart in each term, and for each incarnation of a station.
        let new_term = Status::default();
        let new_station = StationStatus::default();
        let is_same_term = before.term == now.term;
        let before = if is_same_term { before } else { &new_term };
        let seconds = now.uptime_ms.saturating_sub(before.uptime_ms).max(1) as f64 / 1e3;
        let samples = Vec::from_iter(now.stations.iter().map(|station| {
            let mut earlier = before.stations.iter();
            let earlier = earlier.find(|it| it.incarnation == station.incarnation);
            [earlier.unwrap_or(&new_station), station]
        }));

        let workers = now.stations.iter().filter(|it| !it.observer).count();
        let mut total = Rates::default();
        let mut stations = Vec::new();
        for &pair @ [_, station] in &samples {
            let mut recent = Rates::default();
            recent.measure(&STATION_COUNTERS, pair, seconds);
            let [old_us, new_us] = pair.map(|it| reported(it, |stats| stats.waited_us));
            recent.wait_fraction = (new_us.saturating_sub(old_us) as f64 / 1e6 / seconds).min(1.0);
            total.add(&recent);
            if !station.observer {
                total.wait_fraction += recent.wait_fraction / workers as f64;
            }
            stations.push(Measured::new(station.clone(), recent, &[pair]));
        }
        total.measure(&SERVER_COUNTERS, [before, now], seconds);
        let heap = Measured::new(now.clone(), total, &samples);
        Self { heap, stations }
    }

    /// Sorts the stations by `number`, or in descending order by `cache` or the rate of a counter.
    pub(super) fn sort(&mut self, column: &str) {
        let key = |it: &Measured<StationStatus>| match column {
            "number" => -f64::from(it.status.station),
            "cache" => reported(&it.status, |stats| stats.cache_bytes) as f64,
            counter => it.recent.get(counter),
        };
        self.stations.sort_by(|a, b| key(b).total_cmp(&key(a)));
    }

    /// Formats a summary and the station table. `commits` holds recent commit rates, oldest first.
    pub(super) fn lines(&self, commits: &[f64]) -> Vec<Line> {
        let heap = &self.heap;
        let history = sparkline(commits);
        let workers = self.stations.iter().filter(|it| !it.status.observer);
        let [commits, conflicts, misses, bytes] =
            ["commits", "conflicts", "misses", "bytes"].map(|it| heap.recent.format(it));
        let title = format!(
            "heap: {} stations; {commits} commits/s, {conflicts} conflicts/s, {misses} misses/s, \
             {bytes}/s  {history}",
            workers.count()
        );
        let commit = heap.commit_latency;
        let miss = heap.miss_latency;
        let [p50, p90, p99] = [commit.p50_us, commit.p90_us, commit.p99_us].map(format_us);
        let [max, miss_p50, miss_p99] = [commit.max_us, miss.p50_us, miss.p99_us].map(format_us);
        let latency = format!(
            "commit p50 {p50}, p90 {p90}, p99 {p99}, max {max}; miss p50 {miss_p50}, p99 {miss_p99}"
        );
        let mut lines = vec![title.bold().cyan(), latency.stylize()];
        lines.extend((describe_cluster(&heap.status).into_iter()).map(Stylize::stylize));
        let is_missing = |index: usize| !self.stations[index].status.connected;
        lines.extend(table_lines(
            COLUMNS,
            self.stations.iter().map(row),
            is_missing,
        ));
        lines
    }
}

/// Returns a value that the station measures itself, or zero until its first report.
fn reported(station: &StationStatus, read: fn(&StationStats) -> u64) -> u64 {
    station.stats.as_deref().map_or(0, read)
}

/// Combines the latencies that the stations have recorded between their samples. A station that has
/// no new ones contributes all of its earlier ones.
fn recent_latency(
    stations: &[Samples<'_>],
    read: fn(&StationStats) -> &LatencyHistogram,
) -> Percentiles {
    let mut sum = LatencyHistogram::default();
    for pair in stations {
        if let [before, Some(now)] = pair.map(|it| it.stats.as_deref().map(read)) {
            let recent = before.map(|it| now.since(it)).filter(|it| it.count() > 0);
            sum.merge(recent.as_ref().unwrap_or(now));
        }
    }
    sum.percentiles()
}

/// Returns the cells of `station` for the [`COLUMNS`], with dashes for what it has not reported.
fn row(station: &Measured<StationStatus>) -> Vec<String> {
    let status = &station.status;
    let commit = station.commit_latency;
    let link = or_dash(Some(&status.transport).filter(|it| !it.is_empty()));
    let mut cells = vec![status.station.to_string(), station_state(status), link];
    for (name, _) in STATION_COUNTERS {
        let is_known = status.stats.is_some() || !matches!(name, "restarts" | "reads");
        cells.push(or_dash(is_known.then(|| station.recent.format(name))));
    }
    let stats = status.stats.as_ref();
    cells.push(or_dash(stats.map(|_| station.recent.format("wait"))));
    cells.push(or_dash(stats.map(|it| format_bytes(it.cache_bytes))));
    cells.push(format_bytes(status.backlog_bytes));
    cells.extend([commit.p50_us, commit.p99_us, commit.max_us].map(format_us));
    cells.push(format_us(station.miss_latency.p50_us));
    cells
}

/// Formats microseconds, such as `7.3 µs` or `1.2 ms`. Zero means not measured and is shown as `-`.
fn format_us(us: f64) -> String {
    match us {
        0.0 => "-".to_owned(),
        ..1e3 => format!("{us:.1} µs"),
        ..1e6 => format!("{:.1} ms", us / 1e3),
        _ => format!("{:.2} s", us / 1e6),
    }
}

/// Draws `values` as a sparkline, scaled to the maximum.
fn sparkline(values: &[f64]) -> String {
    let max = values.iter().copied().fold(0.0, f64::max);
    if values.len() < 2 || max <= 0.0 {
        return String::new();
    }
    let bar = |value: &f64| BARS[((value / max * 7.0).round() as usize).min(7)];
    values.iter().map(bar).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the status of a page server with two stations after `seconds` of uptime.
    pub(crate) fn status(seconds: u64, commits: [u64; 2], conflicts: u64) -> Status {
        let mut status = Status {
            term: 3,
            uptime_ms: seconds * 1000,
            conflicts,
            ..Status::default()
        };
        for (number, commits) in (1..).zip(commits) {
            let mut stats = Box::<StationStats>::default();
            stats.waited_us = seconds * 500_000;
            (0..commits).for_each(|_| stats.commit_latency.record(9_000));
            status.commits += commits;
            status.stations.push(StationStatus {
                station: number,
                incarnation: number.into(),
                connected: true,
                commits,
                stats: Some(stats),
                ..StationStatus::default()
            });
        }
        status
    }

    #[test]
    fn rates_cover_the_time_since_the_previous_sample_of_a_term_and_incarnation() {
        let mut before = status(10, [100, 0], 4);
        let now = status(12, [300, 50], 8);
        let HeapView { heap, stations } = HeapView::new(&before, &now);
        let rates = ["commits", "conflicts"].map(|it| heap.recent.get(it));
        assert_eq!((rates, heap.recent.wait_fraction), ([125.0, 2.0], 0.5));
        let rates = [0, 1].map(|it| stations[it].recent.get("commits"));
        assert_eq!(rates, [100.0, 25.0]);
        assert_eq!(heap.commit_latency.count, 250);
        assert_eq!(stations[0].commit_latency.count, 200);
        assert!((9.0..12.0).contains(&heap.commit_latency.p99_us));

        before.stations[0].incarnation = 99;
        let view = HeapView::new(&before, &now);
        assert_eq!(view.stations[0].recent.get("commits"), 150.0);
        before.term = 2;
        let view = HeapView::new(&before, &now);
        assert_eq!(view.heap.recent.get("commits"), 350.0 / 12.0);
    }

    #[test]
    fn each_station_has_a_row_in_which_unknown_values_are_not_zero() {
        let mut now = status(12, [40, 2], 1);
        now.stations[1].stats = None;
        let lines = HeapView::new(&status(10, [0, 0], 0), &now).lines(&[1.0, 8.0, 4.0]);
        let [title, .., header, first, second] = &lines[..] else {
            panic!("{lines:?}");
        };
        let title = title.content();
        assert!(title.contains("21 commits/s") && title.ends_with("▂█▅"));
        assert!(header.content().starts_with("station"));
        let cells = |line: &Line| Vec::from_iter(line.content().split_whitespace())[..7].join(" ");
        assert_eq!(cells(first), "1 running - 20 0 0 0");
        assert_eq!(cells(second), "2 running - 1 0 - -");
        assert_eq!(sparkline(&[0.0, 0.0]), "");
    }
}
