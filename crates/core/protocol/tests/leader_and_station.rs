//! Tests of the leader and station state machines. Each test checks one guarantee that drivers rely
//! on. The simulator (`crates/testing/sim`) covers their combinations.
use plurix_protocol::leader::{Command, Event, Leader, Settings};
use plurix_protocol::station::{self, Miss, Outcome, Station};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{
    Batch, CacheLineUpdate, CommitRejection, Join, PageRange, Request, Resume, SessionRejection,
    StreamItem, ToLeader, ToStation, Welcome,
};
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CACHE_LINE_BYTES, CommitId, CommitNumber, CommitSequence, Durability, Generation, Incarnation,
    PAGE_BYTES, PageNumber, StationId, Term, WriteSet,
};

use crate::harness::cluster::{self, Cluster, HEAP_BYTES, read_first_cache_line, write_byte};
use crate::harness::server::Server;

/// Fetches a page for the running transaction.
fn fetch(cluster: &mut Cluster, index: usize, page: u32) {
    assert_eq!(cluster.miss(index, page), Miss::Pending);
    cluster.run();
    assert_eq!(cluster.miss(index, page), Miss::Installed);
}

/// Returns a leader with an empty heap that has not started its term.
fn new_leader() -> Leader {
    Leader::new(Settings::new(HEAP_BYTES, Durability::Memory))
}

#[test]
fn holder_receives_every_remote_commit() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.begin(1);
    fetch(&mut cluster, 1, 3);
    cluster.abort(1);
    for value in 1..=5 {
        let number = CommitNumber(u64::from(value));
        assert_eq!(cluster.write(0, 3, value), Outcome::Committed(number));
        cluster.flush_delayed();
        assert_eq!(cluster.begin(1), number);
        assert_eq!(cluster.byte(1, 3), Some(value));
        cluster.abort(1);
    }
}

#[test]
fn commit_with_stale_read_is_rejected() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.begin(1);
    fetch(&mut cluster, 1, 3);
    cluster.write(0, 3, 1);
    cluster.submit(1, read_first_cache_line(3), write_byte(4, 1));
    match cluster.finish_commit(1) {
        Outcome::Rejected(CommitRejection::Conflict(_)) => {}
        other => panic!("{other:?}"),
    }
    assert_eq!(cluster.byte(1, 3), Some(1), "the conflicting write");
}

#[test]
fn opening_station_does_not_spin() {
    let mut station = Station::new(station::Settings::default());
    assert_eq!(station.next_timeout(), Time(u64::MAX));
    station.connected(Time(5));
    let mut now = Time(5);
    for _ in 0..3 {
        let due = station.next_timeout();
        assert!(due > now, "the timeout is in the future");
        now = due;
        assert!(station.tick(now), "the leader has timed out");
        station.disconnected();
        station.connected(now);
    }
}

/// Returns a cluster in which station 1 has received a page in the first batch of a two-batch
/// group. The stream has reached commit 2, which the running transaction does not see.
fn with_incomplete_group(page_is_too_new: bool) -> Cluster {
    let mut cluster = Cluster::new(2, |settings| {
        settings.batch_bytes = 1;
        settings.version_store_bytes_max = if page_is_too_new { 0 } else { 1 << 20 };
    });
    cluster.begin(1);
    fetch(&mut cluster, 1, 9);
    cluster.write(0, 3, 7);
    cluster.write(0, 9, 1);
    cluster.flush_delayed();
    cluster.slow[1] = true;
    cluster.stations[1].prefetch(PageNumber(3), 1);
    cluster.request_latest(1);
    cluster.deliver_queued(1, 1);
    cluster
}

#[test]
fn page_of_incomplete_group_is_reinstalled_at_later_snapshot() {
    let mut cluster = with_incomplete_group(false);
    assert_eq!(cluster.miss(1, 3), Miss::Installed);
    assert_eq!(cluster.byte(1, 3), Some(0));
    cluster.abort(1);
    assert_eq!(cluster.begin(1), CommitNumber(2));
    assert_eq!(cluster.byte(1, 3), None, "the old copy must be evicted");
    assert_eq!(cluster.miss(1, 3), Miss::Installed);
    assert_eq!(cluster.byte(1, 3), Some(7));
    cluster.abort(1);
    cluster.deliver_queued(1, 1);
    cluster.begin(1);
    assert_eq!(cluster.byte(1, 3), Some(7));
    assert_eq!(cluster.stations[1].pages_held(), 2);
}

