//! Tests of `HeapCell`.

use plurix::collections::HeapCell;

use super::stations;
use crate::common::{assert_no_leak, in_parallel, run, run_latest};

#[test]
fn blind_writes_to_a_cell_do_not_conflict() {
    let (pair, _) = &mut stations::<2>();
    let cell = run(&mut pair[0], |tx| HeapCell::new(tx, [0u64; 8]));
    in_parallel(pair, |_, station| {
        let before = station.statistics().restarts;
        for value in 0..200 {
            run(station, |tx| cell.set(tx, [value; 8]));
        }
        assert_eq!(station.statistics().restarts, before);
    });
    let station = &mut pair[0];
    run_latest(station, |tx| {
        assert_eq!(cell.swap(tx, [1; 8])?, [199; 8]);
        cell.update(tx, |value| value[0] = 5)?;
        assert_eq!(cell.get(tx)?[..2], [5, 1]);
        cell.destroy(tx)
    });
    assert_no_leak(station);
}
