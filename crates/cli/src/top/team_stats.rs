//! What is shown of teams: two looks at what their stations have told, and what lies between them.

use std::time::Duration;

use plurix::team::{RegionStatistics, StationSample, StationStatistics, TeamStatistics};
use serde::Serialize;

/// All teams of a heap.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct TeamsView {
    pub(crate) teams: Vec<Team>,
}

/// One team. What is not known is `None`: before it was told, or if nothing new was told.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Team {
    pub(crate) name: String,
    pub(crate) state: TeamState,
    /// Phases that all its stations have run, those before a recovery line among them.
    pub(crate) phases: Option<u64>,
    pub(crate) workers: u64,
    /// Since it began, or began again.
    pub(crate) elapsed_ms: Option<u64>,
    /// How much of its time the mean worker waits for the busiest one.
    pub(crate) imbalance: Option<f64>,
    /// Of all its stations together; but phases are run by all at once, and waits are the mean.
    pub(crate) recent: Option<TeamRates>,
    pub(crate) stations: Vec<Station>,
    /// As the program has made them.
    pub(crate) regions: Vec<Region>,
}

/// A region, and what all stations together have done for it since their workers began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Region {
    pub(crate) model: String,
    pub(crate) bytes: u64,
    /// Loads and stores that had to wait, and how long.
    pub(crate) loads: u64,
    pub(crate) stores: u64,
    pub(crate) waited_ms: u64,
    pub(crate) fetches: u64,
    pub(crate) invalidations: u64,
    pub(crate) diffs: u64,
    pub(crate) sent_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TeamState {
    /// Some station is missing, or has not begun yet.
    Forming,
    Running,
    Ended,
}

/// One station of a team.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Station {
    pub(crate) rank: u16,
    pub(crate) incarnation: Option<u64>,
    pub(crate) state: StationState,
    pub(crate) total: Option<Totals>,
    pub(crate) recent: Option<TeamRates>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StationState {
    /// Nobody has taken the place yet.
    Absent,
    /// Whoever had it is dead.
    Failed,
    /// It has told nothing yet.
    Starting,
    Running,
    /// Its team has come to the end.
    Done,
}

/// What a station has done since it began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Totals {
    pub(crate) elapsed_ms: u64,
    pub(crate) phases: u64,
    pub(crate) workers: u16,
    pub(crate) faults: u64,
    pub(crate) fetches: u64,
    pub(crate) pages: u64,
    pub(crate) changes: u64,
    pub(crate) write_notices: u64,
    /// Phases and steps that ran again: those of a transactional team.
    pub(crate) restarts: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// Of all its workers together, of the one that waited least, and of the one that waited most.
    pub(crate) waited_ms: u64,
    pub(crate) waited_least_ms: u64,
    pub(crate) waited_most_ms: u64,
    pub(crate) first_phase: u64,
    pub(crate) checkpoints: u64,
    pub(crate) checkpoint_pages: u64,
    pub(crate) snooped_pages: u64,
}

/// What was done between two looks, a second; if there was no look before, since it began.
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
    #[serde(rename = "changes_per_s")]
    pub(crate) changes: f64,
    #[serde(rename = "notices_per_s")]
    pub(crate) notices: f64,
    #[serde(rename = "messages_per_s")]
    pub(crate) messages: f64,
    #[serde(rename = "bytes_per_s")]
    pub(crate) bytes: f64,
    /// The share of the workers' time that they spent at barriers, for locks and for flags.
    pub(crate) wait_fraction: f64,
    /// How many workers compute all the time, on average,
    #[serde(skip)]
    computing: f64,
    /// and how much of its time the busiest one does.
    #[serde(skip)]
    busiest: f64,
}

