//! Six-step FFT. The input is treated as a square matrix whose rows are distributed among the
//! workers. Each of the three transposes is an all-to-all exchange.
//!
//! ```text
//!   1 transpose, 2 row FFTs, 3 twiddle │ 4 transpose, 5 row FFTs │ 6 transpose
//!                                   barrier                   barrier
//! ```
//!
//! See Bailey, *FFTs in external or hierarchical memory*, Journal of Supercomputing 4(1), 1990.
//! Modeled on FFT from SPLASH-2. The roots of unity are computed with square roots and basic
//! arithmetic only, so the result is bit-identical on every machine.
//!
//! `kernel` contains the operations on a single row.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::bank::SplitMix64;
use crate::team::{SyntheticProgram, checksum};
use kernel::Complex;

/// Options of the `fft` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo fft --stations 2
  plurix demo fft --stations 2 --threads 2 --log-points 22 --kill 1@300ms

The default is the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct FftOptions {
    /// Base-2 logarithm of the number of points; must be even
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub log_points: u64,
    /// Random seed for the input
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Maximum of `--log-points`. The two matrices then occupy 32 GiB.
const MAX_LOG_POINTS: u64 = 30;

/// The FFT program with validated options.
pub type Fft = Validated<FftOptions>;

impl Validate for FftOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--log-points", self.log_points, 2..=MAX_LOG_POINTS)?;
        let is_even = self.log_points.is_multiple_of(2);
        let expected = "an even number, so that the points form a square matrix";
        InvalidOption::check(is_even, "--log-points", self.log_points, expected)
    }
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Checksum of the transformed points.
    pub checksum: u64,
    /// Mean squared magnitude of the output, in units of 2⁻²⁰. By Parseval's theorem, it equals the
    /// sum of the squared magnitudes of the input. Fixed point makes the sum independent of the
    /// order of addition.
    pub power: u64,
}

/// Fixed-point scale factor of [`Outcome::power`].
const POWER_SCALE: f64 = (1 << 20) as f64;

impl Outcome {
    /// Combines the results for two disjoint sets of rows.
    fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            power: self.power + other.power,
        }
    }
}

impl Fft {
    /// Returns the side length of the matrix.
    fn side(&self) -> usize {
        1 << (self.log_points / 2)
    }

    /// Returns input point `index`. Its real and imaginary parts are in [-1, 1).
    fn input(&self, index: usize) -> Complex {
        let mut generator = SplitMix64::new(self.seed).skip(2 * index as u64);
        [(); 2].map(|()| generator.next_signed())
    }

    /// Returns the contribution of one output row to the result.
    fn outcome(&self, row: usize, numbers: &[Complex]) -> Outcome {
        let side = self.side();
        let scale = POWER_SCALE / (side * side) as f64;
        let square = |[re, im]: &Complex| ((re * re + im * im) * scale).round() as u64;
        Outcome {
            checksum: checksum::of_range(2 * row * side, numbers.as_flattened()),
            power: numbers.iter().map(square).sum(),
        }
    }
}

impl SyntheticProgram for Fft {
    const NAME: &'static str = "fft";

    /// One phase for initialization, one per transpose, and one to compute the result.
    fn phases(&self) -> u64 {
        5
    }

    fn report(&self, outcome: &Outcome) -> Report {
        let points = (self.side() * self.side()) as f64;
        checksum_report(outcome.checksum)
            .with("mean_square", outcome.power as f64 / POWER_SCALE / points)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn options(log_points: u64, seed: u64) -> FftOptions {
        FftOptions { log_points, seed }
    }

    #[test]
    fn transform_satisfies_parseval() {
        let run = Fft::new(options(12, 2)).unwrap();
        let numbers = (0..1 << 12).map(|index| run.input(index));
        let before: f64 = numbers.map(|[re, im]| re * re + im * im).sum();
        assert!((run.serial().power as f64 / POWER_SCALE - before).abs() < 0.01);
    }
}
