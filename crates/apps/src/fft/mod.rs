//! The discrete Fourier transform of many numbers, in six steps: the numbers are a square matrix, of which each worker
//! transforms some rows; and three times everybody sends a part of that to everybody.
//!
//! ```text
//!   1 transpose │ 2 transform rows, 3 turn each number │ 4 transpose │ 5 transform rows │ 6 transpose
//!               barrier                                barrier                          barrier
//! ```
//!
//! Source: Bailey, *FFTs in external or hierarchical memory*, Journal of Supercomputing 4(1), 1990; it is the FFT of
//! the SPLASH-2 programs. All roots of unity are made from square roots, sums and products, so that every machine finds
//! the same bits.
//!
//! [`kernel`] is what one worker does with a row. The team's [`Program`](plurix::team::Program) is the whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::bank::SplitMix64;
use crate::team::{Checksum, SyntheticProgram};
use kernel::Complex;

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run fft --stations 2
  plurix run fft --stations 2 --workers 2 --log-points 22 --kill 1@300ms

The default is the base size of SPLASH-2. If a station dies, the result is the same, bit for bit.")]
pub struct FftOptions {
    /// There are 2^N numbers; N is even
    #[arg(long, value_name = "N", default_value_t = Self::default().log_points)]
    pub log_points: u64,
    /// Chooses the numbers
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for FftOptions {
    fn default() -> Self {
        Self {
            log_points: 16,
            seed: 1,
        }
    }
}

/// The most numbers, of which two copies have 32 GiB.
const MAX_LOG_POINTS: u64 = 30;

/// A run that was found possible.
pub type Fft = Validated<FftOptions>;

impl Validate for FftOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--log-points", self.log_points, 2..=MAX_LOG_POINTS)?;
        if !self.log_points.is_multiple_of(2) {
            let expected = "an even number, so that they are a square";
            return Err(InvalidOption::new(
                "--log-points",
                self.log_points,
                expected,
            ));
        }
        Ok(())
    }
}

/// What a run has found.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the transformed numbers.
    pub checksum: u64,
    /// The sum of their squares, divided by how many there are, in units of 2⁻²⁰: that of the numbers before
    /// (Parseval). As an integer it does not depend on the order of summation.
    pub power: u64,
}

/// Units of [`Outcome::power`] in 1.
const POWER_SCALE: f64 = (1 << 20) as f64;

impl Outcome {
    /// That of these rows and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            power: self.power + other.power,
        }
    }
}

impl Fft {
    /// Rows and columns of the numbers.
    #[must_use]
    pub fn side(&self) -> usize {
        1 << (self.options().log_points / 2)
    }

    /// Number `index`: both parts are from -1 up to 1.
    #[must_use]
    pub fn input(&self, index: usize) -> Complex {
        let mut generator = SplitMix64::new(self.options().seed).skip(2 * index as u64);
        [(); 2].map(|()| (generator.next_u64() >> 11) as f64 / (1_u64 << 52) as f64 - 1.0)
    }

    /// What is to be said of a row of the transformed numbers.
    #[must_use]
    pub fn outcome(&self, row: usize, numbers: &[Complex]) -> Outcome {
        let side = self.side();
        let scale = POWER_SCALE / (side * side) as f64;
        let square = |[re, im]: &Complex| ((re * re + im * im) * scale).round() as u64;
        Outcome {
            checksum: Checksum::of_range(2 * row * side, numbers.as_flattened()),
            power: numbers.iter().map(square).sum(),
        }
    }
}

impl SyntheticProgram for Fft {
    const NAME: &'static str = "fft";

    /// One to begin, one behind each barrier, and one to look at what was found.
    fn phases(&self) -> u64 {
        5
    }

    fn report(&self, outcome: &Outcome) -> Report {
        let points = (self.side() * self.side()) as f64;
        Report::with_checksum(outcome.checksum)
            .with("mean square", outcome.power as f64 / POWER_SCALE / points)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn invalid_sizes_are_rejected() {
        for log_points in [0, 1, 3, 15, MAX_LOG_POINTS + 2, u64::MAX] {
            let options = FftOptions {
                log_points,
                seed: 1,
            };
            check_rejected(options, "--log-points", log_points);
        }
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for log_points in [2, 4, 6, 12] {
            check_threads(FftOptions {
                log_points,
                seed: 5,
            });
        }
    }

    #[test]
    fn transform_satisfies_parseval() {
        let run = Fft::new(FftOptions {
            log_points: 12,
            seed: 2,
        })
        .unwrap();
        let numbers = (0..1 << 12).map(|index| run.input(index));
        let before: f64 = numbers.map(|[re, im]| re * re + im * im).sum();
        assert!((run.serial().power as f64 / POWER_SCALE - before).abs() < 0.01);
    }
}
