//! Oracle: no worker is an orphan. What it has done stands when the team begins again, so its history must receive the same there:
//! each lock behind the same workers, and the same of each counter. Who had a lock is seen here, and not taken from what stations
//! have noted. Nor does any worker leave the order that it is to follow, for the scripts do the same each time.
//!
//! Source: piecewise determinism (Strom and Yemini, "Optimistic recovery in distributed systems", TOCS 3(3), 1985).

use std::collections::BTreeMap;

use plurix_protocol::team::Error;
use plurix_wire::SyncId;

use crate::oracle::{Violation, demand};

const ORACLE: &str = "receipts";

/// A worker, and the interval that it is in.
pub(super) type WorkerInterval = (usize, usize);

/// What a worker has found.
#[derive(Debug, PartialEq, Eq)]
enum Observation {
    /// These had the lock before, in the same interval.
    Holders(Vec<usize>),
    Count(u64),
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Determinants {
    /// Who has had which lock in which interval of the present team,
    holders: BTreeMap<(usize, SyncId), Vec<usize>>,
    /// and how much each has received there.
    counts: BTreeMap<WorkerInterval, usize>,
    /// What each found when it last computed that.
    observations: BTreeMap<(WorkerInterval, usize), Observation>,
}

impl Determinants {
    /// Another team begins.
    pub(crate) fn begin(&mut self) {
        self.holders.clear();
        self.counts.clear();
    }

    pub(crate) fn acquired(
        &mut self,
        worker_interval: WorkerInterval,
        lock: SyncId,
        is_replay: bool,
    ) -> Result<(), Violation> {
        let holders = self.holders.entry((worker_interval.1, lock)).or_default();
        let observation = Observation::Holders(holders.clone());
        holders.push(worker_interval.0);
        self.observe(worker_interval, observation, is_replay)
    }

    pub(crate) fn counted(
        &mut self,
        worker_interval: WorkerInterval,
        before: u64,
        is_replay: bool,
    ) -> Result<(), Violation> {
        self.observe(worker_interval, Observation::Count(before), is_replay)
    }

    fn observe(
        &mut self,
        worker_interval: WorkerInterval,
        observation: Observation,
        is_replay: bool,
    ) -> Result<(), Violation> {
        let count = self.counts.entry(worker_interval).or_default();
        *count += 1;
        let (key, (worker, interval)) = ((worker_interval, *count), worker_interval);
        let first = self.observations.get(&key);
        demand!(
            !is_replay || first == Some(&observation),
            "the history of worker {worker} finds {observation:?} in interval {interval}; the worker had found {first:?}"
        );
        self.observations.insert(key, observation);
        Ok(())
    }
}

/// Judges what a log says.
pub(crate) fn check_no_divergence<R>(result: Result<R, Error>) -> Result<R, Violation> {
    result.map_err(|error| Violation::new(ORACLE, error))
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
