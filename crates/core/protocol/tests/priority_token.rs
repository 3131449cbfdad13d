//! The priority token favors a station whose commits are rejected repeatedly. It is granted to one
//! station at a time in request order, and delays other stations by at most its lease.
use plurix_protocol::Span;
use plurix_protocol::station::Outcome;
use plurix_wire::CommitNumber;

use crate::harness::cluster::{Cluster, read_first_cache_line, write_byte};

const PAGE: u32 = 3;
const ATTEMPT: Span = Span::from_millis(50);
const LEASE: Span = Span::from_millis(100);

fn request_token(cluster: &mut Cluster, index: usize) {
    cluster.stations[index].request_token(ATTEMPT);
    cluster.run();
}

fn holders(cluster: &Cluster) -> Vec<bool> {
    let stations = cluster.stations.iter();
    stations.map(|station| station.has_token()).collect()
}

/// Runs a read-modify-write transaction on the page and requests its commit without waiting for the
/// result.
fn submit(cluster: &mut Cluster, index: usize, value: u8) {
    read(cluster, index);
    cluster.stations[index].commit(read_first_cache_line(PAGE), write_byte(PAGE, value));
    cluster.run();
}

fn read(cluster: &mut Cluster, index: usize) {
    cluster.begin(index);
    cluster.fetch(index, PAGE);
}

fn try_finish_commit(cluster: &mut Cluster, index: usize) -> Option<Outcome> {
    cluster.stations[index]
        .has_commit_result()
        .then(|| cluster.stations[index].finish_commit(&mut cluster.memories[index]))
}

fn committed(number: u64) -> Option<Outcome> {
    Some(Outcome::Committed(CommitNumber(number)))
}

fn advance(cluster: &mut Cluster, span: Span) {
    cluster.advance_to(cluster.server.now + span);
}

#[test]
fn others_wait_until_the_holder_has_committed() {
    let mut cluster = Cluster::new(3, |_| {});
    request_token(&mut cluster, 0);
    assert_eq!(holders(&cluster), [true, false, false]);
    read(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    submit(&mut cluster, 2, 8);
    assert_eq!(try_finish_commit(&mut cluster, 1), None);
    cluster.stations[0].commit(read_first_cache_line(PAGE), write_byte(PAGE, 9));
    cluster.run();
    assert_eq!(try_finish_commit(&mut cluster, 0), committed(1));
    assert!(
        !cluster.stations[0].has_token(),
        "the commit consumes the token"
    );
    // The deferred commits read the same cache line, so they are rejected in arrival order.
    assert!(matches!(
        try_finish_commit(&mut cluster, 1),
        Some(Outcome::Rejected(_))
    ));
    assert!(matches!(
        try_finish_commit(&mut cluster, 2),
        Some(Outcome::Rejected(_))
    ));
    assert_eq!(cluster.server.leader.deferred_commits(), (0, 0));
}

#[test]
fn idle_holder_delays_others_only_until_lease_expires() {
    let mut cluster = Cluster::new(2, |_| {});
    request_token(&mut cluster, 0);
    let granted = cluster.server.now;
    submit(&mut cluster, 1, 7);
    assert_eq!(try_finish_commit(&mut cluster, 1), None);
    advance(&mut cluster, Span(LEASE.0 - 1));
    assert_eq!(try_finish_commit(&mut cluster, 1), None);
    assert!(cluster.server.leader.next_timeout() <= granted + LEASE);
    advance(&mut cluster, Span(1));
    assert_eq!(try_finish_commit(&mut cluster, 1), committed(1));
    read(&mut cluster, 0);
    cluster.stations[0].commit(read_first_cache_line(PAGE), write_byte(PAGE, 9));
    cluster.run();
    assert_eq!(
        try_finish_commit(&mut cluster, 0),
        committed(2),
        "the former holder commits normally"
    );
}

#[test]
fn lease_is_capped_by_the_setting() {
    let mut cluster = Cluster::new(2, |settings| {
        settings.token_lease_max = Span::from_millis(10)
    });
    request_token(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    advance(&mut cluster, Span::from_millis(10));
    assert_eq!(try_finish_commit(&mut cluster, 1), committed(1));
}

#[test]
fn token_is_fifo_and_deferred_commits_run_between_holders() {
    let mut cluster = Cluster::new(4, |_| {});
    for index in [2, 0, 1] {
        request_token(&mut cluster, index);
    }
    assert_eq!(holders(&cluster), [false, false, true, false]);
    submit(&mut cluster, 3, 1);
    for (position, index) in [2, 0, 1].into_iter().enumerate() {
        assert!(cluster.stations[index].has_token());
        assert_eq!(holders(&cluster).iter().filter(|held| **held).count(), 1);
        if position == 1 {
            // The deferred commit was decided before the second holder's commit.
            assert_eq!(try_finish_commit(&mut cluster, 3).map(|_| ()), Some(()));
        }
        cluster.begin(index);
        cluster.stations[index].commit(Vec::new(), write_byte(PAGE + 1, 1));
        cluster.run();
        assert!(matches!(
            try_finish_commit(&mut cluster, index),
            Some(Outcome::Committed(_))
        ));
    }
    assert_eq!(holders(&cluster), [false; 4]);
}

#[test]
fn token_is_released_on_return_leave_failure_or_disconnect() {
    let ends: [fn(&mut Cluster); 4] = [
        |cluster| cluster.stations[0].return_token(),
        |cluster| cluster.stations[0].leave(),
        |cluster| cluster.close(0, true),
        |cluster| cluster.close(0, false),
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut cluster = Cluster::new(3, |_| {});
        request_token(&mut cluster, 0);
        request_token(&mut cluster, 2);
        submit(&mut cluster, 1, 7);
        end(&mut cluster);
        cluster.run();
        assert_eq!(
            try_finish_commit(&mut cluster, 1),
            committed(1),
            "case {case}"
        );
        assert!(
            cluster.stations[2].has_token(),
            "the next requester holds the token, case {case}"
        );
    }
}

#[test]
fn deferred_commit_applies_once_after_reconnect() {
    let mut cluster = Cluster::new(2, |_| {});
    request_token(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    cluster.reconnect(1);
    assert_eq!(
        cluster.server.leader.deferred_commits().0,
        1,
        "the commit was resent"
    );
    advance(&mut cluster, LEASE);
    assert_eq!(try_finish_commit(&mut cluster, 1), committed(1));
    assert_eq!(cluster.server.leader.last_commit(), CommitNumber(1));
}

#[test]
fn reads_proceed_while_commits_are_deferred() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.write(0, PAGE, 5);
    request_token(&mut cluster, 0);
    cluster.stations[1].request_latest();
    cluster.run();
    assert!(cluster.stations[1].has_latest());
    read(&mut cluster, 1);
    assert_eq!(cluster.memories[1].byte(PAGE, 0), Some(5));
}

#[test]
fn deferred_commit_bytes_are_bounded() {
    let mut cluster = Cluster::new(2, |settings| settings.token_bytes_max = 1);
    request_token(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    assert_eq!(
        try_finish_commit(&mut cluster, 1),
        committed(1),
        "exceeding the limit ends the lease"
    );
}

#[test]
fn repeated_request_does_not_extend_the_lease() {
    let mut cluster = Cluster::new(2, |_| {});
    request_token(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    request_token(&mut cluster, 0);
    assert_eq!(try_finish_commit(&mut cluster, 1), committed(1));
    assert!(cluster.stations[0].has_token());
}
