//! The statistics of a team, computed from two consecutive samples of its stations' counters.

use std::time::Duration;

use crossterm::style::Stylize;
use plurix::team::{RegionCounts, StationSample, StationStatistics, TeamStatistics};
use serde::Serialize;

use super::rates::{Counter, Rates};
use super::screen::{Line, table_lines};
use crate::units::{format_bytes, format_millis, or_dash};

const COUNTERS: [Counter<StationSample>; 8] = [
    ("phases", |it| it.phases.saturating_sub(it.first_phase)),
    ("faults", |it| it.counts.faults),
    ("fetches", |it| it.counts.fetches),
    ("pages", |it| it.counts.pages),
    ("diffs", |it| it.counts.diffs),
    ("write_notices", |it| it.counts.write_notices),
    ("messages", |it| it.counts.messages),
    ("bytes", |it| it.counts.bytes),
];
const COLUMNS: &str = "rank|state|phase|wait|phases/s|faults/s|fetches/s|pages/s|diffs/s|notices/s|messages/s|bytes/s";
const REGION_COLUMNS: &str =
    "region|model|size|loads|stores|waited|fetches|invalidations|diffs|sent";

/// Statistics of one team. A value is `None` if the stations have published nothing yet, or nothing
/// new.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Team {
    name: String,
    /// `forming` while a station is missing or has not started, then `running` and `finished`.
    state: &'static str,
    /// Number of phases that all stations have completed, including those before the checkpoint
    /// that the team resumed from.
    phases: Option<u64>,
    workers: u64,
    /// Time since the team started or last restarted.
    elapsed_ms: Option<u64>,
    /// Load imbalance: 1 minus the ratio of the mean worker's compute time to the busiest worker's.
    imbalance: Option<f64>,
    /// Rates summed over all stations. The phase rate is the maximum instead.
    recent: Option<Rates>,
    stations: Vec<Station>,
    /// The team's regions, in order of creation.
    regions: Vec<Region>,
}

/// Statistics of one region, summed over all stations since their workers started.
#[derive(Debug, PartialEq, Serialize)]
struct Region {
    model: String,
    bytes: u64,
    counts: RegionCounts,
}

#[derive(Debug, PartialEq, Serialize)]
struct Station {
    rank: u16,
    incarnation: Option<u64>,
    /// `absent`, `starting`, `running`, `failed` or `done`.
    state: &'static str,
    total: Option<StationSample>,
    /// Waits are those for barriers, locks and flags.
    recent: Option<Rates>,
    /// Fraction of time that the busiest worker spends computing.
    #[serde(skip)]
    busiest: f64,
}

impl Team {
    /// Computes the statistics for the sample `now`, relative to the previous samples of all teams.
    pub(super) fn new(before: &[TeamStatistics], now: &TeamStatistics) -> Self {
        // For a finished team, show the rates over its whole run.
        let before = before.iter().find(|it| it.name == now.name && !now.is_over);
        let stations = Vec::from_iter(now.stations.iter().map(|station| {
            let before = before.and_then(|team| team.stations.get(usize::from(station.rank)));
            Station::new(before, station, now)
        }));
        let totals = || stations.iter().filter_map(|station| station.total);
        let recent = combine(&stations);
        let busiest = stations.iter().map(|it| it.busiest).fold(0.0, f64::max);
        let imbalance = |all: &Rates| (1.0 - (1.0 - all.wait_fraction) / busiest).max(0.0);
        let regions = now.regions.iter().map(|region| Region {
            model: region.consistency.to_string(),
            bytes: region.bytes,
            counts: region.counts,
        });
        Self {
            name: now.name.clone(),
            state: if now.is_over {
                "finished"
            } else if stations.iter().all(|it| it.state == "running") {
                "running"
            } else {
                "forming"
            },
            phases: totals().map(|total| total.phases).min(),
            workers: totals().map(|total| u64::from(total.workers)).sum(),
            elapsed_ms: totals().map(|total| total.elapsed.as_millis() as u64).max(),
            imbalance: if busiest > 0.0 {
                recent.as_ref().map(imbalance)
            } else {
                None
            },
            recent,
            stations,
            regions: regions.collect(),
        }
    }

