//! Teams whose phases are transactions: what conflicts runs again, what a phase did with others happens once, and
//! nobody goes back when a station dies.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use plurix::team::{
    self, Consistency, Program, Region, Setup, TeamError, TeamOptions, Turn, Worker,
};
use plurix::{Cluster, ErrorKind, Options, Result};

use super::{each, outputs, run_all};

fn transactional(name: &str, stations: u16, workers: u16) -> TeamOptions {
    let name = format!("{name}-{stations}-{workers}");
    let mut options = TeamOptions::new(&name).stations(stations).workers(workers);
    options.consistency = Some(Consistency::Transactional);
    options
}

pub(super) fn why(error: &plurix::Error) -> &TeamError {
    match error.kind() {
        ErrorKind::Team(why) => why,
        other => panic!("{other}"),
    }
}

/// Workers that do everything with each other that they can, and die now and then.
struct Busy {
    phases: u64,
    /// How often a phase may still end by a panic, and its station with it.
    deaths: AtomicU64,
}

/// Numbers of the workers, all in one line; and what they add to in steps.
type Numbers = [Region<u64>; 2];

impl Program for Busy {
    type Data = Numbers;
    type Output = [u64; 4];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Numbers> {
        Ok([setup.region(8)?, setup.region(1)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [numbers, sum]: &Numbers,
        phase: u64,
    ) -> Result<Turn<[u64; 4]>> {
        let (own, count) = (worker.index(), worker.count());
        if phase == self.phases {
            let total = worker.read(*sum, 0..1)?[0];
            let numbers = worker.read(*numbers, 0..8)?.iter().sum();
            let drawn = worker.fetch_add(7, 0)?;
            let most = worker.reduce(drawn, u64::max)?;
            return Ok(Turn::Done([total, numbers, most, phase]));
        }
        let everybody = worker.gather([own as u64, phase])?;
        assert!(
            everybody
                .iter()
                .copied()
                .eq((0..count as u64).map(|it| [it, phase]))
        );
        worker.fetch_add(7, 1)?;
        let seen = worker.atomically(0, |worker| {
            let mut sum = worker.write(*sum, 0..1)?;
            sum[0] += 1;
            Ok(sum[0])
        })?;
        assert!(
            seen > phase * count as u64,
            "all had stepped in the phase before"
        );
        worker.raise(own as u32, phase + 1)?;
        worker.wait_raised(((own + 1) % count) as u32, phase + 1)?;
        let one_less = |left: u64| left.checked_sub(1);
        let is_last = |left| own == count - 1 && phase % 3 == 1 && left;
        if is_last(self.deaths.load(Ordering::Relaxed) > 0) {
            let relaxed = Ordering::Relaxed;
            let _ = self.deaths.fetch_update(relaxed, relaxed, one_less);
            panic!("this station dies in phase {phase}");
        }
        // They share a line, which only one of those who have read it can change.
        worker.write(*numbers, own..own + 1)?[0] += phase;
        Ok(Turn::Next)
    }
}

#[test]
fn what_workers_do_with_each_other_happens_once() {
    let cluster = Cluster::local(0).unwrap();
    for (stations, workers) in [(1, 1), (1, 3), (2, 1), (3, 2)] {
        let program = Busy {
            phases: 12,
            deaths: AtomicU64::new(0),
        };
        let options = transactional("busy", stations, workers);
        let ran = run_all(cluster.address(), &options, &program);
        let ran: Vec<_> = ran.into_iter().map(Result::unwrap).collect();
        let all = u64::from(stations * workers);
        let expected = [all * 12, all * 66, all * 12, 12];
        for report in &ran {
            assert!(
                report.outputs.iter().all(|found| *found == expected),
                "{report:?}"
            );
            assert_eq!(report.restarts, 0);
        }
        let again: u64 = ran.iter().map(|report| report.counts.restarts).sum();
        assert!(
            again > 0 || all == 1,
            "those who share a line got in each other's way"
        );
    }
}

#[test]
fn what_was_done_for_each_region_is_told() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("told", 2, 1);
    options.retain = true;
    let program = Busy {
        phases: 6,
        deaths: AtomicU64::new(0),
    };
    outputs(cluster.address(), &options, &program);
    let mut observer = cluster.join().unwrap();
    let told = observer.transaction(|tx| team::statistics(tx, &options.name));
    let regions = told.unwrap().unwrap().regions;
    assert_eq!(regions.len(), 2);
    for region in regions {
        assert_eq!(region.consistency, Consistency::Transactional);
        // Each worker has changed it in each phase.
        assert!(region.counts.diffs >= 2 * 6, "{:?}", region.counts);
        assert!(
            region.counts.bytes >= region.counts.diffs,
            "{:?}",
            region.counts
        );
    }
}

#[test]
fn a_station_that_dies_takes_nobody_back() {
    let cluster = Cluster::local(0).unwrap();
    let program = Busy {
        phases: 12,
        deaths: AtomicU64::new(3),
    };
    let options = transactional("mortal", 2, 2);
    let (lives, address) = (AtomicU64::new(0), cluster.address().clone());
    let ran = each(&options, || {
        loop {
            lives.fetch_add(1, Ordering::Relaxed);
            let life =
                AssertUnwindSafe(|| team::run(&address, Options::default(), &options, &program));
            match catch_unwind(life) {
                Ok(Err(error)) if matches!(why(&error), TeamError::Full(_)) => {}
                Ok(ended) => return ended.unwrap(),
                Err(_) => {}
            }
        }
    });
    assert!(lives.into_inner() >= 5);
    for report in ran {
        assert_eq!(report.outputs, [[48, 264, 48, 12]; 2]);
        assert_eq!(report.restarts, 0);
    }
}

#[test]
fn the_living_take_the_place_of_the_dead() {
    let cluster = Cluster::local(0).unwrap();
    let program = Busy {
        phases: 12,
        deaths: AtomicU64::new(1),
    };
    let mut options = transactional("bereaved", 2, 2);
    options.spread = true;
    let address = cluster.address().clone();
    let live = || team::run(&address, Options::default(), &options, &program);
    let mut ran = each(&options, || catch_unwind(AssertUnwindSafe(live)));
    ran.sort_by_key(Result::is_err);
    let [Ok(Ok(survivor)), Err(_)] = &ran[..] else {
        panic!("one was to die: {ran:?}");
    };
    assert_eq!(survivor.outputs, [[48, 264, 48, 12]; 4]);
}

/// What is refused, each in a phase of its own.
struct Refused;

impl Program for Refused {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(100)
    }

