//! A single call to `miss` suffices: the page arrives even if the connection is lost in the
//! meantime.
use plurix_protocol::station::Miss;
use plurix_wire::PageNumber;

use crate::harness::cluster::Cluster;

const PAGE: PageNumber = PageNumber(3);

fn miss(cluster: &mut Cluster) -> Miss {
    cluster.stations[0].miss(PAGE, &cluster.memories[0])
}

fn assert_arrives(cluster: &mut Cluster) {
    cluster.run();
    assert!(cluster.stations[0].has_arrived(PAGE));
    assert_eq!(miss(cluster), Miss::Installed);
}

#[test]
fn page_missed_while_resuming_is_fetched_afterward() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    // The miss occurs while the welcome message is in transit.
    cluster.slow[0] = true;
    cluster.reconnect(0);
    assert_eq!(miss(&mut cluster), Miss::Pending);
    cluster.deliver_queued(0, 1);
    cluster.slow[0] = false;
    assert_arrives(&mut cluster);
}

#[test]
fn page_missed_while_disconnected_is_fetched_after_reconnect() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    cluster.close(0, false);
    assert_eq!(miss(&mut cluster), Miss::Pending);
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn lost_fetch_request_is_resent() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    assert_eq!(miss(&mut cluster), Miss::Pending);
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn lost_fetch_reply_is_requested_again() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    cluster.slow[0] = true;
    assert_eq!(miss(&mut cluster), Miss::Pending);
    cluster.run();
    cluster.slow[0] = false;
    cluster.reconnect(0);
    assert_arrives(&mut cluster);
}

#[test]
fn miss_of_aborted_transaction_is_not_refetched() {
    let mut cluster = Cluster::new(1, |_| {});
    cluster.begin(0);
    cluster.close(0, false);
    assert_eq!(miss(&mut cluster), Miss::Pending);
    cluster.abort(0);
    cluster.begin(0);
    cluster.reconnect(0);
    assert!(!cluster.stations[0].has_arrived(PAGE));
}
