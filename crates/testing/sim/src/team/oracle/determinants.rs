//! Oracle: recovery creates no orphan workers.
//!
//! A surviving worker does not roll back, so its replay must observe the same nondeterministic
//! events as its original execution: each lock after the same previous holders, and the same value
//! from each counter. The oracle tracks lock holders itself instead of trusting the stations' logs.
//! Scripts are deterministic, so no worker may diverge from the determinant log either.
//!
//! Source: piecewise determinism (Strom and Yemini, "Optimistic recovery in distributed systems",
//! TOCS 3(3), 1985).

use std::collections::BTreeMap;

use plurix_wire::SyncId;

use crate::oracle::{Result, require};

pub(crate) const ORACLE: &str = "determinants";

/// A worker index and an interval.
pub(super) type WorkerInterval = (usize, usize);

/// The outcome of a nondeterministic event, as a worker observed it.
#[derive(Debug, PartialEq, Eq)]
enum Observation {
    /// The earlier holders of an acquired lock in the same interval.
    Holders(Vec<usize>),
    Count(u64),
}

/// Compares replayed nondeterministic events with their original outcomes.
#[derive(Debug, Default)]
pub(crate) struct Determinants {
    /// The successive holders of each lock in each interval of the current epoch.
    holders: BTreeMap<(usize, SyncId), Vec<usize>>,
    /// The number of events of each worker in each interval of the current epoch.
    counts: BTreeMap<WorkerInterval, usize>,
    /// The outcome of each event in its most recent execution.
    observations: BTreeMap<(WorkerInterval, usize), Observation>,
}

impl Determinants {
    /// Resets the per-epoch state when a new epoch starts.
    pub(crate) fn begin(&mut self) {
        self.holders.clear();
        self.counts.clear();
    }

    /// Records that a worker acquired lock `id`. A replay must find the same previous holders.
    pub(crate) fn acquired(&mut self, at: WorkerInterval, id: SyncId, replay: bool) -> Result<()> {
        let holders = self.holders.entry((at.1, id)).or_default();
        let observation = Observation::Holders(holders.clone());
        holders.push(at.0);
        self.observe(at, observation, replay)
    }

    /// Records that a fetch-and-add returned `before`. A replay must return the same value.
    pub(crate) fn counted(&mut self, at: WorkerInterval, before: u64, replay: bool) -> Result<()> {
        self.observe(at, Observation::Count(before), replay)
    }

    fn observe(&mut self, at: WorkerInterval, seen: Observation, replay: bool) -> Result<()> {
        let count = self.counts.entry(at).or_default();
        *count += 1;
        let (key, (worker, interval)) = ((at, *count), at);
        let first = self.observations.get(&key);
        require!(
            !replay || first == Some(&seen),
            "replay of worker {worker} observed {seen:?} in interval {interval}, \
             but the original execution observed {first:?}"
        );
        self.observations.insert(key, seen);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_lock_order_fails_only_during_replay() {
        let mut oracle = Determinants::default();
        let mut run = |workers: [(usize, bool); 2]| {
            oracle.begin();
            let mut workers = workers.into_iter();
            workers.try_for_each(|(it, is_replay)| oracle.acquired((it, 4), SyncId(0), is_replay))
        };
        assert_eq!(run([(1, false), (2, false)]), Ok(()));
        assert_eq!(run([(1, false), (2, true)]), Ok(()));
        assert!(run([(2, true), (1, false)]).is_err());
        assert_eq!(run([(2, false), (1, false)]), Ok(()));
    }
}
