//! Formats the team tables of `plurix cluster top`, for both the terminal UI and plain output.

use super::team_stats::{Station, StationState, Team, TeamRates, TeamState, TeamsView};
use crate::table;
use crate::units::{format_bytes, format_count, format_millis, or_dash};

const NO_TEAMS: &str = "no team has run in this heap yet";
pub(super) const UNKNOWN: &str = "-";

/// A line of output, with the kind that selects its style.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) kind: LineKind,
    pub(crate) text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LineKind {
    /// The title of a team or of the heap.
    Title,
    /// Column names.
    Header,
    /// A row for a running or finished station, a total, or a region.
    Normal,
    /// A row for a station that is absent or has failed.
    Missing,
    /// A separator or other unstyled text.
    Plain,
}

impl Line {
    pub(super) fn plain(text: &str) -> Self {
        let (kind, text) = (LineKind::Plain, text.to_owned());
        Self { kind, text }
    }
}

/// Formats a table whose rows have the given `kinds`.
pub(super) fn table_lines(
    header: &str,
    rows: impl IntoIterator<Item = Vec<String>>,
    kinds: impl Iterator<Item = LineKind>,
) -> Vec<Line> {
    let kinds = [LineKind::Header].into_iter().chain(kinds);
    let lines = kinds.zip(table::format(header, rows));
    lines.map(|(kind, text)| Line { kind, text }).collect()
}

pub(crate) fn lines(overview: &TeamsView) -> Vec<Line> {
    if overview.teams.is_empty() {
        return vec![Line::plain(NO_TEAMS)];
    }
    let teams: Vec<_> = overview.teams.iter().map(team).collect();
    teams.join(&Line::plain(""))
}

fn team(team: &Team) -> Vec<Line> {
    let kinds = team.stations.iter().map(kind).chain([LineKind::Normal]);
    let header =
        "rank|state|phase|wait|phases/s|faults/s|fetches/s|pages/s|diffs/s|notices/s|bytes/s";
    let (kind, text) = (LineKind::Title, title(team));
    let stations = table_lines(header, rows(team), kinds);
    [vec![Line { kind, text }], stations, regions(team)].concat()
}

/// Formats the table of per-region statistics.
fn regions(team: &Team) -> Vec<Line> {
    if team.regions.is_empty() {
        return Vec::new();
    }
    let header = "region|model|size|loads|stores|waited|fetches|invalidations|diffs|sent";
    let rows = team.regions.iter().enumerate().map(|(number, region)| {
        vec![
            number.to_string(),
            region.model.clone(),
            format_bytes(region.bytes),
            region.counts.loads.to_string(),
            region.counts.stores.to_string(),
            format_millis(region.counts.waited_ns / 1_000_000),
            region.counts.fetches.to_string(),
            region.counts.invalidations.to_string(),
            region.counts.diffs.to_string(),
            format_bytes(region.counts.bytes),
        ]
    });
    table_lines(header, rows, std::iter::repeat(LineKind::Normal))
}

fn title(team: &Team) -> String {
    let state = match team.state {
        TeamState::Forming => "waiting for stations",
        TeamState::Running => "running",
        TeamState::Finished => "finished",
    };
    let (name, stations, workers) = (&team.name, team.stations.len(), team.workers);
    let mut text = format!("{name}: {state}; stations {stations}, workers {workers}");
    if let Some(ms) = team.elapsed_ms {
        text += &format!("; {}", format_millis(ms));
    }
    if let Some(imbalance) = team.imbalance {
        text += &format!("; imbalance {}", percent(imbalance));
    }
    text
}

fn rows(team: &Team) -> Vec<Vec<String>> {
    let stations = team.stations.iter().map(|station| {
        let state = format!("{:?}", station.state).to_lowercase();
        let prefix = [station.rank.to_string(), state];
        let phases = station.total.as_ref().map(|total| total.phases);
        row(prefix, phases, station.recent.as_ref())
    });
    let all = ["all".to_owned(), String::new()];
    let all = row(all, team.phases, team.recent.as_ref());
    stations.chain([all]).collect()
}

fn row(prefix: [String; 2], phases: Option<u64>, recent: Option<&TeamRates>) -> Vec<String> {
    let mut cells = prefix.to_vec();
    cells.push(or_dash(phases));
    let show: [fn(&TeamRates) -> String; 8] = [
        |recent| percent(recent.wait_fraction),
        |recent| format_count(recent.phases),
        |recent| format_count(recent.faults),
        |recent| format_count(recent.fetches),
        |recent| format_count(recent.pages),
        |recent| format_count(recent.diffs),
        |recent| format_count(recent.write_notices),
        |recent| format_bytes(recent.bytes as u64),
    ];
    cells.extend(show.map(|show| recent.map_or(UNKNOWN.to_owned(), show)));
    cells
}

fn kind(station: &Station) -> LineKind {
    match station.state {
        StationState::Absent | StationState::Failed => LineKind::Missing,
        StationState::Starting | StationState::Running | StationState::Done => LineKind::Normal,
    }
}

fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

#[cfg(test)]
mod tests {
    use super::super::team_stats::tests::{samples, team as statistics};
    use super::*;

    #[test]
    fn table_has_one_row_per_station_and_a_total() {
        let [before, now] = samples();
        let lines = lines(&TeamsView::new(&before, &now));
        let kinds: Vec<_> = lines.iter().map(|line| line.kind).collect();
        use LineKind::{Header, Normal, Title};
        assert_eq!(kinds, [Title, Header, Normal, Normal, Normal]);
        let cells = |at: usize| Vec::from_iter(lines[at].text.split_whitespace());
        assert_eq!(cells(2)[..7].join(" "), "0 running 140 0 % 20 300");
        assert_eq!(cells(3)[..7].join(" "), "1 running 140 50 % 20 0");
        assert_eq!(cells(4)[..6].join(" "), "all 140 25 % 20 300");
        assert!(lines[0].text.contains("imbalance 25 %"), "{:?}", lines[0]);
    }

    #[test]
    fn no_teams_prints_a_message_and_teams_are_separated() {
        let none = lines(&TeamsView::new(&[], &[]));
        assert_eq!(none.len(), 1);
        assert!(none[0].text.contains("no team"));

        let mut failed = statistics(&[None]);
        failed.stations[0].is_alive = false;
        let two = lines(&TeamsView::new(&[], &[failed.clone(), failed]));
        let blank = two.iter().filter(|line| line.text.is_empty());
        assert_eq!(blank.count(), 1);
        let missing = two.iter().filter(|line| line.kind == LineKind::Missing);
        assert_eq!(missing.count(), 2);
    }
}
