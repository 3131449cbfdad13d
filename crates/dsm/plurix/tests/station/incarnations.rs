//! Tests of station incarnations and of checking their liveness from a transaction.

use std::thread;

use plurix::{
    CheckpointOptions, CheckpointStrategy, Cluster, ClusterOptions, Coherence, ErrorKind,
    Incarnation, Result, Station, Transaction,
};

use crate::common::{read, run, run_latest, stations};

fn sees_alive(station: &mut Station, incarnation: Incarnation) -> bool {
    run_latest(station, |tx| Ok(tx.is_alive(incarnation)))
}

#[test]
fn transaction_has_the_nonzero_incarnation_of_its_station() {
    let (pair, _) = &mut stations::<2>();
    let incarnations = pair.each_mut().map(|station| {
        let incarnation = run(station, |tx| Ok(tx.incarnation()));
        assert_eq!(incarnation, station.incarnation());
        incarnation
    });
    assert_ne!(incarnations[0], incarnations[1]);
    for station in pair {
        assert!(incarnations.iter().all(|&it| sees_alive(station, it)));
        assert!(!sees_alive(station, Incarnation(0)));
    }
}

#[test]
fn observing_a_failure_implies_seeing_all_its_commits() {
    let ([station], cluster) = &mut stations();
    let mut other = cluster.join().unwrap();
    let incarnation = other.incarnation();
    let counter = run(station, |tx| tx.alloc(0u64));
    assert!(sees_alive(station, incarnation));
    let writer = thread::spawn(move || -> Result<u64> {
        other.latest()?;
        for count in 1..=200 {
            other.transaction(|tx| tx.set(counter, count))?;
        }
        Ok(200)
    });
    let observe = |tx: &mut Transaction<'_>| Ok((tx.is_alive(incarnation), *tx.get(counter)?));
    let count = loop {
        if let (false, count) = run_latest(station, observe) {
            break count;
        }
    };
    assert_eq!(count, 200);
    assert_eq!(writer.join().unwrap().unwrap(), 200);
}

#[test]
fn replacement_station_has_a_new_incarnation() {
    let ([station], cluster) = &mut stations();
    let first = cluster.join().unwrap();
    let (number, incarnation) = (first.number(), first.incarnation());
    drop(first);
    let second = cluster.join().unwrap();
    assert_eq!(second.number(), number);
    assert_ne!(second.incarnation(), incarnation);
    assert!(!sees_alive(station, incarnation));
    assert!(sees_alive(station, second.incarnation()));
}

#[test]
fn leave_from_another_thread_writes_back_dirty_pages() {
    let mut options = ClusterOptions::new(0);
    options.server.coherence = Coherence::Invalidate;
    options.server.checkpoint = Some(CheckpointOptions::new(CheckpointStrategy::NonBlocking));
    let cluster = Cluster::start(options).unwrap();
    let [mut one, mut other] = [(), ()].map(|()| cluster.join().unwrap());
    let counter = run(&mut one, |tx| tx.alloc(0u64));
    let leave_handle = one.leave_handle();
    let working = thread::spawn(move || {
        let mut count = 0;
        loop {
            match one.transaction(|tx| tx.set(counter, count + 1)) {
                Ok(()) => count += 1,
                Err(error) => break (one, count, error),
            }
        }
    });
    leave_handle.leave();
    let (one, count, error) = working.join().unwrap();
    // Simulate a process exit, which runs no destructors.
    std::mem::forget(one);
    assert!(matches!(error.kind(), ErrorKind::Interrupted), "{error}");
    assert_eq!(read(&mut other, counter), count);
}
