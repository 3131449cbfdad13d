//! Oracle: a lock has at most one holder. [`progress`](super::progress) checks that every waiting
//! worker eventually acquires its lock, because the run cannot finish otherwise.
//!
//! Source: mutual exclusion (Dijkstra, "Solution of a problem in concurrent programming control",
//! CACM 8(9), 1965).

use std::collections::BTreeMap;

use plurix_wire::SyncId;

use crate::oracle::{Result, fail};

const ORACLE: &str = "locks";

/// The worker that holds each lock.
#[derive(Debug, Default)]
pub(crate) struct Locks(BTreeMap<SyncId, usize>);

impl Locks {
    pub(crate) fn acquired(&mut self, worker: usize, lock: SyncId) -> Result<()> {
        if let Some(holder) = self.0.insert(lock, worker) {
            fail!("worker {worker} acquired lock {lock} while worker {holder} holds it");
        }
        Ok(())
    }

    pub(crate) fn released(&mut self, lock: SyncId) {
        self.0.remove(&lock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_has_at_most_one_holder() {
        let mut locks = Locks::default();
        assert_eq!(locks.acquired(1, SyncId(0)), Ok(()));
        assert_eq!(locks.acquired(2, SyncId(1)), Ok(()));
        assert!(locks.acquired(2, SyncId(0)).is_err());
        locks.released(SyncId(1));
        assert_eq!(locks.acquired(1, SyncId(1)), Ok(()));
    }
}
