//! The rendezvous of a C job's workers.
//!
//! A *rendezvous* is an all-gather in which every worker reports why it has stopped running the
//! program. It determines which workers proceed, and it can take a checkpoint.
//!
//! | a worker that | proceeds when |
//! |---|---|
//! | is at a barrier for *n* workers | *n* workers are at that barrier |
//! | waits for all others | all others have finished or are idle |
//! | has finished | it has been joined; it then becomes idle |
//! | is idle | always; it was only woken to attend |
//!
//! All workers see the same arrivals, so they reach the same decision.

use plurix::plain;

/// One worker's contribution to a rendezvous.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct Arrival {
    /// One of [`AT_BARRIER`], [`WAITS_FOR_ALL`], [`HAS_FINISHED`] and [`IS_IDLE`].
    pub kind: u64,
    /// For [`AT_BARRIER`], the address that identifies the barrier.
    pub barrier: u64,
    /// For [`AT_BARRIER`], the number of workers that the barrier waits for.
    pub count: u64,
    /// Non-zero to take a checkpoint at this rendezvous. Only worker 0's value is used.
    pub wants_checkpoint: u64,
}

/// The worker is waiting at a barrier.
pub const AT_BARRIER: u64 = 1;
/// The worker is waiting for all other workers to finish.
pub const WAITS_FOR_ALL: u64 = 2;
/// The worker's function has returned.
pub const HAS_FINISHED: u64 = 3;
/// The worker was never started, or has finished and been joined.
pub const IS_IDLE: u64 = 4;

impl Arrival {
    /// Creates an arrival that does not request a checkpoint.
    #[must_use]
    pub const fn new(kind: u64, barrier: u64, count: u64) -> Self {
        Self {
            kind,
            barrier,
            count,
            wants_checkpoint: 0,
        }
    }

    /// Returns whether this worker can proceed, given the `arrivals` of all workers.
    #[must_use]
    pub fn can_proceed(&self, arrivals: &[Self]) -> bool {
        match self.kind {
            AT_BARRIER => {
                let arrived = arrivals
                    .iter()
                    .filter(|other| (other.kind, other.barrier) == (AT_BARRIER, self.barrier));
                arrived.count() as u64 >= self.count
            }
            WAITS_FOR_ALL => {
                let is_done = |other: &&Self| matches!(other.kind, HAS_FINISHED | IS_IDLE);
                arrivals.iter().filter(is_done).count() + 1 == arrivals.len()
            }
            HAS_FINISHED => arrivals
                .iter()
                .any(|other| other.kind == WAITS_FOR_ALL && other.can_proceed(arrivals)),
            _ => true,
        }
    }
}

/// Returns whether the workers are deadlocked: only idle workers can proceed.
#[must_use]
pub fn is_deadlocked(arrivals: &[Arrival]) -> bool {
    arrivals
        .iter()
        .all(|arrival| arrival.kind == IS_IDLE || !arrival.can_proceed(arrivals))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_proceeds_once_all_that_it_waits_for_have_arrived() {
        let at_barrier = |barrier, count| Arrival::new(AT_BARRIER, barrier, count);
        let [waiting, finished, idle] =
            [WAITS_FOR_ALL, HAS_FINISHED, IS_IDLE].map(|kind| Arrival::new(kind, 0, 0));
        for (arrivals, can_proceed) in [
            (vec![at_barrier(8, 2), at_barrier(8, 2)], vec![true; 2]),
            (vec![at_barrier(8, 2), at_barrier(16, 2)], vec![false; 2]),
            (
                vec![waiting, at_barrier(8, 2), at_barrier(8, 2)],
                vec![false, true, true],
            ),
            (
                vec![waiting, finished, at_barrier(8, 1)],
                vec![false, false, true],
            ),
            (vec![waiting, finished, finished, idle], vec![true; 4]),
            (vec![at_barrier(8, 1), idle], vec![true; 2]),
            (vec![at_barrier(8, 1)], vec![true]),
        ] {
            let found = arrivals.iter().map(|it| it.can_proceed(&arrivals));
            assert_eq!(found.collect::<Vec<_>>(), can_proceed, "{arrivals:?}");
            let mut pairs = arrivals.iter().zip(&can_proceed);
            let expected = pairs.all(|(arrival, proceeds)| arrival.kind == IS_IDLE || !proceeds);
            assert_eq!(is_deadlocked(&arrivals), expected);
        }
        assert!(is_deadlocked(&[at_barrier(8, 3), at_barrier(8, 3), idle]));
    }
}