    /// Formats a title, a table of the stations, and a table of the regions.
    pub(super) fn lines(&self) -> Vec<Line> {
        let name = &self.name;
        let state = self.state;
        let size = self.stations.len();
        let mut title = format!("{name}: {state}; stations {size}, workers {}", self.workers);
        if let Some(ms) = self.elapsed_ms {
            title += &format!("; {}", format_millis(ms));
        }
        if let Some(imbalance) = self.imbalance {
            title += &format!("; imbalance {:.0} %", imbalance * 100.0);
        }

        let rows = self.stations.iter().map(|it| {
            let phases = it.total.map(|total| total.phases);
            row(&it.rank.to_string(), it.state, phases, it.recent.as_ref())
        });
        let rows = rows.chain([row("all", "", self.phases, self.recent.as_ref())]);
        let state = |index: usize| self.stations.get(index).map(|it| it.state);
        let is_missing = |index| matches!(state(index), Some("absent" | "failed"));
        let mut lines = vec![title.bold().cyan()];
        lines.extend(table_lines(COLUMNS, rows, is_missing));
        if !self.regions.is_empty() {
            let rows = self.regions.iter().enumerate().map(region_row);
            lines.extend(table_lines(REGION_COLUMNS, rows, |_| false));
        }
        lines
    }
}

impl Station {
    /// Computes a station's rates between the samples `before` and `now`. Its team may be over.
    fn new(
        before: Option<&StationStatistics>,
        now: &StationStatistics,
        team: &TeamStatistics,
    ) -> Self {
        let mut station = Self {
            rank: now.rank,
            incarnation: now.incarnation,
            state: match now.sample {
                _ if team.is_over => "done",
                _ if now.incarnation.is_none() => "absent",
                _ if !now.is_alive => "failed",
                None => "starting",
                Some(_) => "running",
            },
            total: now.sample,
            recent: None,
            busiest: 0.0,
        };
        let Some(new) = now.sample else {
            return station;
        };
        // The counters restart with the station and with the team.
        let before = before.filter(|it| it.incarnation == now.incarnation);
        let old = before.and_then(|it| it.sample.filter(|it| it.start_commit == new.start_commit));
        let old = old.unwrap_or_default();
        let increase = |from: Duration, to: Duration| to.saturating_sub(from).as_secs_f64();
        let seconds = increase(old.elapsed, new.elapsed);
        if seconds > 0.0 {
            let recent = station.recent.insert(Rates::default());
            recent.measure(&COUNTERS, [&old, &new], seconds);
            let waited = increase(old.waited, new.waited) / f64::from(new.workers.max(1));
            recent.wait_fraction = (waited / seconds).min(1.0);
            station.busiest = (increase(old.busiest, new.busiest) / seconds).min(1.0);
        }
        station
    }
}

/// Combines the rates of the stations that have any. Waits are weighted by the number of workers.
fn combine(stations: &[Station]) -> Option<Rates> {
    let mut all = Rates::default();
    let mut workers = 0.0;
    let mut phases = 0.0;
    for (total, recent) in stations
        .iter()
        .flat_map(|it| it.total.zip(it.recent.as_ref()))
    {
        let weight = f64::from(total.workers.max(1));
        all.add(recent);
        all.wait_fraction += recent.wait_fraction * weight;
        workers += weight;
        phases = recent.get("phases").max(phases);
    }
    all.wait_fraction /= workers;
    *all.get_mut("phases") = phases;
    (workers > 0.0).then_some(all)
}

fn row(rank: &str, state: &str, phases: Option<u64>, recent: Option<&Rates>) -> Vec<String> {
    let mut cells = vec![rank.to_owned(), state.to_owned(), or_dash(phases)];
    let names = ["wait"].into_iter().chain(COUNTERS.map(|(name, _)| name));
    cells.extend(names.map(|name| or_dash(recent.map(|it| it.format(name)))));
    cells
}

