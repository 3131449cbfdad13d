//! Durability notifications: a station that requests one receives it as soon as the commit is on
//! disk, and never earlier.
use plurix_protocol::Time;
use plurix_protocol::leader::Event;
use plurix_protocol::station::{Outcome, Settings, State, Station};
use plurix_wire::message::{
    Batch, IncarnationTag, Request, SessionRejection, ToLeader, ToStation, Violation, Welcome,
};
use plurix_wire::{CommitNumber, Durability, Generation, Term};

use crate::harness::cluster::{self, Cluster, write_byte};

/// Returns the latest commit that each station knows to be durable.
fn durable_positions(cluster: &Cluster) -> Vec<u64> {
    let stations = cluster.stations.iter();
    stations.map(|station| station.durable().0).collect()
}

fn with_one_commit(stations: usize) -> Cluster {
    let mut cluster = Cluster::new(stations, |_| {});
    cluster.write(0, 3, 1);
    cluster
}

fn request_durable(cluster: &mut Cluster, index: usize, number: u64) -> bool {
    let accepted = cluster.stations[index].request_durable(CommitNumber(number));
    cluster.run();
    accepted
}

#[test]
fn requester_is_notified_immediately_and_others_by_next_batch() {
    let mut cluster = with_one_commit(2);
    assert!(request_durable(&mut cluster, 0, 1));
    assert_eq!(cluster.server.syncs, (1, CommitNumber(1)));
    assert_eq!(durable_positions(&cluster), [0, 0]);
    cluster.mark_durable(1);
    assert_eq!(durable_positions(&cluster), [1, 0]);
    assert!(!cluster.stations[0].has_durable_request());
    for _ in 0..20 {
        cluster.flush_delayed();
    }
    assert_eq!(durable_positions(&cluster), [1, 1]);
    // A commit that is known to be durable causes no further sync.
    assert!(request_durable(&mut cluster, 1, 1));
    assert_eq!(cluster.server.syncs.0, 1);
}

#[test]
fn requests_during_a_sync_share_the_next_sync() {
    let mut cluster = Cluster::new(3, |_| {});
    for index in 0..3 {
        cluster.write(index, 3, index as u8);
        assert!(request_durable(&mut cluster, index, index as u64 + 1));
    }
    // Only the first request has started a sync, which covers commit 1.
    assert_eq!(cluster.server.syncs, (1, CommitNumber(1)));
    cluster.mark_durable(1);
    assert_eq!(durable_positions(&cluster), [1, 0, 0]);
    // The requests of stations 1 and 2 arrived during the first sync, so they share the second.
    assert_eq!(cluster.server.syncs, (2, CommitNumber(3)));
    cluster.mark_durable(3);
    assert_eq!(durable_positions(&cluster), [1, 3, 3]);
    assert_eq!(cluster.server.syncs.0, 2, "no further sync is needed");
}

#[test]
fn request_for_durable_commit_needs_no_sync() {
    let mut cluster = with_one_commit(2);
    cluster.mark_durable(1);
    assert_eq!(durable_positions(&cluster), [0, 0]);
    request_durable(&mut cluster, 0, 1);
    assert_eq!(cluster.server.syncs.0, 0);
    assert_eq!(durable_positions(&cluster), [1, 0]);
}

#[test]
fn durable_position_never_decreases() {
    let mut cluster = with_one_commit(1);
    cluster.write(0, 3, 2);
    cluster.mark_durable(2);
    cluster.mark_durable(1);
    request_durable(&mut cluster, 0, 2);
    assert_eq!(cluster.server.leader.durable().0, 2);
    assert_eq!(durable_positions(&cluster), [2]);
}

#[test]
fn request_survives_reconnect_and_new_incarnation() {
    for has_expired in [false, true] {
        let mut cluster = with_one_commit(1);
        let incarnation = cluster.stations[0].incarnation();
        request_durable(&mut cluster, 0, 1);
        if has_expired {
            cluster.rejoin(0);
            assert_ne!(cluster.stations[0].incarnation(), incarnation);
        } else {
            cluster.reconnect(0);
        }
        assert!(cluster.stations[0].has_durable_request());
        cluster.mark_durable(1);
        assert_eq!(durable_positions(&cluster), [1]);
    }
}

#[test]
fn confirmed_commit_is_durable_in_durable_mode() {
    let mut cluster = Cluster::new(1, |settings| settings.durability = Durability::Durable);
    cluster.begin(0);
    cluster.submit(0, Vec::new(), write_byte(3, 1));
    cluster.mark_logged(1);
    let outcome = cluster.finish_commit(0);
    assert_eq!(outcome, Outcome::Committed(CommitNumber(1)));
    assert_eq!(cluster.server.syncs.0, 0);
    assert_eq!(durable_positions(&cluster), [1]);
}

#[test]
fn request_for_unknown_commit_is_rejected() {
    let mut cluster = Cluster::new(1, |_| {});
    assert!(!request_durable(&mut cluster, 0, 1));
    assert_eq!(cluster.server.syncs.0, 0);
    // Bypass the station's check and request durability of the unknown commit. The leader treats
    // this as a protocol violation.
    let incarnation = cluster.stations[0].incarnation().unwrap();
    let tag = IncarnationTag::new(incarnation, Generation(0));
    let through = CommitNumber(1);
    let message = ToLeader::Request(tag, Request::Durable { through });
    cluster.handle_event(Event::Message(cluster.connections[0].unwrap(), message));
    cluster.run();
    let rejection = SessionRejection::Violation(Violation::SnapshotFromTheFuture);
    assert_eq!(cluster.stations[0].state(), State::Rejected(rejection));
}

/// An operator restores a checkpoint that is not older than the station's snapshot. The station
/// must lower its durable commit number, because the old one refers to commits that were rolled
/// back.
#[test]
fn durable_position_is_clamped_in_a_new_generation() {
    let mut station = Station::new(Settings::default());
    let run_session = |station: &mut Station, term, durable| {
        let generation = Generation(term as u32);
        let term = Term(term);
        let welcome = ToStation::Welcome(Welcome {
            term,
            generation,
            ..cluster::welcome(3)
        });
        let batch = Batch {
            term,
            generation,
            durable: CommitNumber(durable),
            ..cluster::batch(1, 3, Vec::new())
        };
        station.connected(Time(0));
        station.handle(Time(0), welcome).unwrap();
        let after_welcome = station.durable().0;
        station.handle(Time(0), ToStation::Batch(batch)).unwrap();
        station.disconnected();
        (after_welcome, station.durable().0)
    };
    assert_eq!(run_session(&mut station, 1, 10), (0, 10));
    assert_eq!(run_session(&mut station, 1, 10), (10, 10));
    assert_eq!(run_session(&mut station, 2, 4), (3, 4));
}
