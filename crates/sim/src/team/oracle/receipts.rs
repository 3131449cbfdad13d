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
pub(super) type Who = (usize, usize);

/// What a worker has found.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// These had the lock before, in the same interval.
    Holders(Vec<usize>),
    Count(u64),
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    /// Who has had which lock in which interval of the present team,
    holders: BTreeMap<(usize, SyncId), Vec<usize>>,
    /// and how much each has received there.
    counts: BTreeMap<Who, usize>,
    /// What each found when it last computed that.
    found: BTreeMap<(Who, usize), Found>,
}

impl Receipts {
    /// Another team begins.
    pub(crate) fn begin(&mut self) {
        self.holders.clear();
        self.counts.clear();
    }

    pub(crate) fn acquired(
        &mut self,
        who: Who,
        lock: SyncId,
        is_history: bool,
    ) -> Result<(), Violation> {
        let holders = self.holders.entry((who.1, lock)).or_default();
        let found = Found::Holders(holders.clone());
        holders.push(who.0);
        self.received(who, found, is_history)
    }

    pub(crate) fn counted(
        &mut self,
        who: Who,
        before: u64,
        is_history: bool,
    ) -> Result<(), Violation> {
        self.received(who, Found::Count(before), is_history)
    }

    fn received(&mut self, who: Who, found: Found, is_history: bool) -> Result<(), Violation> {
        let count = self.counts.entry(who).or_default();
        *count += 1;
        let (key, (worker, interval)) = ((who, *count), who);
        let first = self.found.get(&key);
        demand!(
            !is_history || first == Some(&found),
            "the history of worker {worker} finds {found:?} in interval {interval}; the worker had found {first:?}"
        );
        self.found.insert(key, found);
        Ok(())
    }
}

/// Judges what a log says.
pub(crate) fn follows<R>(answer: Result<R, Error>) -> Result<R, Violation> {
    answer.map_err(|error| Violation::new(ORACLE, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_order_is_wrong_only_for_a_history() {
        let mut receipts = Receipts::default();
        let mut run = |workers: [(usize, bool); 2]| {
            receipts.begin();
            let mut workers = workers.into_iter();
            workers
                .try_for_each(|(it, is_history)| receipts.acquired((it, 4), SyncId(0), is_history))
        };
        assert_eq!(run([(1, false), (2, false)]), Ok(()));
        assert_eq!(run([(1, false), (2, true)]), Ok(()));
        assert!(run([(2, true), (1, false)]).is_err());
        assert_eq!(run([(2, false), (1, false)]), Ok(()));
    }
}