#[test]
fn too_new_page_stays_pending_until_a_retry_can_succeed() {
    let mut cluster = with_incomplete_group(true);
    let snapshot = cluster.stations[1].snapshot();
    if cluster.miss(1, 3) == Miss::Pending {
        assert!(!cluster.stations[1].has_arrived(PageNumber(3)));
        cluster.deliver_queued(1, 1);
    }
    assert_eq!(cluster.miss(1, 3), Miss::SnapshotTooOld);
    cluster.abort(1);
    // The retry must get a newer snapshot, or it would fail with `SnapshotTooOld` again.
    assert!(cluster.begin(1) > snapshot);
    assert_eq!(cluster.byte(1, 3), Some(7));
}

#[test]
fn queued_bytes_excludes_applied_and_discarded_entries() {
    let mut cluster = with_incomplete_group(false);
    let total = cluster.stations[1].queued_bytes();
    cluster.abort(1);
    cluster.begin(1);
    let incomplete = cluster.stations[1].queued_bytes();
    assert!((1..total).contains(&incomplete), "{incomplete} of {total}");
    cluster.abort(1);
    cluster.stations[1].disconnected();
    cluster.stations[1].connected(Time(1));
    // The disconnect discarded the incomplete batch group.
    assert_eq!(cluster.stations[1].queued_bytes(), 0);
}

/// Returns a non-final batch that updates one cache line in each of two pages.
fn hot_cache_lines(sequence: u64, value: u8) -> ToStation {
    let lines = |page| {
        let writes = WriteSet::single(PageNumber(page), 0, &[value; CACHE_LINE_BYTES]);
        let update = CacheLineUpdate::new(CommitNumber(sequence), writes);
        StreamItem::CacheLines(Box::new(update))
    };
    ToStation::Batch(Batch {
        last: false,
        ..cluster::batch(sequence, sequence, vec![lines(3), lines(4)])
    })
}

#[test]
fn heartbeat_interval_follows_failure_timeout() {
    for (failure_timeout_ms, interval_ms) in [(60_000, 100), (80, 20), (0, 1)] {
        let mut station = cluster::welcomed(Welcome {
            failure_timeout_ms,
            ..cluster::welcome(0)
        });
        let due = Time(0) + Span::from_millis(interval_ms);
        assert_eq!(station.next_timeout(), due, "{failure_timeout_ms} ms");
        while station.poll().is_some() {}
        assert!(!station.tick(due));
        let sent = station.poll();
        let is_heartbeat = matches!(sent, Some(ToLeader::Request(_, Request::Heartbeat)));
        assert!(is_heartbeat, "{sent:?}");
    }
}

#[test]
fn repeated_cache_line_updates_are_merged() {
    let mut station = cluster::welcomed(cluster::welcome(0));
    station.handle(Time(0), hot_cache_lines(1, 1)).unwrap();
    let once = station.queued_bytes();
    for sequence in 2..100 {
        let batch = hot_cache_lines(sequence, sequence as u8);
        station.handle(Time(0), batch).unwrap();
    }
    assert!(once > 0);
    assert_eq!(station.queued_bytes(), once);
}

#[test]
fn stale_reply_does_not_satisfy_latest_request() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.request_latest(1);
    assert!(cluster.stations[1].has_latest());
    cluster.write(0, 3, 1);
    cluster.slow[1] = true;
    cluster.request_latest(1);
    assert!(!cluster.stations[1].has_latest(), "still in transit");
    let count = cluster.queued_messages(1);
    cluster.deliver_queued(1, count);
    assert!(cluster.stations[1].has_latest());
    assert_eq!(cluster.begin(1), CommitNumber(1));
    assert!(!cluster.stations[1].has_latest(), "already applied");
}

#[test]
fn prefetch_respects_outstanding_page_limit() {
    let mut cluster = Cluster::new(1, |settings| settings.heap_bytes = 1 << 30);
    cluster.begin(0);
    cluster.stations[0].prefetch(PageNumber(0), 1 << 18);
    cluster.run();
    assert_eq!(cluster.stations[0].state(), station::State::Active);
}

