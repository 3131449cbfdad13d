//! How workers meet: in *rounds*, which all of them come to. Who is at a barrier waits for others there; who has ended,
//! or waits for the ends of others, has nothing else to do. A round decides who goes on, and it can be a recovery line.
//!
//! | a worker | goes on when |
//! |---|---|
//! | is at a barrier for *n* workers | *n* are there |
//! | waits for all others | they have ended |
//! | has ended | it was waited for, and can begin again |
//! | was never begun | at once: it was only asked to come |
//!
//! All see the same votes, and so decide the same.

use plurix::plain;

/// What a worker comes with.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Which of the four.
    pub kind: u64,
    /// Of a barrier: which,
    pub barrier: u64,
    /// and for how many.
    pub count: u64,
    /// The first worker wants this round to be a recovery line.
    pub wants_checkpoint: u64,
}

/// It is at a barrier.
pub const AT_BARRIER: u64 = 1;
/// It waits until all others have ended.
pub const WAITS_FOR_ALL: u64 = 2;
/// It has ended.
pub const HAS_FINISHED: u64 = 3;
/// It was never begun, or was waited for since.
pub const IS_IDLE: u64 = 4;

impl Arrival {
    /// Whether this worker goes on, among all votes.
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

/// Whether nobody will ever go on: each waits for somebody who does not come.
#[must_use]
pub fn is_deadlocked(arrivals: &[Arrival]) -> bool {
    arrivals
        .iter()
        .all(|arrival| arrival.kind == IS_IDLE || !arrival.can_proceed(arrivals))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_barrier(barrier: u64, count: u64) -> Arrival {
        let wants_checkpoint = 0;
        Arrival {
            kind: AT_BARRIER,
            barrier,
            count,
            wants_checkpoint,
        }
    }

    fn with_kind(kind: u64) -> Arrival {
        let (barrier, count, wants_checkpoint) = (0, 0, 0);
        Arrival {
            kind,
            barrier,
            count,
            wants_checkpoint,
        }
    }

    #[test]
    fn worker_proceeds_once_all_that_it_waits_for_have_arrived() {
        let (waiting, finished, idle) = (
            with_kind(WAITS_FOR_ALL),
            with_kind(HAS_FINISHED),
            with_kind(IS_IDLE),
        );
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
            let found: Vec<bool> = arrivals
                .iter()
                .map(|arrival| arrival.can_proceed(&arrivals))
                .collect();
            assert_eq!(found, can_proceed, "{arrivals:?}");
            let expected = arrivals
                .iter()
                .zip(&can_proceed)
                .all(|(arrival, proceeds)| arrival.kind == IS_IDLE || !proceeds);
            assert_eq!(is_deadlocked(&arrivals), expected);
        }
        assert!(is_deadlocked(&[
            at_barrier(8, 3),
            at_barrier(8, 3),
            with_kind(IS_IDLE)
        ]));
    }
}
