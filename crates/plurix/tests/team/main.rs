//! Teams whose stations are threads of this process, on real memory, page faults and connections.

#![allow(clippy::unwrap_used)]

mod adopted;
mod ladder;
mod lifecycle;
mod litmus;
mod logged;
mod mixed;
mod racing;
mod transactional;
mod watched;

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::time::Duration;

use plurix::net::Address;
use plurix::team::{
    LineOptions, Mechanism, Placement, Program, Region, RegionOptions, Report, Setup, TeamError,
    TeamOptions, Turn, Worker,
};
use plurix::{Cluster, ClusterOptions, ErrorKind, Options, Ptr, Result, Station};

/// What each station of a team comes to, which are threads that `live`.
fn each<T: Send>(options: &TeamOptions, live: impl Fn() -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let stations: Vec<_> = (0..options.stations).map(|_| scope.spawn(&live)).collect();
        let joined = stations.into_iter().map(|station| station.join());
        joined.map(Result::unwrap).collect()
    })
}

/// Runs all stations of a team.
fn run_all<P: Program>(
    address: &Address,
    options: &TeamOptions,
    program: &P,
) -> Vec<Result<Report<P::Output>>> {
    each(options, || {
        plurix::team::run(address, Options::default(), options, program)
    })
}

/// Runs all stations of a team, which comes to its end; returns the outputs by rank.
fn outputs<P: Program>(address: &Address, options: &TeamOptions, program: &P) -> Vec<P::Output> {
    let reports = run_all(address, options, program).into_iter();
    let mut reports: Vec<_> = reports.map(Result::unwrap).collect();
    reports.sort_by_key(|report| report.rank);
    let outputs = reports.into_iter().map(|report| report.outputs);
    outputs.flatten().collect()
}

/// Every way in which stations can be connected and faults be noticed.
fn variants() -> Vec<(u16, u16, bool, Mechanism)> {
    let mut variants = Vec::new();
    for (stations, workers) in [(1, 1), (1, 3), (2, 1), (3, 2)] {
        for shares_memory in [false, true] {
            for mechanism in [Mechanism::Userfault, Mechanism::Protection] {
                variants.push((stations, workers, shares_memory, mechanism));
            }
        }
    }
    variants
}

fn team(name: &str, variant: (u16, u16, bool, Mechanism)) -> TeamOptions {
    let (stations, workers, shares_memory, mechanism) = variant;
    let name = format!("{name}-{stations}-{workers}-{shares_memory}-{mechanism}");
    let mut options = TeamOptions::new(&name).stations(stations).workers(workers);
    options.shared_memory = shares_memory;
    options.mechanism = Some(mechanism);
    options
}

/// Workers that add to the same numbers under a lock, and to a counter without one.
struct Counting {
    rounds: u64,
}

impl Program for Counting {
    type Data = Region<u64>;
    type Output = (u64, Vec<u64>);

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(600)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        numbers: &Region<u64>,
        _: u64,
    ) -> Result<Turn<(u64, Vec<u64>)>> {
        let mut drawn = Vec::new();
        for round in 0..self.rounds {
            let locked = worker.lock((round % 3) as u32)?;
            // One page for all three locks.
            let at = round as usize % 3;
            locked.write(*numbers, at..at + 1)?[0] += 1;
            drop(locked);
            drawn.push(worker.fetch_add(1, 1)?);
        }
        worker.barrier()?;
        let sum = worker.read(*numbers, 0..3)?.iter().sum();
        Ok(Turn::Done((sum, drawn)))
    }
}

/// Each worker brings to a file what others have written, and fills its part of another region from there.
struct Copies {
    len: usize,
}

impl Program for Copies {
    type Data = [Region<u8>; 2];
    type Output = bool;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<u8>; 2]> {
        let options = RegionOptions::default().placement(Placement::Cyclic(1));
        Ok([
            setup.region_with(self.len, &options)?,
            setup.region_with(self.len, &options)?,
        ])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [from, to]: &[Region<u8>; 2],
        phase: u64,
    ) -> Result<Turn<bool>> {
        let part = worker.part(self.len);
        if phase == 0 {
            let mut mine = worker.write(*from, part.clone())?;
            let bytes = mine.iter_mut().zip(part);
            bytes.for_each(|(byte, at)| *byte = (at % 251) as u8);
            return Ok(Turn::Next);
        }
        if phase == 1 {
            let mut file = tempfile::tempfile().expect("there is a place for files");
            let all = worker.read(*from, 0..self.len)?;
            file.write_all(&all).expect("whatever lies elsewhere");
            let mut mine = worker.write(*to, part.clone())?;
            let read = file.read_exact_at(&mut mine, part.start as u64);
            read.expect("whatever lies elsewhere");
            return Ok(Turn::Next);
        }
        let all = worker.read(*to, 0..self.len)?;
        let mut bytes = all.iter().enumerate();
        Ok(Turn::Done(
            bytes.all(|(at, byte)| *byte == (at % 251) as u8),
        ))
    }
}

