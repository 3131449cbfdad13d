//! Oracle: a phase that follows a logged order gives each lock to the same workers as before, one after the other, and no worker
//! leaves that order: the scripts do the same each time. Who had a lock is seen here, and not taken from what stations have noted.
//!
//! Source: piecewise determinism (Strom and Yemini, "Optimistic recovery in distributed systems", TOCS 3(3), 1985).

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_protocol::team::log::Diverged;
use plurix_wire::SyncId;

use crate::oracle::{Violation, demand};

const ORACLE: &str = "receipts";

/// Who has had which lock in which interval, also in earlier teams.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    /// With how many of them have had it in the present team.
    holders: BTreeMap<(usize, SyncId), (Vec<usize>, usize)>,
    /// The intervals that the present team repeats.
    repeated: Range<usize>,
}

impl Receipts {
    /// Another team begins, which has the orders of these intervals.
    pub(crate) fn begin(&mut self, repeated: Range<usize>) {
        self.holders
            .retain(|(interval, _), _| repeated.contains(interval));
        self.holders.values_mut().for_each(|(_, had)| *had = 0);
        self.repeated = repeated;
    }

    pub(crate) fn acquired(
        &mut self,
        interval: usize,
        lock: SyncId,
        worker: usize,
    ) -> Result<(), Violation> {
        let (holders, had) = self.holders.entry((interval, lock)).or_default();
        if !self.repeated.contains(&interval) {
            holders.push(worker);
        }
        demand!(
            holders.get(*had) == Some(&worker),
            "worker {worker} gets lock {lock} behind {had} others in interval {interval}; before, {holders:?} had it"
        );
        *had += 1;
        Ok(())
    }
}

/// Judges what a worker's recorder says.
pub(crate) fn follows<R>(answer: Result<R, Diverged>) -> Result<R, Violation> {
    answer.map_err(|diverged| Violation::new(ORACLE, diverged))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_order_is_wrong_only_where_an_interval_is_repeated() {
        let mut receipts = Receipts::default();
        let mut run = |repeated, workers: [usize; 2]| {
            receipts.begin(repeated);
            workers
                .iter()
                .try_for_each(|it| receipts.acquired(4, SyncId(0), *it))
        };
        assert_eq!(run(0..0, [1, 2]), Ok(()));
        assert_eq!(run(3..5, [1, 2]), Ok(()));
        assert!(run(3..5, [2, 1]).is_err());
        assert_eq!(run(3..4, [2, 1]), Ok(()));
    }
}
