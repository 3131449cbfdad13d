//! In-process tests of stations and transactions, using real sockets, memory mappings and
//! write-ahead logs.

#![allow(clippy::unwrap_used)]

mod durability;
mod guarantees;
mod incarnations;
mod outbox;
mod pipeline;
mod server_shutdown;
mod tasks;
mod transactions;
mod waiting;

use plurix::{Cluster, Ptr, Result, Station, Transaction};

/// Returns the first word of the given cache line, in a heap range that is unused unless the test
/// allocates.
const fn word(line: u64) -> Ptr<u64> {
    Ptr::at((1 << 34) + line * 64)
}

/// Starts a cluster with `N` stations. The tuple order drops the stations before the cluster.
fn stations<const N: usize>() -> ([Station; N], Cluster) {
    let cluster = Cluster::local(0).unwrap();
    ([(); N].map(|()| cluster.join().unwrap()), cluster)
}

/// Runs a transaction and panics if it fails.
fn run<R>(station: &mut Station, body: impl FnMut(&mut Transaction<'_>) -> Result<R>) -> R {
    station.transaction(body).unwrap()
}
