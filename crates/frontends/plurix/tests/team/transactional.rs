//! Tests of teams whose phases are transactions. A conflicting phase is retried, its
//! synchronization operations take effect only once, and a station failure causes no rollback.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use plurix::team::{
    self, Consistency, Phase, Program, Region, Setup, TeamError, TeamOptions, Worker,
};
use plurix::{Cluster, Options, Result};

use super::{on_each_station, outputs, run_all, team_error};

fn transactional(name: &str, stations: u16, workers: u16) -> TeamOptions {
    let name = format!("{name}-{stations}-{workers}");
    let mut options = TeamOptions::new(&name).stations(stations).workers(workers);
    options.consistency = Some(Consistency::Transactional);
    options
}

/// Workers use every supported synchronization primitive, and optionally crash.
struct AllPrimitives {
    phases: u64,
    /// Remaining number of panics, each of which simulates a station crash.
    crashes_left: AtomicU64,
}

impl AllPrimitives {
    fn new(phases: u64, crashes: u64) -> Self {
        let crashes_left = AtomicU64::new(crashes);
        Self {
            phases,
            crashes_left,
        }
    }
}

/// Per-worker values that share one cache line, and a sum that is updated in atomic sections.
type Numbers = [Region<u64>; 2];

impl Program for AllPrimitives {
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
    ) -> Result<Phase<[u64; 4]>> {
        let (index, count) = (worker.index(), worker.count());
        if phase == self.phases {
            let total = worker.read(*sum, 0..1)?[0];
            let numbers = worker.read(*numbers, 0..8)?.iter().sum();
            let counter = worker.fetch_add(7, 0)?;
            let max = worker.reduce(counter, u64::max)?;
            return Ok(Phase::Done([total, numbers, max, phase]));
        }
        let gathered = worker.gather([index as u64, phase])?;
        assert!(
            gathered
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
            "missed an atomic section of the previous phase"
        );
        worker.set_flag(index as u32, phase + 1)?;
        worker.wait_flag(((index + 1) % count) as u32, phase + 1)?;
        let decrement = |remaining: u64| remaining.checked_sub(1);
        let should_crash = |any_left| index == count - 1 && phase % 3 == 1 && any_left;
        if should_crash(self.crashes_left.load(Ordering::Relaxed) > 0) {
            let relaxed = Ordering::Relaxed;
            let _ = self.crashes_left.fetch_update(relaxed, relaxed, decrement);
            panic!("simulated station crash in phase {phase}");
        }
        // All workers write the same cache line, so concurrent phases conflict.
        worker.write(*numbers, index..index + 1)?[0] += phase;
        Ok(Phase::Continue)
    }
}

#[test]
fn sync_operations_take_effect_once_despite_restarts() {
    let cluster = Cluster::local(0).unwrap();
    for (stations, workers) in [(1, 1), (1, 3), (2, 1), (3, 2)] {
        let program = AllPrimitives::new(12, 0);
        let options = transactional("busy", stations, workers);
        let results = run_all(cluster.address(), &options, &program);
        let results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
        let all = u64::from(stations * workers);
        let expected = [all * 12, all * 66, all * 12, 12];
        for report in &results {
            assert!(
                report.outputs.iter().all(|found| *found == expected),
                "{report:?}"
            );
            assert_eq!(report.restarts, 0);
        }
        let restarts: u64 = results.iter().map(|report| report.counts.restarts).sum();
        assert!(
            restarts > 0 || all == 1,
            "expected conflicts on the shared cache line"
        );
    }
}

#[test]
fn per_region_statistics_are_reported() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("told", 2, 1);
    options.retain = true;
    let program = AllPrimitives::new(6, 0);
    outputs(cluster.address(), &options, &program);
    let mut observer = cluster.join().unwrap();
    let statistics = observer.transaction(|tx| team::statistics(tx, &options.name));
    let regions = statistics.unwrap().unwrap().regions;
    assert_eq!(regions.len(), 2);
    for region in regions {
        assert_eq!(region.consistency, Consistency::Transactional);
        // Each worker modified the region in each phase.
        assert!(region.counts.diffs >= 2 * 6, "{:?}", region.counts);
        assert!(
            region.counts.bytes >= region.counts.diffs,
            "{:?}",
            region.counts
        );
    }
}

