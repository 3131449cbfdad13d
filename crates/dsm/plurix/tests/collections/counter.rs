//! Tests that concurrent additions to a `Counter` do not conflict and sum correctly.

use plurix::collections::Counter;
use plurix::{ErrorKind, Transaction};
use proptest::prelude::*;

use super::{compare_with_model, programs, stations};
use crate::common::{assert_error, assert_no_leak, in_parallel, run, run_latest};

#[test]
fn stations_add_without_a_conflict() {
    let (all, _) = &mut stations::<3>();
    let counter = run(&mut all[0], |tx| tx.named::<Counter>("counter"));
    in_parallel(all, |_, station| {
        let before = station.statistics().restarts;
        for _ in 0..300 {
            run(station, |tx| counter.add(tx, 2));
            run(station, |tx| counter.add(tx, -1));
        }
        assert_eq!(station.statistics().restarts, before);
    });
    let station = &mut all[1];
    assert_eq!(run_latest(station, |tx| counter.get(tx)), 900);
    run(station, |tx| {
        counter.reset(tx)?;
        assert_eq!(counter.get(tx)?, 0);
        tx.remove_root("counter")?;
        counter.destroy(tx)
    });
    let destroyed = station.transaction(|tx| counter.get(tx));
    assert_error!(destroyed, ErrorKind::LayoutMismatch { .. });
    assert_no_leak(station);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn counter_equals_sum_of_additions(programs in programs(any::<i64>(), 5)) {
        let add = |tx: &mut Transaction<'_>, counter: Counter, sum: &mut i64, &change: &i64| {
            *sum = sum.wrapping_add(change);
            counter.add(tx, change)
        };
        compare_with_model(&programs, add, |tx, counter, &sum| {
            assert_eq!(counter.get(tx)?, sum);
            Ok(())
        });
    }
}
