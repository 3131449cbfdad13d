//! Tests of maps that own memory. A heap-allocated key must be freed exactly once, whether it is
//! stored in a B-tree leaf, an inner node or both.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use plurix::collections::{HeapBTreeMap, Key, OrderedKey};
use plurix::{Ptr, Result, Transaction};
use proptest::prelude::*;

use super::{compare_with_model, programs};

/// A key that owns a separate allocation.
#[plurix::plain]
struct Boxed(Ptr<u64>);

impl Key for Boxed {
    type Query<'q> = u64;
    const OWNS_MEMORY: bool = true;

    fn hash_of(query: u64) -> u64 {
        query
    }

    fn hash(&self, tx: &Transaction<'_>) -> Result<u64> {
        tx.get(self.0).copied()
    }

    fn matches(&self, tx: &Transaction<'_>, query: u64) -> Result<bool> {
        Ok(*tx.get(self.0)? == query)
    }

    fn store(tx: &mut Transaction<'_>, query: u64) -> Result<Self> {
        tx.alloc(query).map(Self)
    }

    fn release(self, tx: &mut Transaction<'_>) -> Result<()> {
        // Poison the value to detect use after free.
        tx.set(self.0, u64::MAX)?;
        tx.free(self.0)
    }
}

impl OrderedKey for Boxed {
    fn compare(&self, tx: &Transaction<'_>, query: u64) -> Result<Ordering> {
        Ok(tx.get(self.0)?.cmp(&query))
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Each operation inserts or removes a range of consecutive keys.
    #[test]
    #[ignore = "slow"]
    fn slow_no_key_is_lost_or_freed_twice(
        programs in programs((any::<bool>(), 0u64..2000, 1u64..400), 40),
    ) {
        type Map = HeapBTreeMap<Boxed, u64>;
        let step = |tx: &mut Transaction<'_>, map: Map, model: &mut BTreeMap<u64, u64>, step: &_| {
            let &(inserts, from, count) = step;
            for key in from..from + count {
                if inserts {
                    assert_eq!(map.insert(tx, key, key + 1)?, model.insert(key, key + 1));
                } else {
                    assert_eq!(map.remove(tx, key)?, model.remove(&key));
                }
            }
            Ok(())
        };
        compare_with_model(&programs, step, |tx, map, model| {
            let read = |(key, value): (&Boxed, &u64)| Ok((*tx.get(key.0)?, *value));
            let contents = map.iter(tx)?.map(|entry| entry.and_then(read));
            assert_eq!(&contents.collect::<Result<BTreeMap<_, _>>>()?, model);
            Ok(())
        });
    }
}
