//! Happens-before data race detector.
//!
//! Two workers race if they access the same byte, at least one of them stores, and neither a
//! barrier nor a lock transfer orders the accesses. The loads of a racy program may return any
//! value, so other violations found in such a program are meaningless.
//!
//! ```text
//!   worker's clock --release--> lock's clock --acquire--> next worker's clock
//!          |                                                     |
//!       store b at 5                              load b: races unless its clock covers 5
//! ```
//!
//! Source: vector clocks (Mattern 1989; Fidge 1988), with an entry per worker and byte as in Djit+
//! (Pozniansky and Schuster, "Efficient on-the-fly data race detection in multithreaded C++
//! programs", PPoPP 2003). The detector sees only the lock order of this run, and does not report
//! accesses that this order happened to serialize.

use std::collections::BTreeMap;

use plurix_wire::SyncId;

use super::script::Address;

/// One of the two accesses of a race.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) worker: usize,
    pub(super) interval: usize,
    pub(super) is_store: bool,
}

/// Two conflicting accesses that are not ordered by happens-before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Race {
    pub(super) address: Address,
    pub(super) one: Access,
    pub(super) other: Access,
}

/// A vector clock, with one entry per worker.
type VectorClock = Vec<u64>;

/// An access, with its worker's own clock value at that time.
#[derive(Debug, Clone, Copy)]
struct TimedAccess {
    access: Access,
    clock: u64,
}

/// One worker's last store and last load of a byte.
#[derive(Debug, Default)]
struct LastAccess {
    store: Option<TimedAccess>,
    load: Option<TimedAccess>,
}

/// Tracks all accesses of an epoch.
#[derive(Debug)]
pub(super) struct RaceDetector {
    workers: Vec<VectorClock>,
    locks: BTreeMap<SyncId, VectorClock>,
    /// The last accesses to each byte, by worker.
    bytes: BTreeMap<Address, BTreeMap<usize, LastAccess>>,
}

impl RaceDetector {
    pub(super) fn new(workers: usize) -> Self {
        let clocks = |worker| {
            let mut clocks = vec![0; workers];
            clocks[worker] = 1;
            clocks
        };
        Self {
            workers: (0..workers).map(clocks).collect(),
            locks: BTreeMap::new(),
            bytes: BTreeMap::new(),
        }
    }

    /// Records a lock acquire or a completed flag wait, which happens after the matching release.
    pub(super) fn acquire(&mut self, worker: usize, lock: SyncId) {
        if let Some(clocks) = self.locks.get(&lock) {
            join(&mut self.workers[worker], clocks);
        }
    }

    pub(super) fn release(&mut self, worker: usize, lock: SyncId) {
        self.locks.insert(lock, self.workers[worker].clone());
        self.workers[worker][worker] += 1;
    }

    /// Records that all workers have arrived at a barrier.
    pub(super) fn barrier(&mut self) {
        let mut all = vec![0; self.workers.len()];
        for clocks in &self.workers {
            join(&mut all, clocks);
        }
        for (worker, clocks) in self.workers.iter_mut().enumerate() {
            clocks.clone_from(&all);
            clocks[worker] += 1;
        }
    }

    /// Records an access to a byte. Returns the race that it causes, if any.
    pub(super) fn access(&mut self, access: Access, address: Address) -> Option<Race> {
        let known = &self.workers[access.worker];
        let by_worker = self.bytes.entry(address).or_default();
        let last = by_worker.entry(access.worker).or_default();
        let clock = known[access.worker];
        if access.is_store {
            last.store = Some(TimedAccess { access, clock });
        } else {
            last.load = Some(TimedAccess { access, clock });
        }

        let races = |earlier: &TimedAccess| {
            let is_unordered = earlier.clock > known[earlier.access.worker];
            is_unordered && (access.is_store || earlier.access.is_store)
        };
        let earlier = by_worker
            .values()
            .flat_map(|last| [last.store, last.load])
            .flatten()
            .find(races)?;
        Some(Race {
            address,
            one: earlier.access,
            other: access,
        })
    }
}

fn join(clocks: &mut VectorClock, others: &VectorClock) {
    for (clock, other) in clocks.iter_mut().zip(others) {
        *clock = (*clock).max(*other);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::PageNumber;

    const ADDRESS: Address = Address::new(PageNumber(1), 7);
    const LOCK: SyncId = SyncId(0);

    fn touch(detector: &mut RaceDetector, worker: usize, is_store: bool) -> Option<Race> {
        let access = Access {
            worker,
            interval: 3,
            is_store,
        };
        detector.access(access, ADDRESS)
    }

    #[test]
    fn unordered_accesses_race_if_one_is_a_store() {
        for (one, other) in [(true, true), (true, false), (false, true)] {
            let mut detector = RaceDetector::new(2);
            assert_eq!(touch(&mut detector, 0, one), None);
            let race = touch(&mut detector, 1, other).expect("they race");
            assert_eq!((race.one.worker, race.other.worker), (0, 1));
            assert_eq!((race.one.is_store, race.other.is_store), (one, other));
            assert_eq!((race.address, race.one.interval), (ADDRESS, 3));
        }
        let mut detector = RaceDetector::new(2);
        assert_eq!(touch(&mut detector, 0, false), None);
        assert_eq!(touch(&mut detector, 1, false), None);
    }

    #[test]
    fn barrier_orders_all_accesses() {
        let mut detector = RaceDetector::new(3);
        assert_eq!(touch(&mut detector, 0, true), None);
        detector.barrier();
        assert_eq!(touch(&mut detector, 1, true), None);
        detector.barrier();
        assert_eq!(touch(&mut detector, 2, false), None);
        assert_eq!(touch(&mut detector, 0, false), None);
        assert!(touch(&mut detector, 1, true).is_some());
    }

    #[test]
    fn lock_transfer_orders_earlier_accesses() {
        let mut detector = RaceDetector::new(3);
        detector.acquire(0, LOCK);
        assert_eq!(touch(&mut detector, 0, true), None);
        detector.release(0, LOCK);
        detector.acquire(1, LOCK);
        assert_eq!(touch(&mut detector, 1, true), None);
        detector.release(1, LOCK);
        // Acquiring a different lock does not order the access after the release.
        detector.acquire(2, SyncId(1));
        assert!(touch(&mut detector, 2, false).is_some());
        detector.acquire(2, LOCK);
        assert_eq!(touch(&mut detector, 2, false), None);
        assert!(touch(&mut detector, 1, true).is_some());
    }
}
