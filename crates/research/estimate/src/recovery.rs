//! Replays a trace under one checkpoint strategy: takes checkpoints, tracks dependencies, and
//! evaluates the rollback that each sampled failure would cause.

use plurix::team::Event;

use crate::dependency_graph::DependencyGraph;
use crate::last_access::{AccessMap, IntervalId};
use crate::script::Access;
use crate::{Error, Estimate, Settings, Strategy, schedule};

/// Returns element `index` of the golden-ratio sequence, scaled to `0..over`. Every prefix of the
/// sequence is evenly distributed.
fn low_discrepancy(index: u64, over: u64) -> u64 {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    let fraction = u128::from(index.wrapping_mul(GOLDEN));
    ((fraction * u128::from(over)) >> 64) as u64
}

struct Simulator {
    strategy: Strategy,
    memory: AccessMap,
    graph: DependencyGraph,
    /// The checkpoint interval, in picoseconds of work.
    period: u64,
    /// The time of each station's next scheduled checkpoint.
    due: Vec<u64>,
    /// The times of the remaining failures, latest first.
    failures: Vec<u64>,
    failure_count: u64,
    /// Scratch buffer for the intervals that the current access depends on.
    conflicts: Vec<IntervalId>,
    totals: Totals,
}

/// Sums over all stations and all failures.
#[derive(Debug, Default)]
struct Totals {
    checkpoints: u64,
    forced: u64,
    saved_bytes: u64,
    logged_bytes: u64,
    stations_rolled_back: u64,
    /// Work lost, in picoseconds. A `u64` would overflow after a few months.
    work_lost: u128,
    checkpoints_lost: u64,
    restarts: u64,
}

/// Replays the trace of each worker under a checkpoint strategy, and estimates the cost of
/// checkpoints and failures.
///
/// # Errors
/// Returns [`Error::Deadlock`] if the workers wait for each other, which means that the trace is
/// incomplete.
pub fn estimate(
    workers: &[Vec<Event>],
    strategy: Strategy,
    settings: Settings,
) -> Result<Estimate, Error> {
    // The first pass only measures the running time.
    let end = schedule::run(workers, |_, _, _| {})?;
    let period = (end / u64::from(settings.checkpoints.max(1))).max(1);
    let stations = workers.len() as u64;
    let failures = u64::from(settings.failures);
    let failure_time = |index| end / 2 + low_discrepancy(index, end / 2);
    let mut failure_times: Vec<_> = (1..=failures).map(failure_time).collect();
    failure_times.sort_unstable_by(|a, b| b.cmp(a));
    let due = |station| match strategy {
        Strategy::Coordinated => period,
        _ => low_discrepancy(station + 1, period),
    };
    let mut simulator = Simulator {
        strategy,
        memory: AccessMap::new(),
        graph: DependencyGraph::new(workers.len()),
        period,
        due: (0..stations).map(due).collect(),
        failures: failure_times,
        failure_count: 0,
        conflicts: Vec::new(),
        totals: Totals::default(),
    };
    schedule::run(workers, |id, now, it| simulator.on_access(id, now, it))?;
    Ok(simulator.estimate())
}

impl Simulator {
    fn on_access(&mut self, station: u32, now: u64, access: &Access) {
        while let Some(failure_time) = self.failures.pop_if(|failure_time| *failure_time <= now) {
            // Take the due checkpoints of all stations before the failure, including stations that
            // are blocked and therefore make no accesses.
            (0..self.due.len() as u32).for_each(|it| self.take_due_checkpoints(it, failure_time));
            self.simulate_failure(failure_time);
        }
        self.take_due_checkpoints(station, now);
        self.memory.conflicts(station, access, &mut self.conflicts);
        if self.strategy == Strategy::Induced {
            let ordinals = self.conflicts.iter().map(|it| self.graph.ordinal(*it));
            let highest = ordinals.max().unwrap_or(0);
            if highest > self.graph.ordinal(self.graph.current_interval(station)) {
                self.totals.forced += 1;
                self.checkpoint(station, now, highest);
            }
        }
        let by = self.graph.current_interval(station);
        for before in &self.conflicts {
            self.graph.add_dependency(by, *before);
        }
        let counts = self.memory.record(by, access);
        self.totals.saved_bytes += counts.changed;
        if self.strategy == Strategy::Logged {
            self.totals.logged_bytes += counts.received;
        }
    }

    /// Takes the checkpoints that became due before `station` acts at time `now`.
    fn take_due_checkpoints(&mut self, station: u32, now: u64) {
        if self.due[station as usize] > now {
            return;
        }
        // A coordinated checkpoint of all stations is consistent at any point of the replay,
        // because accesses are replayed in time order.
        let stations = match self.strategy {
            Strategy::Coordinated => 0..self.due.len() as u32,
            _ => station..station + 1,
        };
        for station in stations {
            let due = &mut self.due[station as usize];
            // If several checkpoints have become due since the station's last access, take only the
            // latest, because they would all save the same state.
            let last = *due + (now - *due) / self.period * self.period;
            *due = last + self.period;
            let ordinal = self.graph.ordinal(self.graph.current_interval(station)) + 1;
            self.checkpoint(station, last, ordinal);
        }
    }

    fn checkpoint(&mut self, station: u32, now: u64, ordinal: u32) {
        self.totals.checkpoints += 1;
        self.graph.checkpoint(station, now, ordinal);
    }

