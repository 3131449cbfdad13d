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

fn miss(cluster: &mut Cluster) {
    assert_eq!(cluster.miss(0, PAGE), Miss::Pending);
}

fn assert_arrives(case: &str, events: fn(&mut Cluster)) {
    let mut cluster = in_transaction();
    events(&mut cluster);
    cluster.slow[0] = false;
    cluster.run();
    assert!(cluster.stations[0].has_arrived(PageNumber(PAGE)), "{case}");
    assert_eq!(cluster.miss(0, PAGE), Miss::Installed, "{case}");
}

#[test]
fn missed_page_arrives_despite_a_lost_connection() {
    assert_arrives("the welcome is in transit", |cluster| {
        cluster.slow[0] = true;
        cluster.reconnect(0);
        miss(cluster);
    });
    assert_arrives("the station is disconnected", |cluster| {
        cluster.close(0, false);
        miss(cluster);
        cluster.reconnect(0);
    });
    assert_arrives("the request is lost", |cluster| {
        miss(cluster);
        cluster.reconnect(0);
    });
    assert_arrives("the reply is lost", |cluster| {
        cluster.slow[0] = true;
        miss(cluster);
        cluster.run();
        cluster.reconnect(0);
    });
}

#[test]
fn miss_of_aborted_transaction_is_not_refetched() {
    let mut cluster = in_transaction();
    cluster.close(0, false);
    miss(&mut cluster);
    cluster.abort(0);
    cluster.begin(0);
    cluster.reconnect(0);
    assert!(!cluster.stations[0].has_arrived(PageNumber(PAGE)));
}
