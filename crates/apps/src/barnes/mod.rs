//! Stars under their own gravity: far groups of them count as one body, by a tree of cubes within cubes.
//!
//! ```text
//!   each step   each worker builds the trees of some cubes, of the bodies in them, whose ever they are
//!               ────────────────────────────────────────────────── barrier
//!               each worker goes through all trees for each of its bodies, and moves them
//!               ────────────────────────────────────────────────── barrier
//! ```
//!
//! Which parts of a tree a body needs depends on where it is: of the bodies around it all, and of far cubes little. So
//! memory is read here and there, and most of it by several workers. Source: Barnes and Hut, *A hierarchical O(N log N)
//! force-calculation algorithm*, Nature 324, 1986; it is one of the SPLASH-2 programs.
//!
//! The tree follows from the bodies alone, so the result is the same bit for bit for any number of workers. [`octree`]
//! holds the trees, [`plummer`] where the bodies are at first. The team's [`Program`](plurix::team::Program) is the whole
//! run.

pub mod octree;
pub mod plummer;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use team::Arrays;

/// A place or a direction.
pub type Vector = [f64; 3];

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run barnes --stations 2
  plurix run barnes --stations 2 --workers 2 --bodies 100000 --steps 20 --kill 1@1s

The default is the base size of SPLASH-2. If a station dies, the result is the same, bit for bit.")]
pub struct BarnesOptions {
    /// How many bodies there are
    #[arg(long, value_name = "N", default_value_t = Self::default().bodies)]
    pub bodies: u64,
    /// How often they are moved
    #[arg(long, value_name = "N", default_value_t = Self::default().steps)]
    pub steps: u64,
    /// Chooses where they are at first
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

/// A run that was found possible.
pub type Barnes = Validated<BarnesOptions>;

impl Validate for BarnesOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--bodies", self.bodies, 1..=1 << 28)
    }
}

/// What a run has found.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the places of all bodies.
    pub checksum: u64,
    /// Their kinetic energy, in units of 2⁻⁴⁰: as an integer it does not depend on the order of summation.
    pub energy: u64,
}

/// Units of [`Outcome::energy`] in 1.
const ENERGY_SCALE: f64 = (1_u64 << 40) as f64;

impl Outcome {
    /// That of these bodies and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            energy: self.energy + other.energy,
        }
    }
}

impl Barnes {
    /// How many bodies there are.
    #[must_use]
    pub fn bodies(&self) -> usize {
        self.options().bodies as usize
    }

    /// The mass of each.
    #[must_use]
    pub fn mass(&self) -> f64 {
        1.0 / self.bodies() as f64
    }
}

impl SyntheticProgram for Barnes {
    const NAME: &'static str = "barnes";

    /// One to begin, two for each step, and one to look at what was found.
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
        // By the virial theorem it is a quarter in these units.
        assert!((first - 0.25).abs() < 0.02, "{first}");
        assert!((later - first).abs() < 0.02, "{first}, {later}");
    }
}