    /// Evaluates a failure of the next station at time `now`. The replay then continues as if it
    /// had not happened.
    fn simulate_failure(&mut self, now: u64) {
        self.failure_count += 1;
        let failed = low_discrepancy(self.failure_count, self.due.len() as u64) as u32;
        let current = |station| self.graph.current_interval(station).interval;
        let stations = 0..self.due.len() as u32;
        let from: Vec<Option<u32>> = match self.strategy {
            Strategy::Logged => stations
                .map(|it| (it == failed).then(|| current(it)))
                .collect(),
            Strategy::Coordinated => stations.map(|it| Some(current(it))).collect(),
            Strategy::Independent | Strategy::Induced => self.graph.rollback(failed),
        };
        let mut furthest = 0;
        for (station, &interval) in (0..).zip(&from) {
            let Some(interval) = interval else { continue };
            let start = self.graph.start_time(IntervalId { station, interval });
            self.totals.work_lost += u128::from(now - start);
            self.totals.stations_rolled_back += 1;
            furthest = furthest.max(current(station) - interval);
        }
        self.totals.checkpoints_lost += u64::from(furthest);
        self.totals.restarts += u64::from(from.contains(&Some(0)));
    }

    fn estimate(&self) -> Estimate {
        let mean = |sum: u64, count: u64| sum as f64 / count.max(1) as f64;
        let (stations, failures) = (self.due.len() as u64, self.failure_count);
        let totals = &self.totals;
        let mean_work_lost = totals.work_lost as f64 / failures.max(1) as f64;
        Estimate {
            strategy: self.strategy,
            checkpoints: mean(totals.checkpoints, stations),
            forced: mean(totals.forced, stations),
            saved_bytes: totals.saved_bytes,
            logged_bytes: totals.logged_bytes,
            stations_rolled_back: mean(totals.stations_rolled_back, failures),
            work_lost: mean_work_lost / (stations as f64 * self.period as f64),
            checkpoints_lost: mean(totals.checkpoints_lost, failures),
            restart_fraction: mean(totals.restarts, failures),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::{Barrier, Compute, EndPhase, Read, Write};

    const SETTINGS: Settings = Settings {
        checkpoints: 20,
        failures: 100,
    };

    #[test]
    fn work_lost_is_independent_of_the_time_scale() {
        let settings = Settings {
            failures: 10_000,
            ..SETTINGS
        };
        let work_lost = |microseconds| {
            let phase = [Write(0, 64), Compute(microseconds), EndPhase];
            let workers = vec![phase.repeat(200); 100];
            let found = estimate(&workers, Strategy::Coordinated, settings);
            found.expect("all workers finish").work_lost
        };
        // The estimate must not depend on the time scale: compare runs of 0.2 seconds and of one
        // hour.
        let (short, long) = (work_lost(1000), work_lost(18_000_000));
        assert!(short > 0.0 && (short - long).abs() < 0.01, "{short} {long}");
    }

    /// A one-dimensional stencil, in which each worker reads what its neighbors wrote in the
    /// previous phase.
    fn stencil(workers: u64, phases: usize) -> Vec<Vec<Event>> {
        let own = |worker: u64| 6400 * (worker + 1);
        let phase = |worker: u64| {
            [
                Read(own(worker) - 64, 64),
                Read(own(worker) + 6400, 64),
                Barrier,
                Write(own(worker), 6400),
                EndPhase,
            ]
        };
        (0..workers).map(|it| phase(it).repeat(phases)).collect()
    }

    fn estimates(workers: &[Vec<Event>]) -> [Estimate; 4] {
        Strategy::ALL.map(|strategy| estimate(workers, strategy, SETTINGS).unwrap())
    }

    #[test]
    fn sharing_causes_domino_effect_only_with_independent_checkpoints() {
        let [coordinated, independent, induced, logged] = estimates(&stencil(8, 400));
        assert_eq!(coordinated.stations_rolled_back, 8.0);
        let work_lost = coordinated.work_lost;
        assert!((0.4..0.6).contains(&work_lost), "{work_lost}");
        assert_eq!(coordinated.checkpoints_lost, 0.0);
        // Domino effect: each rollback invalidates a neighbor's checkpoint, and so on.
        assert!(independent.restart_fraction > 0.9, "{independent:?}");
        assert!(independent.work_lost > 10.0, "{independent:?}");
        assert_eq!(induced.restart_fraction, 0.0);
        assert!(induced.work_lost < 2.0, "{induced:?}");
        assert!(induced.forced > 0.0, "{induced:?}");
        assert_eq!(logged.stations_rolled_back, 1.0);
        assert!(logged.work_lost < 0.1, "{logged:?}");
        assert!(logged.logged_bytes > 0, "{logged:?}");
        assert_eq!(coordinated.logged_bytes, 0);
    }

    #[test]
    fn station_without_sharing_rolls_back_alone() {
        let events_of = |worker: u64| vec![Write(640 * worker, 640); 500];
        let disjoint: Vec<_> = (0..5).map(events_of).collect();
        let [_, independent, induced, logged] = estimates(&disjoint);
        for found in [&independent, &induced, &logged] {
            assert_eq!(found.stations_rolled_back, 1.0, "{found:?}");
            assert_eq!(found.forced, 0.0, "{found:?}");
            assert!(found.work_lost < 0.2, "{found:?}");
            assert_eq!(found.logged_bytes, 0, "{found:?}");
        }
    }
}
