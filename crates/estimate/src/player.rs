//! Plays a program with one strategy: takes checkpoints, remembers what hangs on what, and has stations die.

use plurix::team::Event;

use crate::history::History;
use crate::memory::{Memory, Touch};
use crate::schedule::{self, Watch};
use crate::script::Access;
use crate::{Error, Estimate, Settings, Strategy};

/// Spreads any number of things evenly: the golden section of a circle, again and again.
fn spread(at: u64, over: u64) -> u64 {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    let part = u128::from(at.wrapping_mul(GOLDEN));
    ((part * u128::from(over)) >> 64) as u64
}

struct Player {
    strategy: Strategy,
    memory: Memory,
    history: History,
    /// Work between two checkpoints of a station.
    every: u64,
    /// When each station takes its next one.
    due: Vec<u64>,
    /// The moments of deaths to come, the next one last.
    deaths: Vec<u64>,
    died: u64,
    /// Who had touched the same memory before.
    earlier: Vec<Touch>,
    sums: Sums,
}

/// Over all stations, and over all deaths.
#[derive(Debug, Default)]
struct Sums {
    checkpoints: u64,
    forced: u64,
    saved_bytes: u64,
    logged_bytes: u64,
    stations_back: u64,
    /// In picoseconds, of which 64 bits hold no more than some months.
    lost: u128,
    checkpoints_lost: u64,
    to_the_beginning: u64,
}

pub(crate) fn play(
    workers: &[Vec<Event>],
    strategy: Strategy,
    settings: Settings,
) -> Result<Estimate, Error> {
    let end = schedule::run(workers, &mut Work)?;
    let every = (end / u64::from(settings.checkpoints.max(1))).max(1);
    let stations = workers.len() as u64;
    let deaths = u64::from(settings.deaths);
    let mut moments: Vec<_> = (1..=deaths)
        .map(|at| end / 2 + spread(at, end / 2))
        .collect();
    moments.sort_unstable_by(|a, b| b.cmp(a));
    let due = |station| match strategy {
        Strategy::Coordinated => every,
        _ => spread(station + 1, every),
    };
    let mut player = Player {
        strategy,
        memory: Memory::new(),
        history: History::new(workers.len()),
        every,
        due: (0..stations).map(due).collect(),
        deaths: moments,
        died: 0,
        earlier: Vec::new(),
        sums: Sums::default(),
    };
    schedule::run(workers, &mut player)?;
    Ok(player.estimate())
}

/// Nothing but the work itself.
struct Work;

impl Watch for Work {
    fn touch(&mut self, _: u32, _: u64, _: &Access) {}
}

impl Watch for Player {
    fn touch(&mut self, station: u32, now: u64, access: &Access) {
        while let Some(moment) = self.deaths.pop_if(|moment| *moment <= now) {
            // Who waits takes checkpoints, too.
            (0..self.due.len() as u32).for_each(|it| self.take_checkpoints(it, moment));
            self.die(moment);
        }
        self.take_checkpoints(station, now);
        self.memory.find_earlier(station, access, &mut self.earlier);
        if self.strategy == Strategy::Induced {
            let ordinals = self.earlier.iter().map(|it| self.history.ordinal(*it));
            let newest = ordinals.max().unwrap_or(0);
            if newest > self.history.ordinal(self.history.now(station)) {
                self.sums.forced += 1;
                self.checkpoint(station, now, newest);
            }
        }
        let by = self.history.now(station);
        for before in &self.earlier {
            self.history.hangs(by, *before);
        }
        let moved = self.memory.touch(by, access);
        self.sums.saved_bytes += moved.changed;
        if self.strategy == Strategy::Logged {
            self.sums.logged_bytes += moved.received;
        }
    }
}

impl Player {
    /// Takes those that were due before this station does something.
    fn take_checkpoints(&mut self, station: u32, now: u64) {
        if self.due[station as usize] > now {
            return;
        }
        // What all have done until now is a line that fits together.
        let stations = match self.strategy {
            Strategy::Coordinated => 0..self.due.len() as u32,
            _ => station..station + 1,
        };
        for station in stations {
            let due = &mut self.due[station as usize];
            // Since the last one of them it has done nothing that others see.
            let last = *due + (now - *due) / self.every * self.every;
            *due = last + self.every;
            let ordinal = self.history.ordinal(self.history.now(station)) + 1;
            self.checkpoint(station, last, ordinal);
        }
    }

    fn checkpoint(&mut self, station: u32, now: u64, ordinal: u32) {
        self.sums.checkpoints += 1;
        self.history.checkpoint(station, now, ordinal);
    }

