//! The priority token favors a station whose commits are rejected repeatedly. It is granted to one
//! station at a time in request order, and delays other stations by at most its lease.
use plurix_protocol::Span;
use plurix_protocol::leader::Settings;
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
    cluster.read(index, PAGE);
    cluster.submit(index, read_first_cache_line(PAGE), write_byte(PAGE, value));
}

/// Finishes the station's commit and returns its outcome, if the result has arrived.
fn outcome(cluster: &mut Cluster, index: usize) -> Option<Outcome> {
    let has_result = cluster.stations[index].has_commit_result();
    has_result.then(|| cluster.finish_commit(index))
}

/// Returns a cluster in which station 1 has requested a commit while station 0 holds the token.
fn with_deferred_commit(adjust: impl FnOnce(&mut Settings)) -> Cluster {
    let mut cluster = Cluster::new(2, adjust);
    request_token(&mut cluster, 0);
    submit(&mut cluster, 1, 7);
    cluster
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
    cluster.read(0, PAGE);
    submit(&mut cluster, 1, 7);
    submit(&mut cluster, 2, 8);
    assert_eq!(outcome(&mut cluster, 1), None);
    cluster.submit(0, read_first_cache_line(PAGE), write_byte(PAGE, 9));
    assert_eq!(outcome(&mut cluster, 0), committed(1));
    assert!(!cluster.stations[0].has_token(), "a commit ends the lease");
    // The deferred commits read the same cache line, so they are rejected in arrival order.
    for index in [1, 2] {
        let outcome = outcome(&mut cluster, index);
        assert!(matches!(outcome, Some(Outcome::Rejected(_))));
    }
    assert_eq!(cluster.server.leader.deferred_commits(), (0, 0));
}

#[test]
fn idle_holder_delays_others_only_until_lease_expires() {
    let mut cluster = with_deferred_commit(|_| {});
    let granted = cluster.server.now;
    assert_eq!(outcome(&mut cluster, 1), None);
    advance(&mut cluster, Span(LEASE.0 - 1));
    assert_eq!(outcome(&mut cluster, 1), None);
    assert!(cluster.server.leader.next_timeout() <= granted + LEASE);
    advance(&mut cluster, Span(1));
    assert_eq!(outcome(&mut cluster, 1), committed(1));
    // The former holder commits normally.
    submit(&mut cluster, 0, 9);
    assert_eq!(outcome(&mut cluster, 0), committed(2));
}

#[test]
fn lease_is_capped_by_the_setting() {
    let lease = Span::from_millis(10);
    let mut cluster = with_deferred_commit(|settings| settings.token_lease_max = lease);
    advance(&mut cluster, lease);
    assert_eq!(outcome(&mut cluster, 1), committed(1));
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
            assert!(outcome(&mut cluster, 3).is_some());
        }
        let outcome = cluster.write(index, PAGE + 1, 1);
        assert!(matches!(outcome, Outcome::Committed(_)));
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
        assert_eq!(outcome(&mut cluster, 1), committed(1), "case {case}");
        assert!(cluster.stations[2].has_token(), "case {case}");
    }
}

#[test]
fn deferred_commit_applies_once_after_reconnect() {
    let mut cluster = with_deferred_commit(|_| {});
    cluster.reconnect(1);
    // The commit was resent and is deferred again.
    assert_eq!(cluster.server.leader.deferred_commits().0, 1);
    advance(&mut cluster, LEASE);
    assert_eq!(outcome(&mut cluster, 1), committed(1));
    assert_eq!(cluster.server.leader.last_commit(), CommitNumber(1));
}

#[test]
fn reads_proceed_while_commits_are_deferred() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.write(0, PAGE, 5);
    request_token(&mut cluster, 0);
    cluster.request_latest(1);
    assert!(cluster.stations[1].has_latest());
    cluster.read(1, PAGE);
    assert_eq!(cluster.byte(1, PAGE), Some(5));
}

#[test]
fn deferred_commit_bytes_are_bounded() {
    let mut cluster = with_deferred_commit(|settings| settings.token_bytes_max = 1);
    // The deferred commit exceeds `token_bytes_max`, which ends the token's lease and lets the
    // commit proceed.
    assert_eq!(outcome(&mut cluster, 1), committed(1));
}

#[test]
fn repeated_request_does_not_extend_the_lease() {
    let mut cluster = with_deferred_commit(|_| {});
    request_token(&mut cluster, 0);
    assert_eq!(outcome(&mut cluster, 1), committed(1));
    assert!(cluster.stations[0].has_token());
}
