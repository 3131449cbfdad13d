//! All-pairs molecular dynamics of water. Each pair contributes a force to both molecules, one of
//! which usually belongs to another worker.
//!
//! ```text
//!   each step   each worker computes the forces between its molecules and half of the others,
//!               and adds them to the shared totals, with one lock per group of molecules
//!               ──────────────────────────────────────────── barrier
//!               each worker moves its molecules
//!               ──────────────────────────────────────────── barrier
//! ```
//!
//! Forces are accumulated in fixed point, so the order of lock acquisition does not affect the
//! result. Modeled on Water from Singh, Weber and Gupta, *SPLASH: Stanford parallel applications
//! for shared memory*, 1992. The molecule is a flexible three-site model with point charges, based
//! on Berendsen's SPC.
//!
//! [`kernel`] contains the force field and the integrator.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use team::Arrays;

/// Options of the `water` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run water --stations 2
  plurix run water --stations 2 --workers 2 --molecules 4096 --steps 10 --kill 1@1s

The default is the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct WaterOptions {
    /// Number of molecules
    #[arg(long, value_name = "N", default_value_t = Self::default().molecules)]
    pub molecules: u64,
    /// Number of time steps of 0.5 fs each
    #[arg(long, value_name = "N", default_value_t = Self::default().steps)]
    pub steps: u64,
    /// Random seed for the initial velocities
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for WaterOptions {
    fn default() -> Self {
        Self {
            molecules: 512,
            steps: 3,
            seed: 1,
        }
    }
}

/// The water program with validated options.
pub type Water = Validated<WaterOptions>;

impl Validate for WaterOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--molecules", self.molecules, 1..=1 << 20)
    }
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Checksum of the final atom positions.
    pub checksum: u64,
    /// Total kinetic energy in units of 2⁻²⁰ kJ/mol. Fixed point makes the sum independent of the
    /// order of addition.
    pub energy: u64,
}

/// Fixed-point units of [`Outcome::energy`] per kJ/mol.
const ENERGY_SCALE: f64 = (1 << 20) as f64;

impl Outcome {
    /// Combines the results for two disjoint sets of molecules.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            energy: self.energy + other.energy,
        }
    }
}

impl Water {
    /// Returns the number of molecules.
    #[must_use]
    pub fn molecules(&self) -> usize {
        self.options().molecules as usize
    }
}

impl SyntheticProgram for Water {
    const NAME: &'static str = "water";

    /// One phase for initialization, two per time step, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * self.options().steps + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        // Equipartition: R / 2 per kelvin for each of a molecule's 9 degrees of freedom, in kJ/mol.
        let energy_per_kelvin = 9.0 * self.molecules() as f64 * 0.008_314_46 / 2.0;
        let energy = outcome.energy as f64 / ENERGY_SCALE;
        Report::with_checksum(outcome.checksum).with(
            "temperature",
            (energy / energy_per_kelvin * 10.0).round() / 10.0,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn zero_molecules_are_rejected() {
        let valid = WaterOptions::default();
        check_rejected(
            WaterOptions {
                molecules: 0,
                ..valid
            },
            "--molecules",
            0,
        );
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (molecules, steps) in [(1, 3), (2, 5), (7, 2), (65, 3)] {
            check_threads(WaterOptions {
                molecules,
                steps,
                seed: 2,
            });
        }
    }
}
