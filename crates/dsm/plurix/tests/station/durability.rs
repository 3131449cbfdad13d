//! Tests of `Station::wait_durable`, which blocks until a commit is on the page server's disk.

use std::time::Duration;

use plurix::{Durability, ErrorKind, Station};
use plurix_wire::CommitNumber;

use crate::common::{assert_error, in_parallel, run, stations, stations_with, word};

fn commit(station: &mut Station, value: u64) -> CommitNumber {
    run(station, |tx| tx.set(word(0), value));
    station.statistics().last_commit
}

#[test]
fn memory_mode_commit_is_durable_after_wait_durable() {
    let ([first, second], _) = &mut stations();
    for value in 0..20 {
        let number = commit(first, value);
        // The waiting station need not have made the commit, or even have received it.
        assert!(second.wait_durable(number, None).unwrap());
        assert!(second.durable() >= number);
    }
    let latest = commit(first, 0);
    assert!(first.durable() < latest, "durability was not requested");
}

#[test]
fn stations_wait_for_durability_concurrently() {
    let (all, _) = &mut stations::<4>();
    in_parallel(all, |_, station| {
        for value in 0..50 {
            let number = commit(station, value);
            assert!(station.wait_durable(number, None).unwrap());
        }
    });
}

#[test]
fn durable_mode_commit_is_durable_when_acknowledged() {
    let ([station], _) = &mut stations_with(|it| it.server.durability = Durability::Durable);
    let number = commit(station, 1);
    assert!(station.durable() >= number);
    assert!(station.wait_durable(number, Some(Duration::ZERO)).unwrap());
}

#[test]
fn waiting_for_a_nonexistent_commit_fails() {
    let ([station], _) = &mut stations();
    let number = CommitNumber(commit(station, 1).0 + 1);
    let waited = station.wait_durable(number, None);
    assert_error!(waited, ErrorKind::NoSuchCommit(missing) if *missing == number);
    commit(station, 2);
    assert!(station.wait_durable(number, None).unwrap());
}