#[test]
fn cache_is_trimmed_to_its_capacity() {
    let mut cluster = Cluster::pair(station::Settings {
        cache_pages_max: 4,
        read_ahead: 1,
        ..Default::default()
    });
    for first in [0, 10, 20] {
        cluster.begin(0);
        (first..first + 7).for_each(|page| fetch(&mut cluster, 0, page));
        let cached = cluster.stations[0].pages_held() + cluster.stations[0].pages_queued();
        // The pages that the running transaction has read stay cached.
        assert!(cached >= 7, "{cached}");
        cluster.abort(0);
        cluster.begin(0);
        let held = cluster.stations[0].pages_held();
        assert!(held <= 4);
        assert_eq!(cluster.memories[0].pages(), held);
        cluster.abort(0);
        cluster.run();
        // The station has reported its evictions, so the leader's count of its cached pages
        // matches.
        let held = cluster.stations[0].pages_held() as u64;
        assert_eq!(cluster.server.status().stations[0].pages, held);
    }
    // An evicted page has its current contents when it is fetched again.
    cluster.write(1, 0, 9);
    cluster.flush_delayed();
    cluster.begin(0);
    fetch(&mut cluster, 0, 0);
    assert_eq!(cluster.byte(0, 0), Some(9));
}

#[test]
fn sequential_reads_trigger_read_ahead() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    let mut waits = 0;
    for page in 0..64 {
        if cluster.byte(0, page).is_none() {
            if cluster.miss(0, page) == Miss::Pending {
                waits += 1;
                cluster.run();
                assert_eq!(cluster.miss(0, page), Miss::Installed);
            }
            cluster.run();
        }
    }
    assert!(waits <= 6, "waited {waits} times");
}

/// Returns a cluster in which station 1 has timed out and a new station has taken its id.
fn with_reassigned_id(configured: Option<StationId>) -> Cluster {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.join(station::Settings {
        station: configured,
        ..Default::default()
    });
    assert_eq!(cluster.stations[1].station(), Some(StationId(2)));
    cluster.expire_session(1);
    cluster.join(station::Settings::default());
    assert_eq!(cluster.stations[2].station(), Some(StationId(2)));
    cluster.reconnect(1);
    assert_eq!(cluster.stations[1].state(), station::State::Disconnected);
    cluster.reconnect(1);
    cluster
}

#[test]
fn assigned_id_is_replaced_when_taken() {
    let mut cluster = with_reassigned_id(None);
    assert_eq!(cluster.stations[1].state(), station::State::Disconnected);
    cluster.reconnect(1);
    assert_eq!(cluster.stations[1].state(), station::State::Active);
    assert_eq!(cluster.stations[1].station(), Some(StationId(3)));
    assert!(matches!(cluster.write(1, 3, 1), Outcome::Committed(_)));
    assert!(matches!(cluster.write(2, 3, 2), Outcome::Committed(_)));
}

#[test]
fn configured_id_is_requested_again() {
    let mut cluster = with_reassigned_id(Some(StationId(2)));
    let taken = station::State::Rejected(SessionRejection::StationTaken(StationId(2)));
    assert_eq!(cluster.stations[1].state(), taken);
    cluster.stations[2].leave();
    cluster.run();
    cluster.stations[1].retry();
    cluster.reconnect(1);
    assert_eq!(cluster.stations[1].station(), Some(StationId(2)));
}

#[test]
fn previous_id_is_reused_when_free() {
    let mut cluster = Cluster::new(2, |_| {});
    cluster.expire_session(0);
    cluster.rejoin(1);
    assert_eq!(cluster.stations[1].station(), Some(StationId(2)));
}

/// Returns how a leader rejects `message` after a rollback has started generation 3.
fn rejection_after_rollback(mut leader: Leader, message: ToLeader) -> Option<SessionRejection> {
    leader.start(Time(0), Term(4), Some(Generation(3)));
    assert_eq!(leader.generation(), Generation(3));
    leader.handle(Time(0), Event::Message(ConnectionId(1), message));
    std::iter::from_fn(|| leader.poll()).find_map(|command| match command {
        Command::Send(_, ToStation::Rejected(rejection)) => Some(rejection),
        _ => None,
    })
}

fn rolled_back_to(commit: u64) -> Option<SessionRejection> {
    Some(SessionRejection::RolledBack {
        generation: Generation(3),
        rollback_point: CommitNumber(commit),
    })
}

