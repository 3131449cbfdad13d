//! Computes the heap and station statistics of `plurix cluster top` from two consecutive status
//! samples.

use std::collections::BTreeMap;

use plurix::{LatencyHistogram, Percentiles, StationStats, StationStatus, Status};
use serde::Serialize;

use crate::checkpoint::age_ms;

/// Statistics of a heap and its stations.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct HeapView {
    pub(crate) heap: HeapSummary,
    pub(crate) stations: Vec<StationRow>,
}

/// Page server state, and totals over all stations.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct HeapSummary {
    #[serde(flatten)]
    pub(crate) status: Status,
    pub(crate) checkpoint_age_ms: Option<u64>,
    pub(crate) recent: Rates,
    pub(crate) commit_latency: Percentiles,
    pub(crate) miss_latency: Percentiles,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct StationRow {
    #[serde(flatten)]
    pub(crate) status: StationStatus,
    pub(crate) recent: Rates,
    pub(crate) commit_latency: Percentiles,
    pub(crate) miss_latency: Percentiles,
}

/// Per-second rates between two samples. For the first sample, they cover the time since the term
/// began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Rates {
    #[serde(rename = "commits_per_s")]
    pub(crate) commits: f64,
    #[serde(rename = "conflicts_per_s")]
    pub(crate) conflicts: f64,
    #[serde(rename = "restarts_per_s")]
    pub(crate) restarts: f64,
    #[serde(rename = "reads_per_s")]
    pub(crate) reads: f64,
    #[serde(rename = "misses_per_s")]
    pub(crate) misses: f64,
    #[serde(rename = "bytes_per_s")]
    pub(crate) bytes: f64,
    /// Fraction of time that the station spent waiting. For the whole heap, the mean over the
    /// stations.
    pub(crate) wait_fraction: f64,
}

/// The column that stations are sorted by, as an index into [`SORT_COLUMNS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SortColumn(usize);

/// Extracts a sort key. Rows are sorted in descending order.
type SortKey = fn(&StationRow) -> f64;

const SORT_COLUMNS: [(&str, SortKey); 7] = [
    ("number", |row| -f64::from(row.status.station)),
    ("commits", |row| row.recent.commits),
    ("conflicts", |row| row.recent.conflicts),
    ("restarts", |row| row.recent.restarts),
    ("misses", |row| row.recent.misses),
    ("bytes", |row| row.recent.bytes),
    ("cache", |row| row.cache_bytes().unwrap_or(0) as f64),
];

impl SortColumn {
    pub(crate) fn next(self) -> Self {
        Self((self.0 + 1) % SORT_COLUMNS.len())
    }

    pub(crate) fn name(self) -> &'static str {
        SORT_COLUMNS[self.0].0
    }
}

impl HeapView {
    /// Computes the statistics for the sample `now`, relative to the previous sample `before`.
    pub(crate) fn new(before: Option<&Status>, now: &Status) -> Self {
        // Counters restart in each term.
        let before = before.filter(|before| before.term == now.term);
        let previous = before.iter().flat_map(|status| &status.stations);
        let previous = BTreeMap::from_iter(previous.map(|station| (station.incarnation, station)));
        let elapsed_ms = now.uptime_ms - before.map_or(0, |b| b.uptime_ms.min(now.uptime_ms));
        let seconds = elapsed_ms.max(1) as f64 / 1e3;
        let previous_of = |station: &StationStatus| previous.get(&station.incarnation).copied();
        let row = |station| StationRow::new(previous_of(station), station, seconds);
        let stations: Vec<_> = now.stations.iter().map(row).collect();
        let all = |of: fn(&StationStats) -> &LatencyHistogram| {
            let mut sum = LatencyHistogram::default();
            for station in &now.stations {
                if let Some(now) = &station.stats {
                    sum.merge(&recent_latencies(previous_of(station), now, of));
                }
            }
            sum.percentiles()
        };
        let heap = HeapSummary {
            status: now.clone(),
            checkpoint_age_ms: now.checkpoint.as_ref().map(age_ms),
            recent: Rates::total(before, now, &stations, seconds),
            commit_latency: all(|n| &n.commit_latency),
            miss_latency: all(|n| &n.miss_latency),
        };
        Self { heap, stations }
    }

    pub(crate) fn sort(&mut self, by: SortColumn) {
        let key = SORT_COLUMNS[by.0].1;
        let order = |a: &StationRow, b: &StationRow| key(b).total_cmp(&key(a));
        self.stations.sort_by(order);
    }
}

impl StationRow {
    /// Returns `None` until the station's first report.
    pub(crate) fn cache_bytes(&self) -> Option<u64> {
        self.status.stats.as_ref().map(|it| it.cache_bytes)
    }

    fn new(before: Option<&StationStatus>, now: &StationStatus, seconds: f64) -> Self {
        let reported = now.stats.as_deref();
        let latency = |of: fn(&StationStats) -> &LatencyHistogram| {
            let recent = reported.map(|stats| recent_latencies(before, stats, of).percentiles());
            recent.unwrap_or_default()
        };
        Self {
            status: now.clone(),
            recent: Rates::of(before, now, seconds),
            commit_latency: latency(|n| &n.commit_latency),
            miss_latency: latency(|n| &n.miss_latency),
        }
    }
}

