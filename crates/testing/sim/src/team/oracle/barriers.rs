//! Oracle: no worker leaves a barrier before all have arrived, and every station receives the
//! contributions of all stations.
//!
//! Source: Jordan, "A special purpose architecture for finite element analysis", ICPP 1978, which
//! introduced the term barrier.

use crate::oracle::{Result, require};

const ORACLE: &str = "barriers";

/// The number of barriers at which each worker has arrived.
#[derive(Debug)]
pub(crate) struct Barriers(Vec<usize>);

impl Barriers {
    /// Creates the oracle for a team that has already passed `passed` barriers.
    pub(crate) fn new(workers: usize, passed: usize) -> Self {
        Self(vec![passed; workers])
    }

    /// Records the arrival of `worker`, and returns whether it was the last to arrive.
    pub(crate) fn arrived(&mut self, worker: usize) -> bool {
        self.0[worker] += 1;
        self.0.iter().all(|count| *count == self.0[worker])
    }

    /// Checks a station that leaves the barrier at the end of `interval`.
    pub(crate) fn left(
        &self,
        station: usize,
        interval: usize,
        contributions: &[Option<Vec<u8>>],
        gathered: &[Option<Vec<u8>>],
    ) -> Result<()> {
        let missing = self.0.iter().position(|count| *count <= interval);
        require!(
            missing.is_none(),
            "station {station} left the barrier of interval {interval} before worker {} arrived",
            missing.unwrap_or_default()
        );
        let expected = match contributions.iter().any(Option::is_some) {
            true => contributions,
            false => &[],
        };
        require!(
            gathered == expected,
            "station {station} gathered {gathered:?} in interval {interval}, expected {expected:?}"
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