fn join(generation: u32, last_seen: u64) -> ToLeader {
    ToLeader::Join(Join {
        generation: Generation(generation),
        last_seen: CommitNumber(last_seen),
        ..Join::default()
    })
}

/// A resuming station is notified of a rollback even if the log lost its join record along with
/// commits that the station has seen. So is a station that was removed before the rollback, and
/// therefore joins instead of resuming.
#[test]
fn resume_or_rejoin_past_rollback_point_is_rejected_as_rolled_back() {
    let resume = |through| {
        ToLeader::Resume(Resume {
            incarnation: Incarnation(7),
            generation: Generation(2),
            through: CommitNumber(through),
            ..Resume::default()
        })
    };
    for (message, expected) in [
        (resume(0), Some(SessionRejection::UnknownIncarnation)),
        (resume(5), rolled_back_to(0)),
        (join(2, 0), None),
        (join(2, 5), rolled_back_to(0)),
    ] {
        assert_eq!(rejection_after_rollback(new_leader(), message), expected);
    }
}

/// A station that saw no lost commit may still have learned of one from another station in its
/// process. Generation 2 was abandoned when a checkpoint of generation 1 was restored, so its
/// commit numbers may denote different commits.
#[test]
fn join_from_earlier_generation_is_rejected_if_it_saw_any_commit() {
    let joins = |generation, seen| {
        let mut leader = new_leader();
        for (generation, number, body) in [
            (0, 1, commit_body(1)),
            (1, 1, Body::Generation),
            (1, 2, commit_body(2)),
        ] {
            let stamp = Stamp::new(Generation(generation), Term(1), CommitNumber(number));
            leader.replay(&Record { stamp, body }).unwrap();
        }
        rejection_after_rollback(leader, join(generation, seen))
    };
    for generation in 0..3 {
        assert_eq!(joins(generation, 0), None, "g{generation}");
    }
    // The rollback point is the commit at which the first generation after the station's own
    // started.
    for (generation, seen, rollback_point) in [
        (0, 1, 1),
        (0, 2, 1),
        (1, 1, 2),
        (1, 3, 2),
        (2, 1, 2),
        (2, 9, 2),
    ] {
        let expected = rolled_back_to(rollback_point);
        assert_eq!(joins(generation, seen), expected, "g{generation}c{seen}");
    }
}

fn commit_body(sequence: u64) -> Body {
    let id = CommitId::new(Incarnation(7), CommitSequence(sequence));
    Body::commit(id, CommitSequence(0), write_byte(3, 1))
}

#[test]
fn prefetch_stops_at_end_of_heap() {
    let mut cluster = Cluster::new(1, |_| {});
    let last = (HEAP_BYTES / PAGE_BYTES as u64) as u32 - 1;
    cluster.stations[0].prefetch(PageNumber(last), 5);
    cluster.run();
    cluster.begin(0);
    assert_eq!(cluster.stations[0].pages_held(), 1);
}

/// A failed station remains a member until its last commit is logged, because its tasks may be
/// reassigned only at a snapshot that includes all of its commits.
#[test]
fn failed_station_stays_a_member_until_its_commit_is_logged() {
    let mut cluster = Cluster::new(1, |settings| settings.durability = Durability::Durable);
    let incarnation = cluster.stations[0].incarnation().unwrap();
    cluster.begin(0);
    cluster.submit(0, Vec::new(), write_byte(3, 1));
    cluster.close(0, true);
    cluster.join(station::Settings::default());
    assert_eq!(cluster.begin(1), CommitNumber(0));
    assert!(cluster.stations[1].is_alive(incarnation));
    cluster.abort(1);
    cluster.mark_logged(1);
    assert_eq!(cluster.begin(1), CommitNumber(1));
    assert!(!cluster.stations[1].is_alive(incarnation));
}

#[test]
fn rejected_resume_also_closes_the_old_connection() {
    let mut server = Server::with_member(Settings::new(HEAP_BYTES, Durability::Memory));
    assert_eq!(server.closed, []);
    let resume = ToLeader::Resume(Resume {
        incarnation: server.sessions[0].tag.incarnation,
        pages: vec![PageRange::new(PageNumber(1 << 20), 1)],
        ..Resume::default()
    });
    server.exchange(ConnectionId(2), resume);
    assert_eq!(server.closed, [1, 2].map(ConnectionId));
}
