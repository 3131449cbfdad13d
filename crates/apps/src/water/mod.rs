//! Molecules of water that attract and repel each other, every one every other: whoever computes a pair has something
//! to add to both, one of which is mostly another worker's.
//!
//! ```text
//!   each step   each worker computes the forces of its molecules and half of all others, and adds them up,
//!               for some molecules at a time, under their lock
//!               ──────────────────────────────────────────── barrier
//!               each worker moves its molecules
//!               ──────────────────────────────────────────── barrier
//! ```
//!
//! Forces are added as integers, so that the order in which workers get a lock makes no difference to the result.
//! Source of the algorithm: Singh, Weber and Gupta, *SPLASH: Stanford parallel applications for shared memory*, 1992,
//! whose Water it resembles; the model is a flexible one of three atoms with charges (after Berendsen's SPC).
//!
//! [`kernel`] holds molecules and forces. The team's [`Program`](plurix::team::Program) is the whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use team::Arrays;

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run water --stations 2
  plurix run water --stations 2 --workers 2 --molecules 4096 --steps 10 --kill 1@1s

The default is the base size of SPLASH-2. If a station dies, the result is the same, bit for bit.")]
pub struct WaterOptions {
    /// How many molecules there are
    #[arg(long, value_name = "N", default_value_t = Self::default().molecules)]
    pub molecules: u64,
    /// How often they are moved, by half a femtosecond
    #[arg(long, value_name = "N", default_value_t = Self::default().steps)]
    pub steps: u64,
    /// Chooses how they move at first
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

/// A run that was found possible.
pub type Water = Validated<WaterOptions>;

impl Validate for WaterOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--molecules", self.molecules, 1..=1 << 20)
    }
}

/// What a run has found.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the places of all atoms.
    pub checksum: u64,
    /// The kinetic energy, in units of 2⁻²⁰ kJ/mol: as an integer it does not depend on the order of summation.
    pub energy: u64,
}

/// Units of [`Outcome::energy`] in 1 kJ/mol.
const ENERGY_SCALE: f64 = (1 << 20) as f64;

impl Outcome {
    /// That of these molecules and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            energy: self.energy + other.energy,
        }
    }
}

impl Water {
    /// How many molecules there are.
    #[must_use]
    pub fn molecules(&self) -> usize {
        self.options().molecules as usize
    }
}

impl SyntheticProgram for Water {
    const NAME: &'static str = "water";

    /// One to begin, two for each step, and one to look at what was found.
    fn phases(&self) -> u64 {
        2 * self.options().steps + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        // Of 9 ways to move, in kJ/mol: half of the gas constant for each degree.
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