    fn phase(&self, worker: &mut Worker<'_>, region: &Region<u64>, phase: u64) -> Result<Turn<()>> {
        use TeamError::{NoCells, NotInTransactions, WithinStep, WritesBefore};
        let refused = |error: plurix::Error, is: fn(&TeamError) -> bool| {
            assert!(is(why(&error)), "{error}");
        };
        match phase {
            0 => {
                worker.write_from(*region, 7, &[1, 2])?;
                refused(worker.barrier().unwrap_err(), |it| {
                    matches!(it, WritesBefore)
                });
                let step = worker.atomically(0, |_| Ok(()));
                refused(step.unwrap_err(), |it| matches!(it, WritesBefore));
            }
            1 => {
                let lock = worker.lock(0).map(drop);
                refused(lock.unwrap_err(), |it| matches!(it, NotInTransactions(_)));
                let cell = worker.cell(*region, 0).map(drop);
                refused(cell.unwrap_err(), |it| matches!(it, NoCells(_)));
                let publish = worker.publish(*region, 0..1);
                refused(publish.unwrap_err(), |it| {
                    matches!(it, NotInTransactions(_))
                });
                worker.atomically(0, |worker| {
                    let counted = worker.fetch_add(0, 1);
                    refused(counted.unwrap_err(), |it| matches!(it, WithinStep));
                    Ok(())
                })?;
            }
            _ => {
                assert_eq!(worker.read(*region, 6..10)?[..], [0, 1, 2, 0]);
                let mut copy = [0; 3];
                worker.read_into(*region, 7, &mut copy)?;
                assert_eq!(copy, [1, 2, 0]);
                return Ok(Turn::Done(()));
            }
        }
        Ok(Turn::Next)
    }
}

#[test]
fn what_a_phase_cannot_take_back_is_refused() {
    let cluster = Cluster::local(0).unwrap();
    outputs(cluster.address(), &transactional("refused", 1, 1), &Refused);
}

/// Numbers of which each phase changes all bytes: more than a commit can hold.
struct Long;

impl Long {
    const LEN: usize = 5_500_000;

    fn next(number: u64) -> u64 {
        (number ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl Program for Long {
    type Data = Region<u64>;
    type Output = bool;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(Self::LEN)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        numbers: &Region<u64>,
        phase: u64,
    ) -> Result<Turn<bool>> {
        if phase < 2 {
            let mut numbers = worker.write(*numbers, 0..Self::LEN)?;
            for (at, number) in numbers.iter_mut().enumerate() {
                *number = Self::next(*number + at as u64 * (1 - phase));
            }
            return Ok(Turn::Next);
        }
        let numbers = worker.read(*numbers, 0..Self::LEN)?;
        let mut numbers = (0..).zip(&numbers[..]);
        Ok(Turn::Done(
            numbers.all(|(at, number)| *number == Self::next(Self::next(at))),
        ))
    }
}

#[test]
fn a_phase_may_change_more_than_one_commit_can_hold() {
    let cluster = Cluster::local(0).unwrap();
    let found = outputs(cluster.address(), &transactional("long", 1, 1), &Long);
    assert_eq!(found, [true]);
}

#[test]
fn who_waits_for_a_station_that_never_comes_is_told() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("lonely", 2, 1);
    options.patience = std::time::Duration::from_millis(100);
    let program = Busy {
        phases: 1,
        deaths: AtomicU64::new(0),
    };
    let ran = team::run(cluster.address(), Options::default(), &options, &program);
    let error = ran.unwrap_err();
    assert!(matches!(why(&error), TeamError::Absent(_)), "{error}");
}