    /// The next station dies, for a moment.
    fn die(&mut self, now: u64) {
        self.died += 1;
        let dead = spread(self.died, self.due.len() as u64) as u32;
        let from = match self.strategy {
            Strategy::Logged => vec![(dead, self.history.now(dead).interval)],
            Strategy::Coordinated => {
                let all = 0..self.due.len() as u32;
                all.map(|it| (it, self.history.now(it).interval)).collect()
            }
            Strategy::Independent | Strategy::Induced => {
                let undone = self.history.undo(dead).from;
                let undone = undone.into_iter().zip(0..);
                undone
                    .filter_map(|(from, station)| Some((station, from?)))
                    .collect()
            }
        };
        let mut furthest = 0;
        for &(station, interval) in &from {
            self.sums.lost += u128::from(now - self.history.begin(Touch { station, interval }));
            furthest = furthest.max(self.history.now(station).interval - interval);
        }
        self.sums.stations_back += from.len() as u64;
        self.sums.checkpoints_lost += u64::from(furthest);
        let begins_anew = from.iter().any(|(_, interval)| *interval == 0);
        self.sums.to_the_beginning += u64::from(begins_anew);
    }

    fn estimate(&self) -> Estimate {
        let of = |sum: u64, count: u64| sum as f64 / count.max(1) as f64;
        let stations = self.due.len() as u64;
        let Sums {
            checkpoints,
            forced,
            saved_bytes,
            logged_bytes,
            stations_back,
            lost,
            checkpoints_lost,
            to_the_beginning,
        } = self.sums;
        Estimate {
            strategy: self.strategy,
            checkpoints: of(checkpoints, stations),
            forced: of(forced, stations),
            saved_bytes,
            logged_bytes,
            stations_back: of(stations_back, self.died),
            lost: lost as f64 / self.died.max(1) as f64 / (stations as f64 * self.every as f64),
            checkpoints_lost: of(checkpoints_lost, self.died),
            to_the_beginning: of(to_the_beginning, self.died),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: Settings = Settings {
        checkpoints: 20,
        deaths: 100,
    };

    #[test]
    fn a_long_program_loses_as_many_intervals_as_a_short_one() {
        let settings = Settings {
            deaths: 10_000,
            ..SETTINGS
        };
        let lost = |microseconds| {
            let phase = [
                Event::Write(0, 64),
                Event::Work(microseconds),
                Event::EndPhase,
            ];
            let workers = vec![phase.repeat(200); 100];
            let found = play(&workers, Strategy::Coordinated, settings);
            found.expect("all come to their end").lost
        };
        // A fifth of a second, and an hour.
        let (short, long) = (lost(1000), lost(18_000_000));
        assert!(short > 0.0 && (short - long).abs() < 0.01, "{short} {long}");
    }

    /// Workers in a row that read what their neighbours have written in the phase before.
    fn row(workers: u64, phases: usize) -> Vec<Vec<Event>> {
        let own = |worker: u64| 6400 * (worker + 1);
        let phase = |worker: u64| {
            [
                Event::Read(own(worker) - 64, 64),
                Event::Read(own(worker) + 6400, 64),
                Event::Meet,
                Event::Write(own(worker), 6400),
                Event::EndPhase,
            ]
        };
        let of = |worker| std::iter::repeat_n(phase(worker), phases).flatten();
        (0..workers).map(|worker| of(worker).collect()).collect()
    }

    fn estimates(workers: &[Vec<Event>]) -> [Estimate; 4] {
        Strategy::ALL.map(|strategy| {
            let found = estimate(workers, strategy, SETTINGS);
            found.expect("the workers come to their end")
        })
    }

    use crate::estimate;

    #[test]
    fn who_shares_takes_others_back_unless_checkpoints_fit_together() {
        let [coordinated, independent, induced, logged] = estimates(&row(8, 400));
        assert_eq!(coordinated.stations_back, 8.0);
        assert!((0.4..0.6).contains(&coordinated.lost), "{coordinated:?}");
        assert_eq!(coordinated.checkpoints_lost, 0.0);
        // Each checkpoint is spoilt by one of a neighbour, whose own is spoilt again.
        assert!(independent.to_the_beginning > 0.9, "{independent:?}");
        assert!(independent.lost > 10.0, "{independent:?}");
        assert_eq!(induced.to_the_beginning, 0.0);
        assert!(induced.lost < 2.0 && induced.forced > 0.0, "{induced:?}");
        assert_eq!(logged.stations_back, 1.0);
        assert!(logged.lost < 0.1 && logged.logged_bytes > 0, "{logged:?}");
        assert_eq!(coordinated.logged_bytes, 0);
    }

    #[test]
    fn who_shares_nothing_goes_back_alone() {
        let alone: Vec<_> = (0..5)
            .map(|worker| vec![Event::Write(640 * worker, 640); 500])
            .collect();
        let [_, independent, induced, logged] = estimates(&alone);
        for found in [&independent, &induced, &logged] {
            assert_eq!(found.stations_back, 1.0, "{found:?}");
            assert_eq!(found.forced, 0.0, "{found:?}");
            assert!(found.lost < 0.2, "{found:?}");
            assert_eq!(found.logged_bytes, 0, "{found:?}");
        }
    }
}