/// Returns the cells of the region with this `number` for the [`REGION_COLUMNS`].
fn region_row((number, region): (usize, &Region)) -> Vec<String> {
    let counts = region.counts;
    let size = format_bytes(region.bytes);
    let mut cells = vec![number.to_string(), region.model.clone(), size];
    cells.extend([counts.loads, counts.stores].map(|it| it.to_string()));
    cells.push(format_millis(counts.waited_ns / 1_000_000));
    cells.extend([counts.fetches, counts.invalidations, counts.diffs].map(|it| it.to_string()));
    cells.push(format_bytes(counts.bytes));
    cells
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the statistics of a station with two workers after `seconds`.
    fn sample(seconds: u64, phases: u64, faults: u64, waited: u64, busiest: u64) -> StationSample {
        let mut stats = StationSample::default();
        stats.start_commit = 7;
        stats.phases = phases;
        stats.workers = 2;
        stats.counts.faults = faults;
        stats.counts.bytes = 4096 * faults;
        [stats.elapsed, stats.waited, stats.busiest] =
            [seconds, waited, busiest].map(Duration::from_secs);
        stats
    }

    /// Returns a team of live stations with these statistics.
    fn team(samples: &[Option<StationSample>]) -> TeamStatistics {
        let mut team = TeamStatistics::default();
        "jacobi".clone_into(&mut team.name);
        for (rank, sample) in (0..).zip(samples) {
            let mut station = StationStatistics::default();
            station.rank = rank;
            station.incarnation = Some(rank.into());
            station.is_alive = true;
            station.sample = *sample;
            team.stations.push(station);
        }
        team
    }

    /// Returns two samples of a two-station team. Between them, the second station waits half of
    /// the time.
    pub(crate) fn samples() -> (Vec<TeamStatistics>, TeamStatistics) {
        let before = [sample(10, 100, 1000, 2, 9), sample(10, 100, 500, 4, 8)];
        let now = [sample(12, 140, 1600, 2, 11), sample(12, 140, 500, 6, 9)];
        (vec![team(&before.map(Some))], team(&now.map(Some)))
    }

    /// Returns the first station's rates of phases and faults, and its wait fraction.
    fn first_rates(before: &[TeamStatistics], now: &TeamStatistics) -> [f64; 3] {
        let it = Team::new(before, now).stations.remove(0).recent.unwrap();
        [it.get("phases"), it.get("faults"), it.wait_fraction]
    }

    #[test]
    fn rates_cover_the_whole_run_for_a_first_sample_a_new_incarnation_or_a_finished_team() {
        let (before, mut now) = samples();
        let whole_run = [140.0 / 12.0, 1600.0 / 12.0, 1.0 / 12.0];
        assert_eq!(first_rates(&before, &now), [20.0, 300.0, 0.0]);
        assert_eq!(first_rates(&[], &now), whole_run);
        let mut replaced = now.clone();
        replaced.stations[0].incarnation = Some(99);
        assert_eq!(first_rates(&before, &replaced), whole_run);

        (now.is_over, now.stations[0].is_alive) = (true, false);
        assert_eq!(first_rates(&before, &now), whole_run);
        let ended = Team::new(&before, &now);
        assert_eq!([ended.state, ended.stations[0].state], ["finished", "done"]);
        assert_eq!(ended, Team::new(&[now.clone()], &now));
    }

    #[test]
    fn rates_restart_when_the_team_restarts() {
        let before = samples().0;
        let mut again = sample(11, 30, 110, 0, 11);
        again.start_commit = 8;
        again.first_phase = 8;
        let now = team(&[Some(again), before[0].stations[1].sample]);
        assert_eq!(first_rates(&before, &now), [2.0, 10.0, 0.0]);
        // The second station has published no new statistics.
        let team = Team::new(&before, &now);
        assert_eq!((&team.stations[1].recent, team.phases), (&None, Some(30)));
    }

    #[test]
    fn absent_failed_and_starting_stations_are_distinguished() {
        let mut forming = team(&[None, None, None, Some(sample(1, 1, 1, 0, 1))]);
        (
            forming.stations[0].incarnation,
            forming.stations[1].is_alive,
        ) = (None, false);
        let shown = Team::new(&[], &forming);
        assert_eq!(shown.state, "forming");
        let states = Vec::from_iter(shown.stations.iter().map(|it| it.state));
        assert_eq!(states, ["absent", "failed", "starting", "running"]);
        let is_red = |it: &Line| *it == it.clone().red();
        assert_eq!(shown.lines().into_iter().filter(is_red).count(), 2);
        let empty = Team::new(&[], &team(&[None]));
        assert_eq!((empty.recent, empty.imbalance), (None, None));
    }
}
