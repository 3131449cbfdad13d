//! Oracle: nobody leaves a barrier before all have come to it, and all are given the same there: what
//! each station brought.
//!
//! Source: Jordan, "A special purpose architecture for finite element analysis", ICPP 1978, who named
//! the barrier.

use crate::oracle::{Violation, demand};

const ORACLE: &str = "barriers";

/// How many barriers each worker has come to.
#[derive(Debug)]
pub(crate) struct Barriers(Vec<usize>);

impl Barriers {
    /// Of a team that begins behind so many barriers.
    pub(crate) fn new(workers: usize, passed: usize) -> Self {
        Self(vec![passed; workers])
    }

    /// Returns whether all have come as often.
    pub(crate) fn arrived(&mut self, worker: usize) -> bool {
        self.0[worker] += 1;
        self.0.iter().all(|count| *count == self.0[worker])
    }

    /// A station's workers leave the barrier that ends `interval`.
    pub(crate) fn left(
        &self,
        station: usize,
        interval: usize,
        contributions: &[Option<Vec<u8>>],
        gathered: &[Option<Vec<u8>>],
    ) -> Result<(), Violation> {
        let missing = self.0.iter().position(|count| *count <= interval);
        demand!(
            missing.is_none(),
            "station {station} leaves the barrier of interval {interval}, to which worker {} has \
             not come",
            missing.unwrap_or_default()
        );
        let expected = match contributions.iter().any(Option::is_some) {
            true => contributions,
            false => &[],
        };
        demand!(
            gathered == expected,
            "station {station} is told that {gathered:?} was brought in interval {interval}, and it \
             was {expected:?}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_worker_leaves_before_all_arrive() {
        let mut barriers = Barriers::new(2, 0);
        assert!(!barriers.arrived(0));
        assert!(barriers.left(0, 0, &[None], &[]).is_err());
        assert!(barriers.arrived(1));
        assert_eq!(barriers.left(0, 0, &[None], &[]), Ok(()));
        assert!(!barriers.arrived(1));
        assert!(barriers.left(1, 1, &[None], &[]).is_err());
        let contributions = [None, Some(vec![1])];
        assert_eq!(barriers.left(0, 0, &contributions, &contributions), Ok(()));
        assert!(barriers.left(0, 0, &contributions, &[]).is_err());
    }
}
