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
//! `octree` implements the tree and `plummer` generates the initial conditions.

mod octree;
mod plummer;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::particles::Outcome;
use crate::team::SyntheticProgram;

/// A three-dimensional position or direction.
type Vector = [f64; 3];

/// Options of the `barnes` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo barnes --stations 2
  plurix demo barnes --stations 2 --threads 2 --bodies 100000 --steps 20 --kill 1@1s

The default is the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct BarnesOptions {
    /// Number of bodies
    #[arg(long, value_name = "N", default_value_t = 16384)]
    pub bodies: u64,
    /// Number of time steps
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub steps: u64,
    /// Random seed for the initial conditions
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// The Barnes-Hut program with validated options.
pub type Barnes = Validated<BarnesOptions>;

impl Validate for BarnesOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--bodies", self.bodies, 1..=1 << 28)
    }
}

/// Fixed-point scale factor of [`Outcome::energy`].
const ENERGY_SCALE: f64 = (1_u64 << 40) as f64;

impl Barnes {
    /// Returns the number of bodies.
    fn bodies(&self) -> usize {
        self.bodies as usize
    }
}

impl SyntheticProgram for Barnes {
    const NAME: &'static str = "barnes";

    /// One phase for initialization, two per time step, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * self.steps + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        checksum_report(outcome.checksum)
            .with("kinetic_energy", outcome.energy as f64 / ENERGY_SCALE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::parse_options;

    #[test]
    fn cluster_stays_in_virial_equilibrium() {
        let options = |steps| parse_options(&format!("--bodies 3000 --seed 4 --steps {steps}"));
        let run = |steps| Barnes::new(options(steps)).unwrap().serial();
        let [first, later] = [0, 20].map(|steps| run(steps).energy as f64 / ENERGY_SCALE);
        // By the virial theorem, the kinetic energy is 1/4 in these units.
        assert!((first - 0.25).abs() < 0.02, "{first}");
        assert!((later - first).abs() < 0.02, "{first}, {later}");
    }
}
