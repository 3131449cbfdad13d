//! The result type of the particle simulations [`barnes`](crate::barnes) and
//! [`water`](crate::water).

use plurix::plain;

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Checksum of the final positions.
    pub checksum: u64,
    /// Total kinetic energy in fixed point, so that the sum is independent of the order of
    /// addition. Each simulation chooses its own scale.
    pub energy: u64,
}

impl Outcome {
    /// Combines the results for two disjoint sets of particles.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            energy: self.energy + other.energy,
        }
    }
}