#[test]
fn station_failure_does_not_roll_back_survivors() {
    let cluster = Cluster::local(0).unwrap();
    let program = AllPrimitives::new(12, 3);
    let options = transactional("mortal", 2, 2);
    let (incarnations, address) = (AtomicU64::new(0), cluster.address().clone());
    let results = on_each_station(&options, || {
        loop {
            incarnations.fetch_add(1, Ordering::Relaxed);
            let run_station =
                AssertUnwindSafe(|| team::run(&address, Options::default(), &options, &program));
            match catch_unwind(run_station) {
                Ok(Ok(report)) => return report,
                Ok(error) => assert!(matches!(team_error(error), TeamError::Full(_))),
                Err(_) => {}
            }
        }
    });
    assert!(incarnations.into_inner() >= 5);
    for report in results {
        assert_eq!(report.outputs, [[48, 264, 48, 12]; 2]);
        assert_eq!(report.restarts, 0);
    }
}

#[test]
fn survivors_take_over_workers_of_a_failed_station() {
    let cluster = Cluster::local(0).unwrap();
    let program = AllPrimitives::new(12, 1);
    let mut options = transactional("bereaved", 2, 2);
    options.shrink_on_failure = true;
    let address = cluster.address().clone();
    let run_station = || team::run(&address, Options::default(), &options, &program);
    let mut results = on_each_station(&options, || catch_unwind(AssertUnwindSafe(run_station)));
    results.sort_by_key(Result::is_err);
    let [Ok(Ok(survivor)), Err(_)] = &results[..] else {
        panic!("expected exactly one crash: {results:?}");
    };
    assert_eq!(survivor.outputs, [[48, 264, 48, 12]; 4]);
}

/// Checks the errors for operations that a transactional phase does not allow.
struct UnsupportedOperations;

impl Program for UnsupportedOperations {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(100)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        region: &Region<u64>,
        phase: u64,
    ) -> Result<Phase<()>> {
        use TeamError::{
            CellsUnsupported, SyncAfterWrite, SyncInAtomicSection, UnsupportedInTransactions,
        };
        match phase {
            0 => {
                worker.write_from(*region, 7, &[1, 2])?;
                assert!(matches!(team_error(worker.barrier()), SyncAfterWrite));
                let section = worker.atomically(0, |_| Ok(()));
                assert!(matches!(team_error(section), SyncAfterWrite));
            }
            1 => {
                let lock = team_error(worker.lock(0));
                assert!(matches!(lock, UnsupportedInTransactions(_)));
                let cell = team_error(worker.cell(*region, 0));
                assert!(matches!(cell, CellsUnsupported(_)));
                let publish = team_error(worker.publish(*region, 0..1));
                assert!(matches!(publish, UnsupportedInTransactions(_)));
                worker.atomically(0, |worker| {
                    let counted = team_error(worker.fetch_add(0, 1));
                    assert!(matches!(counted, SyncInAtomicSection));
                    Ok(())
                })?;
            }
            _ => {
                assert_eq!(worker.read(*region, 6..10)?[..], [0, 1, 2, 0]);
                let mut copy = [0; 3];
                worker.read_into(*region, 7, &mut copy)?;
                assert_eq!(copy, [1, 2, 0]);
                return Ok(Phase::Done(()));
            }
        }
        Ok(Phase::Continue)
    }
}

#[test]
fn operations_that_cannot_be_undone_are_rejected() {
    let cluster = Cluster::local(0).unwrap();
    outputs(
        cluster.address(),
        &transactional("refused", 1, 1),
        &UnsupportedOperations,
    );
}

/// Rewrites a whole region that is larger than the maximum commit size in one phase.
struct LargeWrite;

impl LargeWrite {
    const LEN: usize = 5_500_000;

    fn next(number: u64) -> u64 {
        (number ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl Program for LargeWrite {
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
    ) -> Result<Phase<bool>> {
        if phase < 2 {
            let mut numbers = worker.write(*numbers, 0..Self::LEN)?;
            for (at, number) in numbers.iter_mut().enumerate() {
                *number = Self::next(*number + at as u64 * (1 - phase));
            }
            return Ok(Phase::Continue);
        }
        let numbers = worker.read(*numbers, 0..Self::LEN)?;
        let mut numbers = (0..).zip(&numbers[..]);
        Ok(Phase::Done(
            numbers.all(|(at, number)| *number == Self::next(Self::next(at))),
        ))
    }
}

#[test]
fn a_phase_may_change_more_than_one_commit_can_hold() {
    let cluster = Cluster::local(0).unwrap();
    let found = outputs(cluster.address(), &transactional("long", 1, 1), &LargeWrite);
    assert_eq!(found, [true]);
}

#[test]
fn missing_station_causes_join_timeout() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("lonely", 2, 1);
    options.join_timeout = std::time::Duration::from_millis(100);
    let program = AllPrimitives::new(1, 0);
    let result = team::run(cluster.address(), Options::default(), &options, &program);
    assert!(matches!(team_error(result), TeamError::JoinTimeout(_)));
}
