//! Tests of teams that mix consistency models. Atomic sections on transactional regions must take
//! effect exactly once, whichever checkpoint the team resumes from after a failure.

use std::sync::atomic::{AtomicBool, Ordering};

use plurix::team::{self, Consistency, Phase, Program, Setup, TeamOptions, Worker};
use plurix::{CheckpointStrategy, Cluster, Interrupt, Result};

use super::{await_checkpoint, every_phase, outputs, program, region, run_with_replacement};

const PHASES: u64 = 16;
/// The phase in which one station fails, on the first execution only.
const FAILURE_PHASE: u64 = 11;
/// Chosen so that each worker's accounts span more than one page.
const ACCOUNTS_PER_WORKER: usize = 600;

/// Workers deposit into accounts in atomic sections, and record the balances in a weak region.
/// `failure` holds whether a station has already failed, and the handle that makes this one fail.
fn bank(
    failure: Option<(&AtomicBool, Interrupt)>,
    has_checkpoints: bool,
) -> impl Program<Output = [u64; 4]> {
    let setup = |setup: &mut Setup<'_, '_>| {
        let notes = setup.region(setup.workers())?;
        // All workers share the first account.
        let accounts = 1 + setup.workers() * ACCOUNTS_PER_WORKER;
        let accounts = region(setup, accounts, Consistency::Transactional)?;
        Ok([notes, accounts, region(setup, 1, Consistency::Sequential)?])
    };
    program(setup, move |worker, [notes, accounts, counter], phase| {
        let index = worker.index();
        if phase == PHASES {
            let sum = |numbers: &[u64]| numbers.iter().sum::<u64>();
            let all = worker.atomically(0, |worker| {
                let accounts = worker.read(accounts, 0..accounts.len())?;
                Ok([accounts[0], sum(&accounts[1..])])
            })?;
            let notes = sum(&worker.read(notes, 0..notes.len())?);
            let counter = worker.cell(counter, 0)?.load();
            return Ok(Phase::Done([all[0], all[1], notes, counter]));
        }
        if has_checkpoints && phase == FAILURE_PHASE - 3 {
            await_checkpoint(worker);
        }
        let mut found = 0;
        for at in [0, ACCOUNTS_PER_WORKER / 2, ACCOUNTS_PER_WORKER - 1] {
            let at = 1 + index * ACCOUNTS_PER_WORKER + at;
            found = worker.atomically(1 + index as u32, |worker| {
                let mut account = worker.write(accounts, at..at + 1)?;
                account[0] += phase + 1;
                Ok(account[0])
            })?;
        }
        // Deposits that an earlier incarnation made in this phase must have been rolled back.
        assert_eq!(found, (phase + 1) * (phase + 2) / 2);
        worker.atomically(index as u32 % 2, |worker| {
            worker.write(accounts, 0..1)?[0] += 1;
            Ok(())
        })?;
        worker.write(notes, index..index + 1)?[0] += found;
        worker.cell(counter, 0)?.fetch_add(1);
        if let Some((has_failed, interrupt)) = &failure
            && phase == FAILURE_PHASE
            && index == 0
            && !has_failed.swap(true, Ordering::Relaxed)
        {
            interrupt.interrupt();
            loop {
                worker.fetch_add(0, 0)?;
            }
        }
        Ok(Phase::Continue)
    })
}

/// Returns the expected output of each worker in a team of `workers`.
fn expected(workers: u64) -> [u64; 4] {
    let paid: u64 = (1..=PHASES).sum();
    let noted: u64 = (1..=PHASES).map(|phase| phase * (phase + 1) / 2).sum();
    let counter = workers * PHASES;
    [counter, workers * 3 * paid, workers * noted, counter]
}

