//! Oracle: fetch-and-add on a counter is linearizable. When the additions are sorted by return
//! value, each must return the sum of those before it.
//!
//! Source: linearizability (Herlihy and Wing, TOPLAS 12(3), 1990). With positive operands, only one
//! linearization is possible.

use std::collections::BTreeMap;

use plurix_wire::SyncId;

use crate::oracle::{Result, require};

const ORACLE: &str = "counters";

/// The return value and operand of every addition, by counter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters(BTreeMap<SyncId, Vec<(u64, u64)>>);

impl Counters {
    pub(crate) fn added(&mut self, counter: SyncId, before: u64, value: u64) {
        self.0.entry(counter).or_default().push((before, value));
    }

    /// Returns the current value of each counter.
    pub(crate) fn sums(&self) -> BTreeMap<SyncId, u64> {
        let sum = |additions: &Vec<(u64, u64)>| additions.iter().map(|(_, value)| value).sum();
        self.0.iter().map(|(id, all)| (*id, sum(all))).collect()
    }

    /// Checks all counters. No addition may be outstanding.
    pub(crate) fn finish(&mut self) -> Result<()> {
        for (counter, additions) in &mut self.0 {
            additions.sort_unstable();
            let mut sum = 0;
            for &(before, value) in additions.iter() {
                require!(
                    before == sum,
                    "an addition to {counter} returned {before}, but earlier ones sum to {sum}"
                );
                sum += value;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additions_are_linearizable() {
        let counter = SyncId(1);
        let of = |additions: &[(u64, u64)]| {
            let mut counters = Counters::default();
            for (before, value) in additions {
                counters.added(counter, *before, *value);
            }
            counters.finish()
        };
        assert_eq!(of(&[(2, 1), (0, 2), (3, 5)]), Ok(()));
        assert!(of(&[(0, 2), (0, 1)]).is_err());
        assert!(of(&[(0, 2), (3, 1)]).is_err());
    }
}
