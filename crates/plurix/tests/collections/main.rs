//! Collections in the heap: random programs on several stations against the standard library's
//! collections, who is in whose way, and headers and nodes full of garbage.

#![allow(clippy::unwrap_used)]

mod btree;
mod bytes;
mod conflicts;
mod corruption;
mod counter;
mod keys;
mod map;
mod ownership;
mod queue;
mod vec;

use std::fmt::Debug;

use plurix::collections::Collection;
use plurix::{Cluster, ClusterOptions, Error, ErrorKind, Plain, Result, Station, Transaction};
use proptest::prelude::*;

/// A cluster with a heap of 16 MiB on emulated memory.
fn cluster(stations: usize) -> Cluster {
    let mut options = ClusterOptions::new(stations);
    options.server.heap_bytes = Some(16 << 20);
    options.server.segment_bytes = 64 << 20;
    options.station.emulated_memory = true;
    Cluster::start(options).unwrap()
}

/// The stations of a cluster, which leave before it ends.
fn stations<const N: usize>() -> ([Station; N], Cluster) {
    let cluster = cluster(0);
    ([(); N].map(|()| cluster.join().unwrap()), cluster)
}

/// Runs a transaction that succeeds.
fn run<R>(station: &mut Station, body: impl FnMut(&mut Transaction<'_>) -> Result<R>) -> R {
    station.transaction(body).unwrap()
}

/// Runs `body` as the one transaction of a new heap, which must leave nothing behind.
fn in_new_heap(body: impl FnMut(&mut Transaction<'_>) -> Result<()>) {
    let ([station], _) = &mut stations();
    run(station, body);
    assert_no_leak(station);
}

/// Asserts that nothing is allocated any more.
fn assert_no_leak(station: &mut Station) {
    station.latest().unwrap();
    let usage = station.check_heap().unwrap().usage;
    assert_eq!((usage.blocks, usage.allocated_bytes), (0, 0));
}

/// A value of some size, made of a number.
trait Value: Plain + PartialEq + Debug {
    fn of(number: u64) -> Self;
}

impl Value for u64 {
    fn of(number: u64) -> Self {
        number
    }
}

impl Value for u128 {
    fn of(number: u64) -> Self {
        number.into()
    }
}

impl Value for [u64; 40] {
    fn of(number: u64) -> Self {
        [number; 40]
    }
}

/// Chance, which a test makes a step of: the first number says what is done, the others with what.
type Op = [u64; 4];

/// What one station does in one transaction, and whether that commits.
type Program<S> = (usize, Vec<S>, bool);

fn programs<S: Debug>(
    op: impl Strategy<Value = S>,
    max_ops: usize,
) -> impl Strategy<Value = Vec<Program<S>>> {
    let ops = prop::collection::vec(op, 1..max_ops);
    prop::collection::vec((0usize..3, ops, prop::bool::weighted(0.8)), 1..30)
}

/// Runs `programs`, each on its station, on a new collection and on a model: `step` does one step of
/// both and compares what they return, `check` compares the whole. Nothing is left when the collection
/// is destroyed.
fn compare_with_model<C: Collection, S, M: Clone + Default>(
    programs: &[Program<S>],
    apply: impl Fn(&mut Transaction<'_>, C, &mut M, &S) -> Result<()>,
    check: impl Fn(&Transaction<'_>, C, &M) -> Result<()>,
) {
    let mut cluster = cluster(3);
    let collection = run(&mut cluster.stations()[0], C::create);
    let mut model = M::default();
    for (station, ops, commits) in programs {
        let station = &mut cluster.stations()[*station];
        // The model knows what the other stations did, so this one must.
        station.latest().unwrap();
        let result = station.transaction(|tx| {
            let mut after = model.clone();
            for each in ops {
                apply(tx, collection, &mut after, each)?;
            }
            check(tx, collection, &after)?;
            if *commits {
                Ok(after)
            } else {
                Err(tx.abort("as told"))
            }
        });
        match result {
            Ok(after) => model = after,
            Err(error) => assert!(matches!(error.kind(), ErrorKind::Aborted(_)), "{error}"),
        }
    }
    let station = &mut cluster.stations()[1];
    station.latest().unwrap();
    station.check_heap().unwrap();
    run(station, |tx| {
        check(tx, collection, &model)?;
        collection.destroy(tx)
    });
    assert_no_leak(station);
}

fn is_corrupt(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt { .. })
}

fn is_layout_mismatch(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::LayoutMismatch { .. })
}