#[test]
fn one_team_has_regions_of_all_models() {
    let cluster = Cluster::local(0).unwrap();
    for (stations, workers) in [(1, 1), (2, 2), (3, 1)] {
        let options = TeamOptions::new(&format!("bank-{stations}"));
        let options = options.stations(stations).workers(workers);
        let found = outputs(cluster.address(), &options, &bank(None, false));
        let all = stations * workers;
        assert_eq!(found, vec![expected(all.into()); all.into()]);
    }
    let on_threads = team::run_on_threads(3, &bank(None, false)).unwrap();
    assert_eq!(on_threads, [expected(3); 3]);
}

#[test]
fn transactional_regions_roll_back_with_the_others() {
    use CheckpointStrategy::{Blocking, NonBlocking};
    for (stations, workers, strategy, message_logging) in [
        (2, 1, None, None),
        (2, 2, Some(Blocking), None),
        (3, 1, Some(NonBlocking), None),
        (1, 2, Some(NonBlocking), None),
        (3, 1, Some(Blocking), Some(1 << 20)),
    ] {
        let cluster = Cluster::local(0).unwrap();
        let mut options = TeamOptions::new("bank").stations(stations).workers(workers);
        options.message_logging = message_logging;
        options.checkpoints = strategy.map(every_phase);
        let has_failed = AtomicBool::default();
        let reports = run_with_replacement(&cluster, &options, |interrupt| {
            bank(Some((&has_failed, interrupt)), strategy.is_some())
        });
        let expected = vec![expected(u64::from(stations * workers)); workers.into()];
        for report in &reports {
            assert_eq!(report.outputs, expected, "{strategy:?}");
            assert_eq!(report.first_phase > 0, strategy.is_some(), "{strategy:?}");
        }
    }
}

/// Checks the rules for accesses to a transactional region in a mixed team.
fn section_rules() -> impl Program<Output = ()> {
    let setup = |setup: &mut Setup<'_, '_>| {
        let large = region(setup, 1024, Consistency::Transactional)?;
        Ok([large, setup.region(1)?])
    };
    program(setup, |worker, [transactional, weak], _| {
        worker.atomically(0, |worker| {
            worker.write(transactional, 0..1)?[0] += 5;
            worker.write(weak, 0..1)?[0] += 1;
            // A counter is the only synchronization that a section can use. It must not deadlock
            // while other workers wait for the section's lock.
            worker.fetch_add(0, 1)
        })?;
        let failed = worker.atomically(1, |worker| -> Result<()> {
            worker.write(transactional, 0..1)?[0] = 6;
            worker.write_from(transactional, 0, &[7; 1024])?;
            Err(worker.abort("the section fails"))
        });
        assert_team_error!(failed, Aborted(_));
        assert_team_error!(worker.read(transactional, 0..1), OutsideAtomicSection);
        assert_team_error!(worker.atomically(u32::MAX, |_| Ok(())), ReservedLock(_));
        worker.barrier()?;
        let sum = |worker: &Worker<'_>| Ok(worker.read(transactional, 0..1024)?.iter().sum());
        let sum: u64 = worker.atomically(0, sum)?;
        assert_eq!((sum, worker.read(weak, 0..1)?[0]), (10, 2));
        Ok(Phase::Done(()))
    })
}

#[test]
fn only_successful_sections_change_a_transactional_region() {
    let cluster = Cluster::local(0).unwrap();
    for message_logging in [None, Some(1 << 20)] {
        let mut options = TeamOptions::new("rules").stations(2);
        options.message_logging = message_logging;
        outputs(cluster.address(), &options, &section_rules());
    }
}

#[test]
fn unfinished_mixed_team_starts_over_after_removal() {
    let cluster = Cluster::local(0).unwrap();
    let (mut station, options) = (cluster.join().unwrap(), TeamOptions::new("bank"));
    let fail = |tx: &mut plurix::Transaction<'_>, _: &_| tx.root::<u8>("missing").map(drop);
    let finished = station.run_team_and_finish(&options, &bank(None, false), fail);
    finished.unwrap_err();
    assert!(team::remove(&mut station, "bank").unwrap());
    let report = station.run_team(&options, &bank(None, false)).unwrap();
    assert_eq!(report.outputs, [expected(1)]);
}
