//! Tests in which stations concurrently allocate blocks and free each other's blocks.

use super::MIB;
use crate::station::Station;
use crate::test_support::{
    assert_no_leak, check_heap, in_parallel, next_random, run, small_stations,
};
use crate::{Ptr, Result};

const SLOTS: usize = 48;
const ROUNDS: u64 = 400;

type Slots = [Ptr<[u8]>; SLOTS];

/// Repeatedly frees or fills a random slot.
fn churn(station: &mut Station, slots: Ptr<Slots>, seed: u64) -> Result<()> {
    let mut state = seed;
    for _ in 0..ROUNDS {
        let random = next_random(&mut state);
        let slot = (random >> 40) as usize % SLOTS;
        let bytes = [16, 64, 100, 2016, 5000, 40_000][(random >> 50) as usize % 6];
        let fill = slot as u8 + 1;
        station.transaction(|tx| {
            let block = tx.get(slots)?[slot];
            let next = if block.is_null() {
                let made = tx.alloc_slice::<u8>(bytes)?;
                assert!(tx.get(made)?.iter().all(|&byte| byte == 0));
                tx.get_mut(made)?.fill(fill);
                made
            } else {
                assert!(tx.get(block)?.iter().all(|&byte| byte == fill));
                tx.free(block)?;
                Ptr::null()
            };
            tx.get_mut(slots)?[slot] = next;
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn concurrent_alloc_and_free_keep_heap_consistent() {
    let (all, _) = &mut small_stations::<3>(4 * MIB);
    let slots: Ptr<Slots> = run(&mut all[0], |tx| {
        let slots = tx.alloc([Ptr::null(); SLOTS])?;
        tx.set_root("slots", slots)?;
        Ok(slots)
    });
    in_parallel(all, |seed, station| churn(station, slots, seed).unwrap());

    let station = &mut all[0];
    check_heap(station);
    run(station, |tx| {
        for block in *tx.get(slots)? {
            tx.free(block)?;
        }
        tx.free(slots)?;
        tx.remove_root("slots")
    });
    assert_no_leak(station);
}
