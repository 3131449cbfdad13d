//! Formats the heap summary and the station table of `plurix cluster top`.

use super::heap_stats::{HeapView, StationRow};
use super::team_table::{Line, LineKind, UNKNOWN, table_lines};
use crate::status::station_state;
use crate::units::{format_bytes, format_count, format_millis, or_dash};

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

const COLUMNS: &str = "station|state|link|commits/s|conflicts/s|restarts/s|reads/s|misses/s|bytes/s|\
                       wait|cache|backlog|commit p50|p99|max|miss p50";

/// Formats the heap summary and the station table. `commits` holds the commit rates of recent
/// samples, oldest first.
pub(crate) fn lines(view: &HeapView, commits: &[f64]) -> Vec<Line> {
    let mut lines = header(view, commits);
    let kinds = view.stations.iter().map(|it| match it.status.connected {
        true => LineKind::Normal,
        false => LineKind::Missing,
    });
    lines.extend(table_lines(COLUMNS, view.stations.iter().map(row), kinds));
    lines
}

fn header(view: &HeapView, commits: &[f64]) -> Vec<Line> {
    let (heap, status, rates) = (&view.heap, &view.heap.status, &view.heap.recent);
    let line = |kind, text| Line { kind, text };
    let title = format!(
        "heap: {} stations; {} commits/s, {} conflicts/s, {} misses/s, {}/s  {}",
        view.stations.iter().filter(|s| !s.status.observer).count(),
        format_count(rates.commits),
        format_count(rates.conflicts),
        format_count(rates.misses),
        format_bytes(rates.bytes as u64),
        sparkline(commits)
    );
    let (commit, miss) = (heap.commit_latency, heap.miss_latency);
    let [p50, p90, p99] = [commit.p50_us, commit.p90_us, commit.p99_us].map(format_us);
    let [max, miss_p50, miss_p99] = [commit.max_us, miss.p50_us, miss.p99_us].map(format_us);
    let latency = format!(
        "commit p50 {p50}, p90 {p90}, p99 {p99}, max {max}; miss p50 {miss_p50}, p99 {miss_p99}"
    );
    let checkpoint = match (&status.checkpoint, heap.checkpoint_age_ms) {
        (Some(it), Some(ms)) => format!("checkpoint {}, {} ago", it.id, format_millis(ms)),
        _ => "no checkpoint".to_owned(),
    };
    let uptime = format_millis(status.uptime_ms);
    let log = format_bytes(status.log_bytes);
    let server = format!(
        "term {}, generation {}, up {uptime}; commit {}, durable {}; log {log}; {checkpoint}",
        status.term, status.generation, status.commit, status.durable
    );
    let mut lines = vec![
        line(LineKind::Title, title.trim_end().to_owned()),
        line(LineKind::Plain, latency),
        line(LineKind::Plain, server),
    ];
    let servers = status.servers.iter().map(|server| {
        let (address, role) = (&server.address, server.role);
        let lag = server.lag.filter(|_| role != plurix::RaftRole::Leader);
        let lag = lag.map(|records| format!(", {records} records behind"));
        let text = format!("page server {address}: {role}{}", lag.unwrap_or_default());
        line(LineKind::Plain, text)
    });
    lines.extend(servers);
    let shards = crate::status::describe_shards(&status.shards);
    lines.extend(shards.map(|it| line(LineKind::Plain, format!("shards: {it}"))));
    let teams = plurix_launcher::cluster::checkpoint_timings(status);
    lines.extend(teams.map(|it| line(LineKind::Plain, crate::status::describe_timing(it))));
    lines
}

fn row(station: &StationRow) -> Vec<String> {
    let link = match station.status.transport.as_str() {
        "" => UNKNOWN,
        kind => kind,
    };
    let rates = station.recent;
    let has_stats = station.status.stats.is_some();
    let if_reported = |text: String| if has_stats { text } else { UNKNOWN.to_owned() };
    let latency = station.commit_latency;
    vec![
        station.status.station.to_string(),
        station_state(station.status.connected, station.status.observer).to_owned(),
        link.to_owned(),
        format_count(rates.commits),
        format_count(rates.conflicts),
        if_reported(format_count(rates.restarts)),
        if_reported(format_count(rates.reads)),
        format_count(rates.misses),
        format_bytes(rates.bytes as u64),
        if_reported(format!("{:.0} %", rates.wait_fraction * 100.0)),
        or_dash(station.cache_bytes().map(format_bytes)),
        format_bytes(station.status.backlog_bytes),
        format_us(latency.p50_us),
        format_us(latency.p99_us),
        format_us(latency.max_us),
        format_us(station.miss_latency.p50_us),
    ]
}

/// Formats microseconds, such as `7.3 µs` or `1.2 ms`. Zero means not measured and is shown as `-`.
pub(crate) fn format_us(us: f64) -> String {
    match us {
        0.0 => UNKNOWN.to_owned(),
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
mod tests {
    use super::super::heap_stats::tests::status;
    use super::*;

    #[test]
    fn output_has_summary_header_and_one_row_per_station() {
        let view = HeapView::new(Some(&status(10, [0, 0], 0)), &status(12, [40, 2], 1));
        let lines = lines(&view, &[1.0, 8.0, 4.0]);
        let kinds: Vec<_> = lines.iter().map(|line| line.kind).collect();
        use LineKind::{Header, Normal};
        assert_eq!(kinds[3..], [Header, Normal, Normal]);
        assert!(lines[0].text.contains("21 commits/s"), "{:?}", lines[0]);
        assert!(lines[0].text.ends_with("▂█▅"), "{:?}", lines[0]);
        let cells: Vec<_> = lines[4].text.split_whitespace().collect();
        assert_eq!(cells[..5], ["1", "running", "-", "20", "0"]);
    }

    #[test]
    fn unknown_values_are_not_shown_as_zero() {
        let mut now = status(1, [0, 0], 0);
        now.stations[1].stats = None;
        let lines = lines(&HeapView::new(None, &now), &[]);
        assert!(lines[5].text.contains(" - "), "{:?}", lines[5]);
        assert_eq!(sparkline(&[0.0, 0.0]), "");
    }
}
