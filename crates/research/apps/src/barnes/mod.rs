//! Barnes-Hut N-body simulation: an octree approximates each distant group of bodies by its center
//! of mass.
//!
//! ```text
//!   each step   each worker builds the subtrees of some cells, reading all bodies
//!               ────────────────────────────────────────────────── barrier
//!               each worker traverses the tree for each of its bodies and moves it
//!               ────────────────────────────────────────────────── barrier
//! ```
//!
//! A body needs nearby parts of the tree in full and only the upper levels of distant parts. Reads
//! are therefore irregular, and most data is read by several workers. See Barnes and Hut, *A
//! hierarchical O(N log N) force-calculation algorithm*, Nature 324, 1986. Modeled on Barnes from
//! SPLASH-2.
//!
//! The tree depends only on the bodies, so the result is bit-identical for any number of workers.
//! [`octree`] implements the tree and [`plummer`] generates the initial conditions.

pub mod octree;
pub mod plummer;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use team::Arrays;

/// A three-dimensional position or direction.
pub type Vector = [f64; 3];

/// Options of the `barnes` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run barnes --stations 2
  plurix run barnes --stations 2 --workers 2 --bodies 100000 --steps 20 --kill 1@1s

The default is the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct BarnesOptions {
    /// Number of bodies
    #[arg(long, value_name = "N", default_value_t = Self::default().bodies)]
    pub bodies: u64,
    /// Number of time steps
    #[arg(long, value_name = "N", default_value_t = Self::default().steps)]
    pub steps: u64,
    /// Random seed for the initial conditions
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for BarnesOptions {
    fn default() -> Self {
        Self {
            bodies: 16384,
            steps: 4,
            seed: 1,
        }
    }
}

/// The Barnes-Hut program with validated options.
pub type Barnes = Validated<BarnesOptions>;

impl Validate for BarnesOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--bodies", self.bodies, 1..=1 << 28)
    }
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Checksum of the final positions.
    pub checksum: u64,
    /// Total kinetic energy in units of 2⁻⁴⁰. Fixed point makes the sum independent of the order of
    /// addition.
    pub energy: u64,
}

/// Fixed-point scale factor of [`Outcome::energy`].
const ENERGY_SCALE: f64 = (1_u64 << 40) as f64;

impl Outcome {
    /// Combines the results for two disjoint sets of bodies.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            energy: self.energy + other.energy,
        }
    }
}

impl Barnes {
    /// Returns the number of bodies.
    #[must_use]
    pub fn bodies(&self) -> usize {
        self.options().bodies as usize
    }

    /// Returns the mass of each body.
    #[must_use]
    pub fn mass(&self) -> f64 {
        1.0 / self.bodies() as f64
    }
}

impl SyntheticProgram for Barnes {
    const NAME: &'static str = "barnes";

    /// One phase for initialization, two per time step, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * self.options().steps + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        Report::with_checksum(outcome.checksum)
            .with("kinetic energy", outcome.energy as f64 / ENERGY_SCALE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn zero_bodies_are_rejected() {
        let valid = BarnesOptions::default();
        check_rejected(BarnesOptions { bodies: 0, ..valid }, "--bodies", 0);
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (bodies, steps) in [(1, 2), (2, 3), (50, 0), (700, 3)] {
            check_threads(BarnesOptions {
                bodies,
                steps,
                seed: 2,
            });
        }
    }

    #[test]
    fn cluster_stays_in_virial_equilibrium() {
        let run = |steps| {
            let options = BarnesOptions {
                bodies: 3000,
                steps,
                seed: 4,
            };
            Barnes::new(options).unwrap().serial().energy as f64 / ENERGY_SCALE
        };
        let (first, later) = (run(0), run(20));
        // By the virial theorem, the kinetic energy is 1/4 in these units.
        assert!((first - 0.25).abs() < 0.02, "{first}");
        assert!((later - first).abs() < 0.02, "{first}, {later}");
    }
}
