//! Model-based tests of `HeapVec` against `Vec`.

use plurix::collections::HeapVec;
use plurix::{Result, Transaction};
use proptest::prelude::*;

use super::{Op, compare_with_model, in_new_heap, programs};

fn apply(
    tx: &mut Transaction<'_>,
    vec: HeapVec<u32>,
    model: &mut Vec<u32>,
    &[kind, at, value, _]: &Op,
) -> Result<()> {
    // The index is occasionally one past the end.
    let (index, value) = (at as usize % (model.len() + 1), value as u32);
    match kind % 23 {
        0..6 => {
            assert_eq!(vec.push(tx, value)?, model.len() as u64);
            model.push(value);
        }
        6..9 => assert_eq!(vec.pop(tx)?, model.pop()),
        9..11 => {
            let slot = model.get_mut(index);
            assert_eq!(vec.set(tx, index as u64, value)?, slot.is_some());
            slot.into_iter().for_each(|slot| *slot = value);
        }
        11..13 => {
            let found = vec.get_mut(tx, index as u64)?;
            assert_eq!(found.is_some(), index < model.len());
            if let Some(found) = found {
                *found = found.wrapping_add(value);
                model[index] = model[index].wrapping_add(value);
            }
        }
        13..15 => assert_eq!(vec.get(tx, index as u64)?, model.get(index)),
        15..17 => {
            let expected = (index < model.len()).then(|| model.swap_remove(index));
            assert_eq!(vec.swap_remove(tx, index as u64)?, expected);
        }
        17 => {
            vec.truncate(tx, index as u64)?;
            model.truncate(index);
        }
        18..20 => {
            let values: Vec<u32> = (0..value % 3000).collect();
            vec.extend_from_slice(tx, &values)?;
            model.extend(values);
        }
        20 => vec.shrink_to_fit(tx)?,
        21 => {
            vec.clear(tx)?;
            model.clear();
        }
        _ => assert_eq!(vec.to_vec(tx)?, *model),
    }
    assert_eq!(vec.len(tx)?, model.len() as u64);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn vec_matches_model(programs in programs(any::<Op>(), 40)) {
        compare_with_model(&programs, apply, |tx, vec, model| {
            let values = vec.iter(tx)?.map(|value| value.copied());
            assert_eq!(values.collect::<Result<Vec<_>>>()?, *model);
            Ok(())
        });
    }
}

#[test]
fn elements_never_move() {
    in_new_heap(|tx| {
        let vec = HeapVec::<[u64; 3]>::create(tx)?;
        let mut pointers = Vec::new();
        for index in 0..2000 {
            vec.push(tx, [index; 3])?;
            pointers.push(vec.ptr(tx, index)?.expect("the element was just pushed"));
        }
        for (pointer, index) in pointers.into_iter().zip(0..) {
            assert_eq!(tx.get(pointer)?, &[index; 3]);
            assert_eq!(vec.slot(tx, index)?, Some(pointer));
        }
        vec.destroy(tx)
    });
}
