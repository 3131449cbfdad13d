//! A single call to `miss` suffices: the page arrives even if the connection is lost in the
//! meantime.
use plurix_protocol::station::Miss;
use plurix_wire::PageNumber;

use crate::harness::cluster::Cluster;

const PAGE: u32 = 3;

/// Returns a cluster whose only station has begun a transaction.
fn in_transaction() -> Cluster {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    cluster
}

fn assert_arrives(cluster: &mut Cluster) {
    cluster.run();
    assert!(cluster.stations[0].has_arrived(PageNumber(PAGE)));
    assert_eq!(cluster.miss(0, PAGE), Miss::Installed);
}

#[test]
fn page_missed_while_resuming_is_fetched_afterward() {
    let mut cluster = in_transaction();
    // The miss occurs while the welcome message is in transit.
    cluster.slow[0] = true;
    cluster.reconnect(0);
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
    cluster.deliver_queued(0, 1);
    cluster.slow[0] = false;
    assert_arrives(&mut cluster);
}

#[test]
fn page_missed_while_disconnected_is_fetched_after_reconnect() {
    let mut cluster = in_transaction();
    cluster.close(0, false);
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn lost_fetch_request_is_resent() {
    let mut cluster = in_transaction();
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn lost_fetch_reply_is_requested_again() {
    let mut cluster = in_transaction();
    cluster.slow[0] = true;
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
    cluster.run();
    cluster.slow[0] = false;
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn miss_of_aborted_transaction_is_not_refetched() {
    let mut cluster = in_transaction();
    cluster.close(0, false);
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
    cluster.abort(0);
    cluster.begin(0);
    cluster.reconnect(0);
    assert!(!cluster.stations[0].has_arrived(PageNumber(PAGE)));
}