impl TeamsView {
    /// What is to be shown `now`, if all that was known `before` is this.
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
        // A team that has ended is shown as it was in all.
        let before = before.filter(|_| !now.is_over);
        let stations = now.stations.iter().map(|station| {
            let before = before.and_then(|team| team.stations.get(usize::from(station.rank)));
            Station::new(before, station, now.is_over)
        });
        let stations: Vec<_> = stations.collect();
        let is_running = |station: &Station| station.state == StationState::Running;
        let state = match now.is_over {
            true => TeamState::Ended,
            false if stations.iter().all(is_running) => TeamState::Running,
            false => TeamState::Forming,
        };
        let totals = || stations.iter().filter_map(|station| station.total.as_ref());
        let recent: Vec<(u64, TeamRates)> = stations
            .iter()
            .filter_map(|station| Some((station.total.as_ref()?.workers.into(), station.recent?)))
            .collect();
        Self {
            name: now.name.clone(),
            state,
            phases: totals().map(|total| total.phases).min(),
            workers: totals().map(|total| u64::from(total.workers)).sum(),
            elapsed_ms: totals().map(|total| total.elapsed_ms).max(),
            imbalance: imbalance(&recent),
            recent: combine(&recent),
            stations,
            regions: now.regions.iter().map(Region::of).collect(),
        }
    }
}

impl Region {
    fn of(region: &RegionStatistics) -> Self {
        let counts = region.counts;
        Self {
            model: region.consistency.to_string(),
            bytes: region.bytes,
            loads: counts.loads,
            stores: counts.stores,
            waited_ms: counts.waited_ns / 1_000_000,
            fetches: counts.fetches,
            invalidations: counts.invalidations,
            diffs: counts.diffs,
            sent_bytes: counts.bytes,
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
            total: now.sample.as_ref().map(Totals::of),
            recent: now
                .sample
                .and_then(|stats| TeamRates::between(before, &stats)),
        }
    }
}

impl Totals {
    fn of(stats: &StationSample) -> Self {
        let counts = stats.counts;
        Self {
            elapsed_ms: ms(stats.elapsed),
            phases: stats.phases,
            workers: stats.workers,
            faults: counts.faults,
            fetches: counts.fetches,
            pages: counts.pages,
            changes: counts.diffs,
            write_notices: counts.write_notices,
            restarts: counts.restarts,
            messages: counts.messages,
            bytes: counts.bytes,
            waited_ms: ms(stats.waited),
            waited_least_ms: ms(stats.waited_min),
            waited_most_ms: ms(stats.waited_max),
            first_phase: stats.first_phase,
            checkpoints: stats.checkpoints,
            checkpoint_pages: stats.checkpoint_pages,
            snooped_pages: stats.snooped_pages,
        }
    }
}

impl TeamRates {
    /// What was done since `before`; all that was done if the team has begun again since then.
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
            changes: rate(|stats| stats.counts.diffs),
            notices: rate(|stats| stats.counts.write_notices),
            messages: rate(|stats| stats.counts.messages),
            bytes: rate(|stats| stats.counts.bytes),
            wait_fraction,
            computing: (1.0 - wait_fraction) * workers,
            busiest: fraction(|stats| stats.busiest).min(1.0),
        })
    }
}

/// What stations with so many workers do together.
fn combine(stations: &[(u64, TeamRates)]) -> Option<TeamRates> {
    let workers = stations.iter().map(|(workers, _)| workers).sum::<u64>();
    if stations.is_empty() {
        return None;
    }
    let sum =
        |of: fn(&TeamRates) -> f64| stations.iter().map(|(_, recent)| of(recent)).sum::<f64>();
    let max = |of: fn(&TeamRates) -> f64| {
        let each = stations.iter().map(|(_, recent)| of(recent));
        each.fold(0.0, f64::max)
    };
    let computing = sum(|recent| recent.computing);
    Some(TeamRates {
        phases: max(|recent| recent.phases),
        faults: sum(|recent| recent.faults),
        fetches: sum(|recent| recent.fetches),
        pages: sum(|recent| recent.pages),
        changes: sum(|recent| recent.changes),
        notices: sum(|recent| recent.notices),
        messages: sum(|recent| recent.messages),
        bytes: sum(|recent| recent.bytes),
        wait_fraction: 1.0 - computing / workers.max(1) as f64,
        computing,
        busiest: max(|recent| recent.busiest),
    })
}

