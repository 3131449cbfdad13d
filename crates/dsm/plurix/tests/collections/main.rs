//! Tests of the heap collections: model-based tests against the standard library's collections,
//! conflict behavior, and robustness against corrupted headers and nodes.

#![allow(clippy::unwrap_used)]

mod btree;
mod cell;
#[path = "../common/mod.rs"]
mod common;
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
use plurix::{Cluster, ErrorKind, Plain, Result, Station, Transaction};
use proptest::prelude::*;

use common::{assert_error, assert_no_leak, check_heap, run};

/// Starts a cluster with `N` stations and a 16 MiB heap.
fn stations<const N: usize>() -> ([Station; N], Cluster) {
    common::small_stations(16 << 20)
}

/// Runs `body` as the only transaction on a new heap, and asserts that it leaks no memory.
fn in_new_heap(body: impl FnMut(&mut Transaction<'_>) -> Result<()>) {
    let ([station], _) = &mut stations();
    run(station, body);
    assert_no_leak(station);
}

/// A test value that is derived from a number. The implementations differ in size and alignment.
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

/// A random operation: the first number selects the operation, and the others are its arguments.
type Op = [u64; 4];

/// One transaction: the index of its station, its operations, and whether it commits.
type Program<S> = (usize, Vec<S>, bool);

fn programs<S: Debug>(
    op: impl Strategy<Value = S>,
    max_ops: usize,
) -> impl Strategy<Value = Vec<Program<S>>> {
    let ops = prop::collection::vec(op, 1..max_ops);
    prop::collection::vec((0usize..3, ops, prop::bool::weighted(0.8)), 1..30)
}

/// Runs `programs` against both a new collection and a model, then destroys the collection and
/// checks for leaks.
///
/// `apply` performs one operation on both and compares the results. `check` compares their entire
/// contents.
fn compare_with_model<C: Collection, S, M: Clone + Default>(
    programs: &[Program<S>],
    apply: impl Fn(&mut Transaction<'_>, C, &mut M, &S) -> Result<()>,
    check: impl Fn(&Transaction<'_>, C, &M) -> Result<()>,
) {
    let (all, _) = &mut stations::<3>();
    let collection = run(&mut all[0], C::create);
    let mut model = M::default();
    for (station, ops, commits) in programs {
        let station = &mut all[*station];
        // The model includes the commits of the other stations, so this station must catch up.
        station.latest().unwrap();
        let result = station.transaction(|tx| {
            let mut after = model.clone();
            for each in ops {
                apply(tx, collection, &mut after, each)?;
            }
            check(tx, collection, &after)?;
            if !commits {
                return Err(tx.abort("intentional abort"));
            }
            Ok(after)
        });
        match result {
            Ok(after) => model = after,
            failed => assert_error!(failed, ErrorKind::Aborted(_)),
        }
    }
    let station = &mut all[1];
    check_heap(station);
    run(station, |tx| {
        check(tx, collection, &model)?;
        collection.destroy(tx)
    });
    assert_no_leak(station);
}
