//! Computes the team statistics of `plurix cluster top` from two consecutive samples of the
//! stations' counters.

use std::time::Duration;

use plurix::team::{RegionCounts, StationSample, StationStatistics, TeamStatistics};
use serde::Serialize;

/// Statistics of all teams in a heap.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct TeamsView {
    pub(crate) teams: Vec<Team>,
}

/// Statistics of one team. A value is `None` if the stations have published nothing yet, or nothing
/// new.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Team {
    pub(crate) name: String,
    pub(crate) state: TeamState,
    /// Number of phases that all stations have completed, including those before the checkpoint
    /// that the team resumed from.
    pub(crate) phases: Option<u64>,
    pub(crate) workers: u64,
    /// Time since the team started or last restarted.
    pub(crate) elapsed_ms: Option<u64>,
    /// Load imbalance: 1 minus the ratio of the mean worker's compute time to the busiest worker's.
    pub(crate) imbalance: Option<f64>,
    /// Rates summed over all stations. The phase rate is the maximum instead, and the wait fraction
    /// is the mean.
    pub(crate) recent: Option<TeamRates>,
    pub(crate) stations: Vec<Station>,
    /// The team's regions, in order of creation.
    pub(crate) regions: Vec<Region>,
}

/// Statistics of one region, summed over all stations since their workers started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Region {
    pub(crate) model: String,
    pub(crate) bytes: u64,
    pub(crate) counts: RegionCounts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TeamState {
    /// At least one station is missing or has not started yet.
    Forming,
    Running,
    Finished,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Station {
    pub(crate) rank: u16,
    pub(crate) incarnation: Option<u64>,
    pub(crate) state: StationState,
    pub(crate) total: Option<StationSample>,
    pub(crate) recent: Option<TeamRates>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StationState {
    /// No station has claimed this rank yet.
    Absent,
    /// The station that held this rank has failed.
    Failed,
    /// The station has not published statistics yet.
    Starting,
    Running,
    /// The team has finished.
    Done,
}

/// Per-second rates between two samples. For the first sample, they cover the time since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct TeamRates {
    #[serde(rename = "phases_per_s")]
    pub(crate) phases: f64,
    #[serde(rename = "faults_per_s")]
    pub(crate) faults: f64,
    #[serde(rename = "fetches_per_s")]
    pub(crate) fetches: f64,
    #[serde(rename = "pages_per_s")]
    pub(crate) pages: f64,
    #[serde(rename = "diffs_per_s")]
    pub(crate) diffs: f64,
    #[serde(rename = "write_notices_per_s")]
    pub(crate) write_notices: f64,
    #[serde(rename = "messages_per_s")]
    pub(crate) messages: f64,
    #[serde(rename = "bytes_per_s")]
    pub(crate) bytes: f64,
    /// Fraction of the workers' time spent waiting for barriers, locks and flags.
    pub(crate) wait_fraction: f64,
    /// Average number of workers that are computing.
    #[serde(skip)]
    computing: f64,
    /// Fraction of time that the busiest worker spends computing.
    #[serde(skip)]
    busiest: f64,
}

impl TeamsView {
    /// Computes the statistics for the sample `now`, relative to the previous sample `before`.
    pub(crate) fn new(before: &[TeamStatistics], now: &[TeamStatistics]) -> Self {
        let before_of = |team: &TeamStatistics| before.iter().find(|b| b.name == team.name);
        let teams = now.iter().map(|team| Team::new(before_of(team), team));
        Self {
            teams: teams.collect(),
        }
    }
}

impl Team {
    fn new(before: Option<&TeamStatistics>, now: &TeamStatistics) -> Self {
        // For a finished team, show the rates over its whole run.
        let before = before.filter(|_| !now.is_over);
        let stations = now.stations.iter().map(|station| {
            let before = before.and_then(|team| team.stations.get(usize::from(station.rank)));
            Station::new(before, station, now.is_over)
        });
        let stations: Vec<_> = stations.collect();
        let is_running = |station: &Station| station.state == StationState::Running;
        let state = match now.is_over {
            true => TeamState::Finished,
            false if stations.iter().all(is_running) => TeamState::Running,
            false => TeamState::Forming,
        };
        let totals = || stations.iter().filter_map(|station| station.total.as_ref());
        let rates = |station: &Station| Some((station.total?.workers.into(), station.recent?));
        let recent = combine(&Vec::from_iter(stations.iter().filter_map(rates)));
        let regions = now.regions.iter().map(|region| Region {
            model: region.consistency.to_string(),
            bytes: region.bytes,
            counts: region.counts,
        });
        Self {
            name: now.name.clone(),
            state,
            phases: totals().map(|total| total.phases).min(),
            workers: totals().map(|total| u64::from(total.workers)).sum(),
            elapsed_ms: totals().map(|total| total.elapsed.as_millis() as u64).max(),
            imbalance: recent.and_then(imbalance),
            recent,
            stations,
            regions: regions.collect(),
        }
    }
}

impl Station {
    fn new(before: Option<&StationStatistics>, now: &StationStatistics, is_over: bool) -> Self {
        let is_same = |b: &&StationStatistics| b.incarnation == now.incarnation;
        let before = before.filter(is_same).and_then(|b| b.sample.as_ref());
        let state = match now.sample {
            _ if is_over => StationState::Done,
            _ if now.incarnation.is_none() => StationState::Absent,
            _ if !now.is_alive => StationState::Failed,
            None => StationState::Starting,
            Some(_) => StationState::Running,
        };
        Self {
            rank: now.rank,
            incarnation: now.incarnation,
            state,
            total: now.sample,
            recent: now.sample.and_then(|it| TeamRates::between(before, &it)),
        }
    }
}

impl TeamRates {
    /// Computes the rates since `before`, or since the team's restart if it has restarted in
    /// between.
    fn between(before: Option<&StationSample>, now: &StationSample) -> Option<Self> {
        let before = before.filter(|before| before.start_commit == now.start_commit);
        let before = before.copied().unwrap_or_default();
        let time = now.elapsed.checked_sub(before.elapsed)?.as_secs_f64();
        if time == 0.0 {
            return None;
        }
        let rate =
            |of: fn(&StationSample) -> u64| of(now).saturating_sub(of(&before)) as f64 / time;
        let fraction = |of: fn(&StationSample) -> Duration| {
            of(now).saturating_sub(of(&before)).as_secs_f64() / time
        };
        let workers = f64::from(now.workers.max(1));
        let wait_fraction = (fraction(|stats| stats.waited) / workers).min(1.0);
        Some(Self {
            phases: rate(|stats| stats.phases.saturating_sub(stats.first_phase)),
            faults: rate(|stats| stats.counts.faults),
            fetches: rate(|stats| stats.counts.fetches),
            pages: rate(|stats| stats.counts.pages),
            diffs: rate(|stats| stats.counts.diffs),
            write_notices: rate(|stats| stats.counts.write_notices),
            messages: rate(|stats| stats.counts.messages),
            bytes: rate(|stats| stats.counts.bytes),
            wait_fraction,
            computing: (1.0 - wait_fraction) * workers,
            busiest: fraction(|stats| stats.busiest).min(1.0),
        })
    }
}

/// Combines the rates of several stations, each given with its number of workers.
fn combine(stations: &[(u64, TeamRates)]) -> Option<TeamRates> {
    let workers = stations.iter().map(|(workers, _)| workers).sum::<u64>();
    if stations.is_empty() {
        return None;
    }
    let each = |of: fn(&TeamRates) -> f64| stations.iter().map(move |(_, recent)| of(recent));
    let sum = |of| each(of).sum::<f64>();
    let max = |of| each(of).fold(0.0, f64::max);
    let computing = sum(|recent| recent.computing);
    Some(TeamRates {
        phases: max(|recent| recent.phases),
        faults: sum(|recent| recent.faults),
        fetches: sum(|recent| recent.fetches),
        pages: sum(|recent| recent.pages),
        diffs: sum(|recent| recent.diffs),
        write_notices: sum(|recent| recent.write_notices),
        messages: sum(|recent| recent.messages),
        bytes: sum(|recent| recent.bytes),
        wait_fraction: 1.0 - computing / workers.max(1) as f64,
        computing,
        busiest: max(|recent| recent.busiest),
    })
}

/// Returns the fraction by which the mean worker computes less than the busiest one.
fn imbalance(all: TeamRates) -> Option<f64> {
    (all.busiest > 0.0).then(|| (1.0 - (1.0 - all.wait_fraction) / all.busiest).max(0.0))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the statistics of a station with two workers after `seconds`.
    fn sample(seconds: u64, phases: u64, faults: u64, waited: u64, busiest: u64) -> StationSample {
        let mut stats = StationSample::default();
        stats.start_commit = 7;
        stats.elapsed = Duration::from_secs(seconds);
        stats.phases = phases;
        stats.workers = 2;
        stats.counts.faults = faults;
        stats.counts.bytes = 4096 * faults;
        stats.waited = Duration::from_secs(waited);
        stats.busiest = Duration::from_secs(busiest);
        stats
    }

    /// Returns a team of live stations with these statistics.
    pub(crate) fn team(reports: &[Option<StationSample>]) -> TeamStatistics {
        let station = |(rank, stats): (usize, &Option<StationSample>)| {
            let mut station = StationStatistics::default();
            station.rank = rank as u16;
            station.incarnation = Some(rank as u64 + 10);
            station.is_alive = true;
            station.sample = *stats;
            station
        };
        let mut team = TeamStatistics::default();
        "jacobi".clone_into(&mut team.name);
        team.stations = reports.iter().enumerate().map(station).collect();
        team
    }

    /// Returns two samples of a two-station team. Between them, the second station waits half of
    /// the time.
    pub(crate) fn samples() -> [Vec<TeamStatistics>; 2] {
        let before = [sample(10, 100, 1000, 2, 9), sample(10, 100, 500, 4, 8)];
        let now = [sample(12, 140, 1600, 2, 11), sample(12, 140, 500, 6, 9)];
        [before, now].map(|reports| vec![team(&reports.map(Some))])
    }

    fn only(before: &[TeamStatistics], now: &[TeamStatistics]) -> Team {
        let mut teams = TeamsView::new(before, now).teams;
        assert_eq!(teams.len(), 1);
        teams.remove(0)
    }

    #[test]
    fn rates_are_computed_between_two_samples() {
        let [before, now] = samples();
        let team = only(&before, &now);
        assert_eq!(team.state, TeamState::Running);
        assert_eq!(team.phases, Some(140));
        assert_eq!(team.workers, 4);
        let [first, second] = [0, 1].map(|at| team.stations[at].recent.unwrap());
        let all = team.recent.unwrap();
        let rates = |it: TeamRates| (it.phases, it.faults, it.wait_fraction);
        assert_eq!(rates(first), (20.0, 300.0, 0.0));
        assert_eq!(rates(second), (20.0, 0.0, 0.5));
        assert_eq!(rates(all), (20.0, 300.0, 0.25));
        assert_eq!(all.bytes, 300.0 * 4096.0);
        // On average three of the four workers compute, and the busiest never waits.
        assert_eq!(team.imbalance, Some(0.25));
    }

    #[test]
    fn first_sample_covers_time_since_team_start() {
        let [_, now] = samples();
        let team = only(&[], &now);
        let first = team.stations[0].recent.unwrap();
        assert_eq!(first.faults, 1600.0 / 12.0);
        assert_eq!(first.wait_fraction, 2.0 / 24.0);
    }

    #[test]
    fn rates_restart_when_the_team_restarts() {
        let [before, _] = samples();
        let mut again = sample(11, 30, 110, 0, 11);
        again.start_commit = 8;
        again.first_phase = 8;
        let now = team(&[Some(again), before[0].stations[1].sample]);
        let team = only(&before, &[now]);
        let recent = team.stations[0].recent.unwrap();
        assert_eq!((recent.faults, recent.phases), (10.0, 2.0));
        let recent = team.stations[1].recent;
        assert_eq!(recent, None, "no new statistics were published");
        assert_eq!(team.phases, Some(30));
    }

    #[test]
    fn new_incarnation_is_not_compared_with_previous_one() {
        let [before, mut now] = samples();
        now[0].stations[0].incarnation = Some(99);
        let team = only(&before, &now);
        assert_eq!(team.stations[0].recent.unwrap().faults, 1600.0 / 12.0);
    }

    #[test]
    fn absent_failed_and_starting_stations_are_distinguished() {
        let mut forming = team(&[None; 4]);
        forming.stations[0].incarnation = None;
        forming.stations[1].is_alive = false;
        forming.stations[3].sample = Some(sample(1, 1, 1, 0, 1));
        let shown = only(&[], &[forming.clone()]);
        assert_eq!(shown.state, TeamState::Forming);
        let states: Vec<_> = shown.stations.iter().map(|it| it.state).collect();
        use StationState::{Absent, Failed, Running, Starting};
        assert_eq!(states, [Absent, Failed, Starting, Running]);
        let empty = only(&[], &[team(&[None])]);
        assert_eq!((empty.recent, empty.imbalance), (None, None));
    }

    #[test]
    fn finished_team_shows_rates_over_its_whole_run() {
        let [before, mut now] = samples();
        now[0].is_over = true;
        now[0].stations[0].is_alive = false;
        let ended = only(&before, &now);
        assert_eq!(ended.state, TeamState::Finished);
        assert_eq!(ended.stations[0].state, StationState::Done);
        assert_eq!(ended, only(&now, &now));
        assert_eq!(ended.stations[0].recent.unwrap().faults, 1600.0 / 12.0);
    }
}
