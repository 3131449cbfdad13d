//! Follower reads: a station sees the same data whether the leader or a follower serves a page.

use plurix_protocol::leader::{Leader, Settings};
use plurix_protocol::station::Miss;
use plurix_wire::message::{FollowerPages, PageRange, ToLeader};
use plurix_wire::{Durability, PageNumber, Term};

use crate::harness::cluster::{Cluster, HEAP_BYTES};
use crate::harness::server::replay;

const PAGES: u32 = 48;

/// Returns a cluster in which station 1 has requested all pages. The leader has sent as many as its
/// bandwidth allows and redirected the rest to a follower.
fn with_redirected_fetch() -> Cluster {
    let mut cluster = Cluster::new(2, |_| {});
    for page in 0..PAGES {
        cluster.write(0, page, 1 + page as u8);
    }
    cluster.flush_delayed();
    cluster.stations[1].on_follower_connected();
    cluster.begin(1);
    cluster.stations[1].prefetch(PageNumber(0), PAGES);
    cluster.run();
    cluster
}

/// Returns the response of a follower that has replayed the first `records` log records.
fn follower_response(cluster: &Cluster, records: usize, request: ToLeader) -> FollowerPages {
    let ToLeader::FollowerRead(ranges) = request else {
        panic!("{request:?}");
    };
    let mut follower = Leader::new(Settings::new(HEAP_BYTES, Durability::Memory));
    replay(&mut follower, &cluster.server.log[..records]);
    let copy = |page| follower.serve_follower_read(page, Err::<_, PageNumber>);
    let pages = ranges.into_iter().flat_map(PageRange::pages).map(copy);
    let pages = pages.map(|copy| {
        copy.expect("no disk read is needed")
            .expect("the page is in the heap")
    });
    let pages = pages.collect();
    FollowerPages {
        term: Term(1),
        generation: follower.generation(),
        through: follower.last_commit(),
        pages,
    }
}

/// Asserts that station 1 reads the written value from every page.
fn assert_all_pages(cluster: &mut Cluster) {
    for page in 0..PAGES {
        let _ = cluster.stations[1].miss(PageNumber(page), &cluster.memories[1]);
        cluster.run();
        if let Some(request) = cluster.stations[1].poll_follower_read() {
            let response = follower_response(cluster, cluster.server.log.len(), request);
            cluster.stations[1]
                .handle_follower_pages(response)
                .expect("valid response");
        }
        if cluster.memories[1].byte(page, 0).is_none() {
            let miss = cluster.stations[1].miss(PageNumber(page), &cluster.memories[1]);
            assert_eq!(miss, Miss::Installed);
        }
        assert_eq!(cluster.memories[1].byte(page, 0), Some(1 + page as u8));
    }
}

#[test]
fn follower_pages_are_accepted_without_refetch() {
    let mut cluster = with_redirected_fetch();
    let request = cluster.stations[1].poll_follower_read();
    let request = request.expect("some pages were redirected");
    assert!(cluster.stations[1].has_pending_follower_read());
    let fetches = cluster.server.leader.status(cluster.server.now).fetches;
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    assert!(response.pages.len() > PAGES as usize / 2);
    cluster.stations[1]
        .handle_follower_pages(response)
        .expect("valid response");
    assert_all_pages(&mut cluster);
    let fetches_after = cluster.server.leader.status(cluster.server.now).fetches;
    assert_eq!(
        fetches_after, fetches,
        "no page is refetched from the leader"
    );
}

#[test]
fn pages_missing_on_follower_are_refetched_from_leader() {
    let mut cluster = with_redirected_fetch();
    let request = cluster.stations[1]
        .poll_follower_read()
        .expect("some pages were redirected");
    let records = cluster.server.log.len() / 2;
    let response = follower_response(&cluster, records, request);
    cluster.stations[1]
        .handle_follower_pages(response)
        .expect("valid response");
    assert_all_pages(&mut cluster);
}

#[test]
fn follower_disconnect_falls_back_to_leader() {
    let mut cluster = with_redirected_fetch();
    cluster.stations[1]
        .poll_follower_read()
        .expect("some pages were redirected");
    cluster.stations[1]
        .on_follower_disconnected()
        .expect("valid batches");
    assert!(!cluster.stations[1].has_pending_follower_read());
    assert_all_pages(&mut cluster);
}

#[test]
fn follower_response_after_reconnect_is_ignored() {
    let mut cluster = with_redirected_fetch();
    let request = cluster.stations[1]
        .poll_follower_read()
        .expect("some pages were redirected");
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    cluster.reconnect(1);
    cluster.stations[1]
        .handle_follower_pages(response)
        .expect("valid response");
    assert_all_pages(&mut cluster);
}

#[test]
fn later_updates_wait_for_redirected_page() {
    let mut cluster = with_redirected_fetch();
    let request = cluster.stations[1]
        .poll_follower_read()
        .expect("some pages were redirected");
    let last = PAGES - 1;
    cluster.write(0, last, 99);
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    // The follower's version of the page is newer than the requested one.
    cluster.stations[1]
        .handle_follower_pages(response)
        .expect("valid response");
    while cluster.stations[1].miss(PageNumber(last), &cluster.memories[1]) == Miss::Pending {
        cluster.run();
    }
    assert_eq!(cluster.memories[1].byte(last, 0), Some(PAGES as u8));
    cluster.abort(1);
    cluster.flush_delayed();
    cluster.begin(1);
    cluster.fetch(1, last);
    assert_eq!(cluster.memories[1].byte(last, 0), Some(99));
}
