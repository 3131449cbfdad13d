//! Invalidate mode: which commits are lost when a station with dirty pages fails, and which
//! stations must roll back.

use plurix_protocol::leader::{Command, Event, Settings};
use plurix_protocol::station::{Miss, Outcome};
use plurix_protocol::{Span, station};
use plurix_wire::message::{SessionRejection, ToStation};
use plurix_wire::{
    Coherence, CommitNumber, Generation, PageNumber, StationCheckpoints, StationId, WriteSet,
    WriteSetBuilder,
};

use crate::harness::cluster::*;
use crate::harness::server::periodic;

/// Returns three stations in invalidate mode, after the first checkpoint. If `process` is nonzero,
/// the first two stations share that process.
fn cluster_with_process(process: u64, checkpoints: StationCheckpoints) -> Cluster {
    let mut cluster = Cluster::new(0, |settings: &mut Settings| {
        settings.coherence = Coherence::Invalidate;
        settings.station_checkpoints = checkpoints;
        settings.checkpoint = periodic(Span::from_millis(1 << 30), u64::MAX);
    });
    for process in [process, process, 0] {
        cluster.join(station::Settings {
            process,
            ..station::Settings::default()
        });
    }
    cluster.server.drain_checkpoints();
    cluster.handle_event(Event::Tick);
    cluster.run();
    cluster
}

fn cluster(checkpoints: StationCheckpoints) -> Cluster {
    cluster_with_process(0, checkpoints)
}

/// Returns a write set that stores `value` in pages 1 and 2.
fn write_two_pages(value: u8) -> WriteSet {
    let mut writes = WriteSetBuilder::new();
    for page in [1, 2] {
        writes.push(PageNumber(page), 0, &[value]);
    }
    writes.finish()
}

fn commit(cluster: &mut Cluster, index: usize, writes: WriteSet) {
    let outcome = cluster.commit(index, writes);
    assert!(matches!(outcome, Outcome::Committed(_)), "{outcome:?}");
}

/// Returns the first lost commit, if the failure required no cluster-wide rollback.
fn first_lost(cluster: &Cluster) -> Option<u64> {
    match cluster.server.loss {
        Some(Command::CommitsLost { first, .. }) => Some(first.0),
        _ => None,
    }
}

/// Reads the first byte of each of `pages` in one transaction at the latest snapshot.
fn read_latest(cluster: &mut Cluster, index: usize, pages: &[u32]) -> Vec<u8> {
    cluster.request_latest(index);
    cluster.begin(index);
    pages.iter().for_each(|page| cluster.fetch(index, *page));
    let read = |page: &u32| cluster.byte(index, *page).expect("the page was fetched");
    let seen = pages.iter().map(read).collect();
    cluster.abort(index);
    seen
}

#[test]
fn failure_loses_only_the_stations_unobserved_commits() {
    for checkpoints in StationCheckpoints::ALL {
        let mut cluster = cluster(*checkpoints);
        commit(&mut cluster, 0, write_two_pages(1));
        // A recall would make the next commit write through, which reveals it.
        cluster.stations[0].write_back_all();
        assert_eq!(read_latest(&mut cluster, 1, &[1, 2]), [1, 1]);
        commit(&mut cluster, 0, write_two_pages(2));
        cluster.close(0, true);
        assert_eq!(first_lost(&cluster), Some(2));
        assert_eq!(read_latest(&mut cluster, 2, &[1, 2]), [1, 1]);
    }
}

#[test]
fn partly_observed_commit_forces_write_back_or_rollback() {
    let mut independent = cluster(StationCheckpoints::Independent);
    commit(&mut independent, 0, write_two_pages(1));
    assert_eq!(read_latest(&mut independent, 1, &[1]), [1]);
    independent.close(0, true);
    assert_eq!(independent.server.loss, Some(Command::RollBack));

    let mut induced = cluster(StationCheckpoints::Induced);
    commit(&mut induced, 0, write_two_pages(1));
    assert_eq!(read_latest(&mut induced, 1, &[1]), [1]);
    induced.close(0, true);
    assert_eq!(induced.server.loss, None);
    assert_eq!(read_latest(&mut induced, 2, &[1, 2]), [1, 1]);
}