#[test]
fn files_take_slices_whose_pages_are_elsewhere() {
    let cluster = Cluster::local(0).unwrap();
    for mechanism in [Mechanism::Userfault, Mechanism::Protection] {
        let options = team("copies", (2, 1, true, mechanism));
        let same = outputs(cluster.address(), &options, &Copies { len: 3_000_000 });
        assert_eq!(same, [true, true], "{mechanism}");
    }
}

#[test]
fn locks_exclude_and_counters_count() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let program = Counting { rounds: 30 };
        let options = team("counting", variant);
        let ran = outputs(cluster.address(), &options, &program);
        let total = ran.len() as u64 * program.rounds;
        assert!(ran.iter().all(|(sum, _)| *sum == total), "{variant:?}");
        let mut drawn: Vec<u64> = ran.into_iter().flat_map(|(_, drawn)| drawn).collect();
        drawn.sort_unstable();
        assert!(drawn.into_iter().eq(0..total), "{variant:?}");
    }
}

/// Workers that hand a page on by flags, and look at another one without any order.
struct Relay {
    rounds: u64,
    /// Not among workers of one station, who must not look while one of them writes.
    has_board: bool,
}

impl Program for Relay {
    type Data = [Region<u64>; 2];
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<u64>; 2]> {
        Ok([setup.region(512)?, setup.region(3000)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [baton, board]: &[Region<u64>; 2],
        phase: u64,
    ) -> Result<Turn<u64>> {
        let (own, count) = (worker.index() as u64, worker.count() as u64);
        if phase == 1 {
            let mut found = vec![0; 3000];
            worker.read_into(*board, 0, &mut found)?;
            let expected = if self.has_board { self.rounds } else { 0 };
            assert!(found.iter().all(|value| *value == expected));
            assert_eq!(worker.broadcast(0, 7 + own)?, 7);
            return Ok(Turn::Done(worker.read(*baton, 0..1)?[0]));
        }
        for round in 0..self.rounds {
            let turn = round * count + own;
            worker.wait_raised(5, turn)?;
            {
                let mut word = worker.write(*baton, 0..1)?;
                assert_eq!(word[0], turn, "what was written before the flag was raised");
                word[0] += 1;
            }
            worker.raise(5, turn + 1)?;
        }
        // The last one writes the board, and all look until they see that.
        if self.has_board && own == count - 1 {
            let news = vec![self.rounds; 3000];
            worker.write_from(*board, 0, &news)?;
            worker.publish(*board, 0..3000)?;
        }
        while self.has_board && worker.read(*board, 2999..3000)?[0] != self.rounds {
            worker.refresh(*board, 0..3000)?;
        }
        Ok(Turn::Next)
    }
}

#[test]
fn flags_order_what_was_written_before_them() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let program = Relay {
            rounds: 10,
            has_board: variant.1 == 1,
        };
        let options = team("relay", variant);
        let ran = outputs(cluster.address(), &options, &program);
        let turns = ran.len() as u64 * program.rounds;
        assert!(ran.iter().all(|turn| *turn == turns), "{variant:?}");
    }
}

/// Folds a float in the workers' order.
struct Folding;

impl Program for Folding {
    type Data = u64;
    type Output = f64;

    fn setup(&self, _: &mut Setup<'_, '_>) -> Result<u64> {
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, _: u64) -> Result<Turn<f64>> {
        let mine = 0.1_f64.powi(worker.index() as i32);
        Ok(Turn::Done(worker.reduce(mine, |a, b| a * 0.3 + b)?))
    }
}