/// How far the mean worker's computing is behind the busiest one's.
fn imbalance(stations: &[(u64, TeamRates)]) -> Option<f64> {
    let all = combine(stations)?;
    let workers = stations.iter().map(|(workers, _)| workers).sum::<u64>();
    let mean = all.computing / workers.max(1) as f64;
    (all.busiest > 0.0).then(|| (1.0 - mean / all.busiest).max(0.0))
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// What a station with two workers tells after so many seconds.
    fn station_stats(
        seconds: u64,
        phases: u64,
        faults: u64,
        waited: [u64; 2],
        busiest: u64,
    ) -> StationSample {
        let mut stats = StationSample::default();
        stats.start_commit = 7;
        stats.elapsed = Duration::from_secs(seconds);
        stats.phases = phases;
        stats.workers = 2;
        stats.counts.faults = faults;
        stats.counts.bytes = 4096 * faults;
        stats.waited = Duration::from_secs(waited[0] + waited[1]);
        stats.busiest = Duration::from_secs(busiest);
        stats
    }

    /// A team of stations that live, as they told.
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

    /// Two looks at a team of two stations, the second of which waits half of its time in between.
    pub(crate) fn samples() -> [Vec<TeamStatistics>; 2] {
        let before = [
            station_stats(10, 100, 1000, [1, 1], 9),
            station_stats(10, 100, 500, [2, 2], 8),
        ];
        let now = [
            station_stats(12, 140, 1600, [1, 1], 11),
            station_stats(12, 140, 500, [3, 3], 9),
        ];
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
        assert_eq!(
            (team.state, team.phases, team.workers),
            (TeamState::Running, Some(140), 4)
        );
        let [first, second] = [0, 1].map(|at| team.stations[at].recent.unwrap());
        assert_eq!(
            (first.phases, first.faults, first.wait_fraction),
            (20.0, 300.0, 0.0)
        );
        assert_eq!(
            (second.phases, second.faults, second.wait_fraction),
            (20.0, 0.0, 0.5)
        );
        let all = team.recent.unwrap();
        assert_eq!(
            (all.phases, all.faults, all.wait_fraction),
            (20.0, 300.0, 0.25)
        );
        assert_eq!(all.bytes, 300.0 * 4096.0);
        // Three of four workers' time, where the busiest had no pause.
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
        let mut again = station_stats(11, 30, 110, [0, 0], 11);
        again.start_commit = 8;
        again.first_phase = 8;
        let now = team(&[Some(again), before[0].stations[1].sample]);
        let team = only(&before, &[now]);
        let recent = team.stations[0].recent.unwrap();
        assert_eq!((recent.faults, recent.phases), (10.0, 2.0));
        assert_eq!(team.stations[1].recent, None, "it has told nothing new");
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
        forming.stations[3].sample = Some(station_stats(1, 1, 1, [0, 0], 1));
        let shown = only(&[], &[forming.clone()]);
        assert_eq!(shown.state, TeamState::Forming);
        let states = shown.stations.iter().map(|station| station.state);
        assert_eq!(
            states.collect::<Vec<_>>(),
            [
                StationState::Absent,
                StationState::Failed,
                StationState::Starting,
                StationState::Running
            ]
        );
        let empty = only(&[], &[team(&[None])]);
        assert_eq!((empty.recent, empty.imbalance), (None, None));
    }

    #[test]
    fn finished_team_shows_rates_over_its_whole_run() {
        let [before, mut now] = samples();
        now[0].is_over = true;
        now[0].stations[0].is_alive = false;
        let ended = only(&before, &now);
        assert_eq!(ended.state, TeamState::Ended);
        assert_eq!(ended.stations[0].state, StationState::Done);
        assert_eq!(ended, only(&now, &now));
        assert_eq!(ended.stations[0].recent.unwrap().faults, 1600.0 / 12.0);
    }
}
