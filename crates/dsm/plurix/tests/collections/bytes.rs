//! Tests of `HeapBytes`, `HeapString` and `HeapCell`.

use plurix::collections::{HeapBytes, HeapCell, HeapString};
use plurix::{Ptr, Result, Transaction};
use proptest::prelude::*;

use super::{
    Op, compare_with_model, in_new_heap, is_corrupt, is_layout_mismatch, programs, stations,
};
use crate::common::{assert_no_leak, in_parallel, run};

fn apply(
    tx: &mut Transaction<'_>,
    bytes: HeapBytes,
    model: &mut Vec<u8>,
    &[kind, length, seed, _]: &Op,
) -> Result<()> {
    let new: Vec<u8> = (0..length % 300).map(|at| (seed ^ at) as u8).collect();
    match kind % 9 {
        0..2 => {
            model.clone_from(&new);
            bytes.set(tx, &new)
        }
        2..6 => {
            model.extend(&new);
            bytes.push(tx, &new)
        }
        6 => {
            model.fill(seed as u8);
            bytes.as_bytes_mut(tx)?.fill(seed as u8);
            Ok(())
        }
        7 => {
            model.truncate(2 * new.len());
            bytes.truncate(tx, 2 * new.len())
        }
        _ => {
            model.clear();
            bytes.clear(tx)
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn bytes_match_model(programs in programs(any::<Op>(), 12)) {
        compare_with_model(&programs, apply, |tx, bytes, model| {
            assert_eq!(bytes.as_bytes(tx)?, model);
            assert_eq!((bytes.len(tx)?, bytes.is_empty(tx)?), (model.len(), model.is_empty()));
            assert!(bytes.capacity(tx)? >= model.len());
            Ok(())
        });
    }
}

#[test]
fn invalid_utf8_is_reported_as_corruption() {
    in_new_heap(|tx| {
        let text = HeapString::new(tx, "täglich")?;
        text.push_str(tx, " grüßt")?;
        assert_eq!(text.as_str(tx)?, "täglich grüßt");
        let block = *tx.get(Ptr::<u64>::at(text.as_ptr().offset() + 8))?;
        tx.set(Ptr::<u8>::at(block + 1), b'x')?;
        assert!(is_corrupt(&text.as_str(tx).unwrap_err()));
        let bytes = HeapBytes::from_ptr(Ptr::at(text.as_ptr().offset()));
        assert!(is_layout_mismatch(&bytes.as_bytes(tx).unwrap_err()));
        text.destroy(tx)
    });
}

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
    station.latest().unwrap();
    run(station, |tx| {
        assert_eq!(cell.swap(tx, [1; 8])?, [199; 8]);
        cell.update(tx, |value| value[0] = 5)?;
        assert_eq!(cell.get(tx)?[..2], [5, 1]);
        cell.destroy(tx)
    });
    assert_no_leak(station);
}
