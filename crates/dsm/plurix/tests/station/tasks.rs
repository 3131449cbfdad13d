//! Tests that tasks are claimed, run and completed exactly once, even if stations fail.

use std::thread;

use plurix::task::{Done, Task, TaskContext, TaskHandle};
use plurix::{ErrorKind, Ptr, Result, Station};

use crate::common::{Fail, assert_error, in_parallel, read, run, stations};

struct Add;

impl Task for Add {
    const NAME: &'static str = "add";
    type Argument = [u64; 2];
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, [counter, amount]: [u64; 2]) -> Result<Done<Self>> {
        context.complete(|tx| {
            *tx.get_mut(Ptr::<u64>::at(counter))? += amount;
            Ok(amount)
        })
    }
}

struct Nest;

impl Task for Nest {
    const NAME: &'static str = "nest";
    type Argument = [u64; 2];
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, [counter, depth]: [u64; 2]) -> Result<Done<Self>> {
        context.complete(|tx| {
            if depth > 0 {
                tx.spawn::<Self>([counter, depth - 1])?;
                tx.spawn::<Self>([counter, depth - 1])?;
            }
            tx.spawn::<Add>([counter, 1])?;
            Ok(depth)
        })
    }
}

fn register(station: &mut Station) {
    station.register::<Add>();
    station.register::<Nest>();
}

fn counter(station: &mut Station) -> Ptr<u64> {
    run(station, |tx| tx.alloc(0u64))
}

#[test]
fn nested_tasks_run_exactly_once() {
    let (all, _) = &mut stations::<3>();
    let counter = counter(&mut all[0]);
    let root = [counter.offset(), 6];
    run(&mut all[0], |tx| tx.spawn::<Nest>(root).map(drop));
    in_parallel(all, |_, station| {
        register(station);
        station.wait_all().unwrap();
    });
    let station = &mut all[0];
    assert_eq!(read(station, counter), 127);
    let counts = station.task_counts().unwrap();
    assert_eq!((counts.completed, counts.outstanding()), (254, 0));
}

#[test]
fn results_can_be_taken() {
    let ([station], _) = &mut stations();
    register(station);
    let counter = counter(station);
    let before = station.usage().unwrap().allocated_bytes;
    let spawned: TaskHandle<u64> = run(station, |tx| tx.spawn::<Add>([counter.offset(), 5]));
    assert_eq!(run(station, |tx| tx.result(spawned)), None);
    station.wait_all().unwrap();
    assert_eq!(run(station, |tx| tx.take_result(spawned)), Some(5));
    assert_eq!(station.usage().unwrap().allocated_bytes, before);
    station.check_heap().unwrap();
}

#[test]
fn wait_for_ignores_failures_of_other_tasks() {
    let ([station], _) = &mut stations();
    register(station);
    station.register::<Fail>();
    let counter = counter(station).offset();
    let (failing, succeeding) = run(station, |tx| {
        let failing = tx.spawn::<Fail>(0)?;
        Ok((failing, tx.spawn::<Add>([counter, 5])?))
    });
    assert_eq!(station.wait_for(succeeding).unwrap(), 5);
    assert_error!(station.wait_for(failing), ErrorKind::TaskFailed { .. });
}

#[test]
fn failed_task_is_reported_and_does_not_block() {
    let ([station], _) = &mut stations();
    station.register::<Fail>();
    let spawned = run(station, |tx| tx.spawn::<Fail>(0));
    assert_error!(station.wait_all(), ErrorKind::TaskFailed { name, .. } if name == "fail");
    assert!(station.transaction(|tx| tx.result(spawned)).is_err());
    assert_eq!(station.clear_failures().unwrap(), 1);
    station.wait_all().unwrap();
}

#[test]
fn unregistered_task_is_reported_and_stays_pending() {
    let ([station], _) = &mut stations();
    run(station, |tx| tx.spawn::<Fail>(0).map(drop));
    assert_error!(station.wait_all(), ErrorKind::NotRegistered(name) if name == "fail");
    assert_eq!(station.task_counts().unwrap().pending, 1);
}

/// Registers under the name of `Add`, but panics while it holds the claim.
struct CrashingAdd;

impl Task for CrashingAdd {
    const NAME: &'static str = "add";
    type Argument = [u64; 2];
    type Output = u64;

    fn run(_: TaskContext<'_, Self>, _: [u64; 2]) -> Result<Done<Self>> {
        panic!("simulated station crash");
    }
}

/// A task that crashes every station that runs it.
struct Kill;

impl Task for Kill {
    const NAME: &'static str = "kill";
    type Argument = u64;
    type Output = u64;
    const STATION_FAILURES_MAX: u16 = 3;

    fn run(_: TaskContext<'_, Self>, _: u64) -> Result<Done<Self>> {
        panic!("simulated station crash");
    }
}

#[test]
fn task_that_crashes_stations_fails_while_others_run() {
    let ([station], cluster) = &mut stations();
    let counter = counter(station);
    let killer = run(station, |tx| {
        (0..10).try_for_each(|_| tx.spawn::<Add>([counter.offset(), 1]).map(drop))?;
        let killer = tx.spawn::<Kill>(0)?;
        (0..10).try_for_each(|_| tx.spawn::<Add>([counter.offset(), 1]).map(drop))?;
        Ok(killer)
    });
    // Act as a supervisor that replaces each crashed station.
    let mut crashes = 0;
    let failure = loop {
        let mut successor = cluster.join().unwrap();
        let handle = thread::spawn(move || {
            register(&mut successor);
            successor.register::<Kill>();
            successor.latest().unwrap();
            successor.wait_all()
        });
        match handle.join() {
            Ok(result) => break result.unwrap_err(),
            Err(_) => crashes += 1,
        }
    };
    assert_eq!(crashes, 3);
    let message = failure.to_string();
    assert!(message.contains("'kill'"), "{message}");
    assert!(message.contains("3 stations failed"), "{message}");
    assert_eq!(read(station, counter), 20);
    assert!(station.transaction(|tx| tx.result(killer)).is_err());
}

#[test]
fn task_claimed_by_failed_station_runs_on_another() {
    let ([station], cluster) = &mut stations();
    register(station);
    let counter = counter(station);
    run(station, |tx| tx.spawn::<Add>([counter.offset(), 3]));
    let mut victim = cluster.join().unwrap();
    let handle = thread::spawn(move || {
        victim.register::<CrashingAdd>();
        victim.latest().unwrap();
        victim.run_next_task()
    });
    assert!(handle.join().is_err());
    station.latest().unwrap();
    station.wait_all().unwrap();
    assert_eq!(read(station, counter), 3);
}
