//! Tests of teams whose phases are transactions. A conflicting phase is retried, its
//! synchronization operations take effect only once, and a station failure causes no rollback.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use plurix::team::{self, Consistency, Phase, Program, Setup, TeamOptions};
use plurix::{Cluster, Options, Result};

use super::{on_each_station, outputs, program, run_all};

fn transactional(name: &str, stations: u16, workers: u16) -> TeamOptions {
    let name = format!("{name}-{stations}-{workers}");
    let mut options = TeamOptions::new(&name).stations(stations).workers(workers);
    options.consistency = Some(Consistency::Transactional);
    options
}

/// Workers use every supported synchronization primitive for `phases` phases. The last worker
/// panics `crashes` times, each of which simulates a station crash.
fn all_primitives(phases: u64, crashes: u64) -> impl Program<Output = [u64; 4]> {
    let crashes_left = AtomicU64::new(crashes);
    // Per-worker values that share one cache line, and a sum that is updated in atomic sections.
    let setup = |setup: &mut Setup<'_, '_>| Ok([setup.region::<u64>(8)?, setup.region(1)?]);
    program(setup, move |worker, [numbers, sum], phase| {
        let (index, count) = (worker.index(), worker.count());
        if phase == phases {
            let total = worker.read(sum, 0..1)?[0];
            let numbers = worker.read(numbers, 0..8)?.iter().sum();
            let counter = worker.fetch_add(7, 0)?;
            let max = worker.reduce(counter, u64::max)?;
            return Ok(Phase::Done([total, numbers, max, phase]));
        }
        let expected: Vec<_> = (0..count as u64).map(|index| [index, phase]).collect();
        assert_eq!(worker.gather([index as u64, phase])?, expected);
        worker.fetch_add(7, 1)?;
        let seen = worker.atomically(0, |worker| {
            let mut sum = worker.write(sum, 0..1)?;
            sum[0] += 1;
            Ok(sum[0])
        })?;
        assert!(seen > phase * count as u64, "missed an earlier section");
        worker.set_flag(index as u32, phase + 1)?;
        worker.wait_flag(((index + 1) % count) as u32, phase + 1)?;
        if index == count - 1 && phase % 3 == 1 && crashes_left.load(Ordering::Relaxed) > 0 {
            crashes_left.fetch_sub(1, Ordering::Relaxed);
            panic!("simulated station crash in phase {phase}");
        }
        // All workers write the same cache line, so concurrent phases conflict.
        worker.write(numbers, index..index + 1)?[0] += phase;
        Ok(Phase::Continue)
    })
}

#[test]
fn sync_operations_take_effect_once_despite_restarts() {
    let cluster = Cluster::local(0).unwrap();
    for (stations, workers) in [(1, 1), (1, 3), (2, 1), (3, 2)] {
        let program = all_primitives(12, 0);
        let options = transactional("busy", stations, workers);
        let results = run_all(cluster.address(), &options, &program);
        let results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
        let all = u64::from(stations * workers);
        let expected = [all * 12, all * 66, all * 12, 12];
        for report in &results {
            assert_eq!(report.outputs, vec![expected; workers.into()]);
            assert_eq!(report.restarts, 0);
        }
        let restarts: u64 = results.iter().map(|report| report.counts.restarts).sum();
        assert!(restarts > 0 || all == 1, "no phase conflicted");
    }
}

#[test]
fn per_region_statistics_are_reported() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("told", 2, 1);
    options.retain = true;
    let program = all_primitives(6, 0);
    outputs(cluster.address(), &options, &program);
    let mut observer = cluster.join().unwrap();
    let statistics = observer.transaction(|tx| team::statistics(tx, &options.name));
    let regions = statistics.unwrap().unwrap().regions;
    assert_eq!(regions.len(), 2);
    for region in regions {
        assert_eq!(region.consistency, Consistency::Transactional);
        // Each worker modified the region in each phase.
        let counts = region.counts;
        assert!((2 * 6..=counts.bytes).contains(&counts.diffs), "{counts:?}");
    }
}

#[test]
fn station_failure_does_not_roll_back_survivors() {
    let cluster = Cluster::local(0).unwrap();
    let program = all_primitives(12, 3);
    let options = transactional("mortal", 2, 2);
    let (incarnations, address) = (AtomicU64::new(0), cluster.address().clone());
    let results = on_each_station(&options, || {
        loop {
            incarnations.fetch_add(1, Ordering::Relaxed);
            let run_station =
                AssertUnwindSafe(|| team::run(&address, Options::default(), &options, &program));
            match catch_unwind(run_station) {
                Ok(Ok(report)) => return report,
                Ok(error) => assert_team_error!(error, Full(_)),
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
    let program = all_primitives(12, 1);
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

#[test]
fn operations_that_cannot_be_undone_are_rejected() {
    let setup = |setup: &mut Setup<'_, '_>| setup.region::<u64>(100);
    let program = program(setup, |worker, region, phase| {
        match phase {
            0 => {
                worker.write_from(region, 7, &[1, 2])?;
                assert_team_error!(worker.barrier(), SyncAfterWrite);
                assert_team_error!(worker.atomically(0, |_| Ok(())), SyncAfterWrite);
            }
            1 => {
                assert_team_error!(worker.lock(0), UnsupportedInTransactions(_));
                assert_team_error!(worker.cell(region, 0), CellsUnsupported(_));
                assert_team_error!(worker.publish(region, 0..1), UnsupportedInTransactions(_));
                worker.atomically(0, |worker| {
                    assert_team_error!(worker.fetch_add(0, 1), SyncInAtomicSection);
                    Ok(())
                })?;
            }
            _ => {
                assert_eq!(worker.read(region, 6..10)?[..], [0, 1, 2, 0]);
                let mut copy = [0; 3];
                worker.read_into(region, 7, &mut copy)?;
                assert_eq!(copy, [1, 2, 0]);
                return Ok(Phase::Done(()));
            }
        }
        Ok(Phase::Continue)
    });
    let cluster = Cluster::local(0).unwrap();
    outputs(cluster.address(), &transactional("refused", 1, 1), &program);
}

#[test]
fn a_phase_may_change_more_than_one_commit_can_hold() {
    const LEN: usize = 5_500_000;
    let next = |number: u64| (number ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let setup = |setup: &mut Setup<'_, '_>| setup.region::<u64>(LEN);
    let program = program(setup, |worker, numbers, phase| {
        if phase < 2 {
            for (at, number) in worker.write(numbers, 0..LEN)?.iter_mut().enumerate() {
                *number = next(*number + at as u64 * (1 - phase));
            }
            return Ok(Phase::Continue);
        }
        let expected = (0..LEN as u64).map(|at| next(next(at)));
        let is_correct = worker.read(numbers, 0..LEN)?.iter().copied().eq(expected);
        Ok(Phase::Done(is_correct))
    });
    let cluster = Cluster::local(0).unwrap();
    let found = outputs(cluster.address(), &transactional("long", 1, 1), &program);
    assert_eq!(found, [true]);
}

#[test]
fn missing_station_causes_join_timeout() {
    let cluster = Cluster::local(0).unwrap();
    let mut options = transactional("lonely", 2, 1);
    options.join_timeout = std::time::Duration::from_millis(100);
    let program = all_primitives(1, 0);
    let result = team::run(cluster.address(), Options::default(), &options, &program);
    assert_team_error!(result, JoinTimeout(_));
}