#[test]
fn recalled_page_is_written_through_and_reveals_its_commit() {
    let mut cluster = cluster(StationCheckpoints::Independent);
    commit(&mut cluster, 0, write_byte(1, 1));
    assert_eq!(read_latest(&mut cluster, 1, &[1]), [1]);
    commit(&mut cluster, 0, write_two_pages(2));
    assert_eq!(cluster.stations[0].dirty_pages(), 1);
    // The reader's copy is updated, so it needs no fetch.
    read_latest(&mut cluster, 1, &[]);
    assert_eq!(cluster.byte(1, 1), Some(2));
    cluster.close(0, true);
    assert_eq!(cluster.server.loss, Some(Command::RollBack));
}

#[test]
fn page_that_is_no_longer_read_is_retained_again() {
    let mut cluster = cluster(StationCheckpoints::Independent);
    commit(&mut cluster, 0, write_byte(1, 1));
    read_latest(&mut cluster, 1, &[1]);
    (0..300).for_each(|_| commit(&mut cluster, 0, write_byte(1, 2)));
    assert_eq!(cluster.stations[0].dirty_pages(), 1);
    assert_eq!(read_latest(&mut cluster, 1, &[1]), [2]);
}

#[test]
fn pending_fetch_gets_old_version_when_owner_fails() {
    let mut cluster = cluster(StationCheckpoints::Induced);
    commit(&mut cluster, 0, write_two_pages(1));
    cluster.slow[0] = true;
    cluster.request_latest(1);
    cluster.begin(1);
    assert_eq!(cluster.miss(1, 1), Miss::Pending);
    cluster.run();
    cluster.close(0, true);
    cluster.run();
    cluster.fetch(1, 1);
    assert_eq!(cluster.byte(1, 1), Some(0));
}

#[test]
fn timed_out_station_learns_its_commits_were_rolled_back() {
    let mut cluster = cluster(StationCheckpoints::Induced);
    commit(&mut cluster, 0, write_two_pages(1));
    cluster.expire_session(0);
    assert_eq!(first_lost(&cluster), Some(1));
    cluster.slow[0] = true;
    cluster.reconnect(0);
    let rejection = SessionRejection::RolledBack {
        generation: Generation(0),
        rollback_point: CommitNumber(0),
    };
    assert_eq!(cluster.pop_queued(0), Some(ToStation::Rejected(rejection)));
}

#[test]
fn replacement_of_a_process_does_not_wait_for_its_other_sessions() {
    for (process, lost) in [(7, None), (8, Some(1))] {
        let mut cluster = cluster_with_process(7, StationCheckpoints::Induced);
        commit(&mut cluster, 1, write_two_pages(1));
        cluster.close(0, false);
        cluster.close(1, false);
        cluster.join(station::Settings {
            station: Some(StationId(1)),
            process,
            ..station::Settings::default()
        });
        assert_eq!(first_lost(&cluster), lost);
    }
}

#[test]
fn later_commit_of_a_process_is_not_visible_without_earlier_one() {
    for checkpoints in StationCheckpoints::ALL {
        let mut cluster = cluster_with_process(7, *checkpoints);
        commit(&mut cluster, 0, write_two_pages(1));
        commit(&mut cluster, 1, write_byte(3, 2));
        assert_eq!(read_latest(&mut cluster, 2, &[3]), [2]);
        cluster.close(0, true);
        cluster.close(1, true);
        match checkpoints {
            StationCheckpoints::Independent => {
                assert_eq!(cluster.server.loss, Some(Command::RollBack));
            }
            StationCheckpoints::Induced => {
                assert_eq!(cluster.server.loss, None);
                assert_eq!(read_latest(&mut cluster, 2, &[1, 2, 3]), [1, 1, 2]);
            }
        }
    }
}

#[test]
fn lost_commit_rolls_back_all_stations_of_the_process() {
    let mut cluster = cluster_with_process(7, StationCheckpoints::Induced);
    commit(&mut cluster, 0, write_two_pages(1));
    cluster.slow[1] = true;
    cluster.close(0, true);
    cluster.run();
    match std::iter::from_fn(|| cluster.pop_queued(1)).last() {
        Some(ToStation::Rejected(SessionRejection::RolledBack { .. })) => {}
        other => panic!("the last message is {other:?}"),
    }
}