#[test]
fn a_reduction_has_the_same_bits_everywhere() {
    let cluster = Cluster::local(0).unwrap();
    let folded = |stations, workers| {
        let name = format!("folding-{stations}");
        let options = TeamOptions::new(&name).stations(stations).workers(workers);
        outputs(cluster.address(), &options, &Folding)
    };
    let (one, three) = (folded(1, 6), folded(3, 2));
    assert!(
        one.iter()
            .chain(&three)
            .all(|result| result.to_bits() == one[0].to_bits())
    );
}

/// Touches what another worker of the station has, or fails.
struct Mistaken {
    fails: bool,
    seen: Mutex<Vec<String>>,
}

impl Program for Mistaken {
    type Data = Region<u32>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u32>> {
        setup.region(100)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u32>, _: u64) -> Result<Turn<()>> {
        if worker.index() == 0 {
            let one = worker.write(*data, 10..20)?;
            let other = worker.read(*data, 19..30);
            if self.fails {
                other?;
            } else if let Err(error) = other {
                self.seen.lock().unwrap().push(error.to_string());
            }
            drop(one);
        }
        worker.barrier()?;
        Ok(Turn::Done(()))
    }
}

#[test]
fn slices_that_overlap_are_refused_and_a_failure_ends_the_team() {
    let cluster = Cluster::local(0).unwrap();
    let program = Mistaken {
        fails: false,
        seen: Mutex::default(),
    };
    let options = TeamOptions::new("mistaken").stations(2);
    outputs(cluster.address(), &options, &program);
    assert_eq!(program.seen.lock().unwrap().len(), 1);

    let program = Mistaken {
        fails: true,
        seen: Mutex::default(),
    };
    let options = TeamOptions::new("failing").stations(2).workers(2);
    let ran = run_all(cluster.address(), &options, &program);
    let errors: Vec<_> = ran.into_iter().map(Result::unwrap_err).collect();
    let is_cause = |error: &&plurix::Error| matches!(error.kind(), ErrorKind::Lent(_));
    assert_eq!(errors.iter().filter(is_cause).count(), 1, "{errors:?}");
}

#[test]
fn what_cannot_be_a_team_is_refused() {
    let cluster = Cluster::local(0).unwrap();
    let run = |options: &TeamOptions| {
        let ran = plurix::team::run(cluster.address(), Options::default(), options, &Folding);
        match ran.expect_err("it is refused").into_kind() {
            ErrorKind::Team(error) => *error,
            other => panic!("{other}"),
        }
    };
    let none = TeamOptions::new("none").stations(0);
    assert!(matches!(run(&none), TeamError::Size));
    let mut alone = TeamOptions::new("alone").stations(2);
    alone.patience = Duration::from_millis(50);
    assert!(matches!(run(&alone), TeamError::Absent(_)));
    let other = TeamOptions::new("alone").stations(3);
    assert!(matches!(
        run(&other),
        TeamError::OtherSize {
            found: 2,
            wanted: 3
        }
    ));
}

#[test]
fn whoever_is_patient_may_be_so_for_ever() {
    const EVER: Duration = Duration::MAX;
    let word = Ptr::<u64>::at(1 << 34);
    let mut options = ClusterOptions::new(1);
    let (server, station) = (&mut options.server, &mut options.station);
    (server.token_max, server.failure_timeout, server.spin) = (EVER, EVER, EVER);
    server.checkpoint.iter_mut().for_each(|it| it.every = EVER);
    (station.patience, station.log_full_patience) = (EVER, EVER);
    (station.spin, station.freshness) = (EVER, EVER);
    let station = station.clone();
    let mut cluster = Cluster::start(options).unwrap();
    let address = cluster.address().clone();
    let waiter = &mut cluster.stations()[0];
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| {
            waiter.transaction(|tx| match *tx.get(word)? {
                0 => Err(tx.wait_for_change_for(EVER)),
                number => Ok(number),
            })
        });
        let mut other = Station::join(&address, station.clone()).unwrap();
        other.transaction(|tx| tx.set(word, 7)).unwrap();
        assert_eq!(waits.join().unwrap().unwrap(), 7);
        let last = other.statistics().last_commit;
        assert!(other.wait_durable(last, Some(EVER)).unwrap());
    });
    plurix::checkpoint(&address, None, EVER).unwrap();
    let mut team = TeamOptions::new("patient");
    (team.patience, team.spin) = (EVER, EVER);
    team.lines = Some(LineOptions::every(EVER));
    plurix::team::run(&address, station, &team, &Folding).unwrap();
}
