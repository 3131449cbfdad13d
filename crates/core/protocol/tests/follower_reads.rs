//! Follower reads: a station sees the same data whether the leader or a follower serves a page.

use plurix_protocol::leader::{Leader, Settings};
use plurix_protocol::station::Miss;
use plurix_wire::message::{FollowerPages, PageRange, ToLeader};
use plurix_wire::{Durability, PageNumber, Term};

use crate::harness::cluster::{Cluster, HEAP_BYTES};
use crate::harness::server::replay;

const PAGES: u32 = 48;

/// Returns a cluster in which station 1 has requested all pages, and the station's follower read.
/// The leader has sent as many pages as its bandwidth allows and redirected the rest.
fn with_redirected_fetch() -> (Cluster, ToLeader) {
    let mut cluster = Cluster::new(2, |_| {});
    for page in 0..PAGES {
        cluster.write(0, page, 1 + page as u8);
    }
    cluster.flush_delayed();
    cluster.stations[1].on_follower_connected();
    cluster.begin(1);
    cluster.stations[1].prefetch(PageNumber(0), PAGES);
    cluster.run();
    let request = cluster.stations[1].poll_follower_read();
    (cluster, request.expect("some pages were redirected"))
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
    let pages = pages.map(|copy| copy.ok().flatten().expect("the page is in memory"));
    let pages = pages.collect();
    FollowerPages {
        term: Term(1),
        generation: follower.generation(),
        through: follower.last_commit(),
        pages,
    }
}

/// Passes a follower's response to station 1.
fn deliver(cluster: &mut Cluster, response: FollowerPages) {
    let handled = cluster.stations[1].handle_follower_pages(response);
    handled.expect("the response is valid");
}

/// Asserts that station 1 reads the written value from every page.
fn assert_all_pages(cluster: &mut Cluster) {
    for page in 0..PAGES {
        let _ = cluster.miss(1, page);
        cluster.run();
        if let Some(request) = cluster.stations[1].poll_follower_read() {
            let response = follower_response(cluster, cluster.server.log.len(), request);
            deliver(cluster, response);
        }
        if cluster.byte(1, page).is_none() {
            assert_eq!(cluster.miss(1, page), Miss::Installed);
        }
        assert_eq!(cluster.byte(1, page), Some(1 + page as u8));
    }
}

#[test]
fn follower_pages_are_accepted_without_refetch() {
    let (mut cluster, request) = with_redirected_fetch();
    assert!(cluster.stations[1].has_pending_follower_read());
    let fetches = cluster.server.status().fetches;
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    assert!(response.pages.len() > PAGES as usize / 2);
    deliver(&mut cluster, response);
    assert_all_pages(&mut cluster);
    assert_eq!(cluster.server.status().fetches, fetches, "refetched a page");
}

#[test]
fn pages_missing_on_follower_are_refetched_from_leader() {
    let (mut cluster, request) = with_redirected_fetch();
    let records = cluster.server.log.len() / 2;
    let response = follower_response(&cluster, records, request);
    deliver(&mut cluster, response);
    assert_all_pages(&mut cluster);
}

#[test]
fn follower_disconnect_falls_back_to_leader() {
    let (mut cluster, _) = with_redirected_fetch();
    cluster.stations[1].on_follower_disconnected().unwrap();
    assert!(!cluster.stations[1].has_pending_follower_read());
    assert_all_pages(&mut cluster);
}

#[test]
fn follower_response_after_reconnect_is_ignored() {
    let (mut cluster, request) = with_redirected_fetch();
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    cluster.reconnect(1);
    deliver(&mut cluster, response);
    assert_all_pages(&mut cluster);
}

#[test]
fn later_updates_wait_for_redirected_page() {
    let (mut cluster, request) = with_redirected_fetch();
    let last = PAGES - 1;
    cluster.write(0, last, 99);
    let response = follower_response(&cluster, cluster.server.log.len(), request);
    // The follower has replayed the later write, so its version of the page is too new for the
    // running transaction, which must still read the old value.
    deliver(&mut cluster, response);
    while cluster.miss(1, last) == Miss::Pending {
        cluster.run();
    }
    assert_eq!(cluster.byte(1, last), Some(PAGES as u8));
    cluster.abort(1);
    cluster.flush_delayed();
    cluster.begin(1);
    cluster.fetch(1, last);
    assert_eq!(cluster.byte(1, last), Some(99));
}
