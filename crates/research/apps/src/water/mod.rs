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
//! `kernel` contains the force field and the integrator.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::particles::Outcome;
use crate::team::SyntheticProgram;

/// Options of the `water` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo water --stations 2
  plurix demo water --stations 2 --threads 2 --molecules 4096 --steps 10 --kill 1@1s

The default is the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct WaterOptions {
    /// Number of molecules
    #[arg(long, value_name = "N", default_value_t = 512)]
    pub molecules: u64,
    /// Number of time steps of 0.5 fs each
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub steps: u64,
    /// Random seed for the initial velocities
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// The water program with validated options.
pub type Water = Validated<WaterOptions>;

impl Validate for WaterOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--molecules", self.molecules, 1..=1 << 20)
    }
}

/// Fixed-point units of [`Outcome::energy`] per kJ/mol.
const ENERGY_SCALE: f64 = (1 << 20) as f64;

impl Water {
    /// Returns the number of molecules.
    fn molecules(&self) -> usize {
        self.molecules as usize
    }
}

impl SyntheticProgram for Water {
    const NAME: &'static str = "water";

    /// One phase for initialization, two per time step, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * self.steps + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        // Equipartition: R / 2 per kelvin for each of a molecule's 9 degrees of freedom, in kJ/mol.
        let energy_per_kelvin = 9.0 * self.molecules() as f64 * 0.008_314_46 / 2.0;
        let energy = outcome.energy as f64 / ENERGY_SCALE;
        let kelvin = (energy / energy_per_kelvin * 10.0).round() / 10.0;
        checksum_report(outcome.checksum).with("temperature", kelvin)
    }
}
