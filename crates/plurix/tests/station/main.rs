//! Stations and their transactions over real sockets, pages and logs, in one process.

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

/// A word on a line of its own, in pages that no structure of the heap uses in tests that do not allocate.
const fn word(line: u64) -> Ptr<u64> {
    Ptr::at((1 << 34) + line * 64)
}

/// The stations of a cluster, which leave before it ends.
fn stations<const N: usize>() -> ([Station; N], Cluster) {
    let cluster = Cluster::local(0).unwrap();
    ([(); N].map(|()| cluster.join().unwrap()), cluster)
}

/// Runs a transaction that succeeds.
fn run<R>(station: &mut Station, body: impl FnMut(&mut Transaction<'_>) -> Result<R>) -> R {
    station.transaction(body).unwrap()
}