/// Returns the latencies recorded since `before`, or the cumulative histogram if there are no new
/// ones.
fn recent_latencies(
    before: Option<&StationStatus>,
    now: &StationStats,
    of: fn(&StationStats) -> &LatencyHistogram,
) -> LatencyHistogram {
    let before = before.and_then(|before| before.stats.as_deref());
    let recent = before.map(|before| of(now).since(of(before)));
    let recent = recent.filter(|recent| recent.count() > 0);
    recent.unwrap_or_else(|| of(now).clone())
}

impl Rates {
    fn of(before: Option<&StationStatus>, now: &StationStatus, seconds: f64) -> Self {
        let zero = StationStatus::default();
        let before = before.unwrap_or(&zero);
        let rate = |of: &dyn Fn(&StationStatus) -> u64| {
            of(now).saturating_sub(of(before)) as f64 / seconds
        };
        let stat_rate =
            |of: fn(&StationStats) -> u64| rate(&|status| status.stats.as_deref().map_or(0, of));
        Self {
            commits: rate(&|status| status.commits),
            conflicts: rate(&|status| status.conflicts),
            restarts: stat_rate(|n| n.restarts),
            reads: stat_rate(|n| n.reads),
            misses: rate(&|status| status.fetches),
            bytes: rate(&|status| status.bytes_in.saturating_add(status.bytes_out)),
            wait_fraction: (stat_rate(|n| n.waited_us) / 1e6).min(1.0),
        }
    }

    fn total(before: Option<&Status>, now: &Status, rows: &[StationRow], seconds: f64) -> Self {
        let zero = Status::default();
        let before = before.unwrap_or(&zero);
        let rate = |of: fn(&Status) -> u64| of(now).saturating_sub(of(before)) as f64 / seconds;
        let sum = |of: fn(&Self) -> f64| rows.iter().map(|row| of(&row.recent)).sum::<f64>();
        let workers = rows.iter().filter(|row| !row.status.observer);
        let wait_fraction: Vec<f64> = workers.map(|row| row.recent.wait_fraction).collect();
        Self {
            // The server's counters include stations that have since left.
            commits: rate(|status| status.commits),
            conflicts: rate(|status| status.conflicts),
            misses: rate(|status| status.fetches),
            restarts: sum(|rates| rates.restarts),
            reads: sum(|rates| rates.reads),
            bytes: sum(|rates| rates.bytes),
            wait_fraction: wait_fraction.iter().sum::<f64>() / wait_fraction.len().max(1) as f64,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {

    use super::*;

    /// Returns the status of a page server with two stations after `seconds` of uptime.
    pub(crate) fn status(seconds: u64, commits: [u64; 2], conflicts: u64) -> Status {
        let station = |(at, commits): (usize, u64)| {
            let mut stats = StationStats {
                restarts: conflicts,
                waited_us: seconds * 500_000,
                ..StationStats::default()
            };
            (0..commits).for_each(|_| stats.commit_latency.record(9_000));
            StationStatus {
                station: at as u32 + 1,
                incarnation: at as u64 + 10,
                connected: true,
                commits,
                stats: Some(Box::new(stats)),
                ..StationStatus::default()
            }
        };
        Status {
            term: 3,
            uptime_ms: seconds * 1000,
            commits: commits.iter().sum(),
            conflicts,
            stations: commits.into_iter().enumerate().map(station).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn rates_are_computed_between_two_samples() {
        let (before, now) = (status(10, [100, 0], 4), status(12, [300, 50], 8));
        let view = HeapView::new(Some(&before), &now);
        let all = view.heap.recent;
        assert_eq!(all.commits, 125.0);
        assert_eq!(all.conflicts, 2.0);
        assert_eq!(all.wait_fraction, 0.5);
        let rates: Vec<_> = view.stations.iter().map(|row| row.recent.commits).collect();
        assert_eq!(rates, [100.0, 25.0]);
        assert_eq!(view.heap.commit_latency.count, 250);
        assert_eq!(view.stations[0].commit_latency.count, 200);
        assert!((9.0..12.0).contains(&view.heap.commit_latency.p99_us));
    }

    #[test]
    fn counters_restart_with_new_term_or_incarnation() {
        let (mut before, now) = (status(10, [100, 0], 4), status(20, [300, 50], 8));
        before.stations[0].incarnation = 99;
        let view = HeapView::new(Some(&before), &now);
        assert_eq!(view.stations[0].recent.commits, 30.0);
        before.term = 2;
        let view = HeapView::new(Some(&before), &now);
        assert_eq!(view.heap.recent.commits, 17.5);
    }

    #[test]
    fn stations_are_sorted_by_selected_column() {
        let mut view = HeapView::new(None, &status(1, [1, 5], 0));
        let order = |it: &HeapView| Vec::from_iter(it.stations.iter().map(|s| s.status.station));
        view.sort(SortColumn::default().next());
        assert_eq!(order(&view), [2, 1]);
        view.sort(SortColumn::default());
        assert_eq!(order(&view), [1, 2]);
        let mut sort = SortColumn::default();
        for _ in 0..7 {
            sort = sort.next();
        }
        assert_eq!(sort, SortColumn::default());
    }
}
