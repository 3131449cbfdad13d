//! The temperature of a plate whose upper edge is hot, by successive over-relaxation in red-black
//! order: each point moves towards the mean of its four neighbours, and beyond it.
//!
//! The points are coloured like a chess board. All neighbours of a red point are black, so all red
//! ones can be computed at once, and then all black ones, in place. The two colours are kept apart,
//! because the points of one that follow each other in memory can be computed several at a time:
//!
//! ```text
//!   grid, row i        R B R B R B         red, row i      R R R
//!         row i + 1    B R B R B R         black, row i    B B B
//! ```
//!
//! A *half grid* holds one colour: row after row, point (i, j) at place j / 2 of its row. With an odd
//! number of points along a side, rows differ in how many of a colour they have; those that have
//! fewer end with an unused place, which is 0 always.
//!
//! An iteration is two phases, one for each colour, with a barrier after each. A worker changes the
//! points of its rows, and reads those of the other colour there and in the two rows around. The
//! result is the same bit for bit for any number of workers.
//!
//! [`kernel`] is what one worker does with its rows. The team's [`Program`](plurix::team::Program) is the
//! whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use crate::heat_grid::{EDGE_TEMPERATURE, Outcome};
pub use kernel::Color;

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, clap::Args)]
#[command(after_help = "Examples:
  plurix run sor --stations 2
  plurix run sor --stations 2 --workers 2 --kill 2@500ms --iterations 1000
  plurix run sor --stations 3 --side 4096 --omega 1.95 --no-verify

If a station dies, all go back to the last recovery line; the result is the same, bit for bit.")]
pub struct SorOptions {
    /// Points along each side of the plate, the edges included
    #[arg(long, value_name = "N", default_value_t = Self::default().side)]
    pub side: u64,
    /// How often each point is computed
    #[arg(long, value_name = "N", default_value_t = Self::default().iterations)]
    pub iterations: u64,
    /// How far a point moves: 1 as far as the mean of its neighbours; above 0 and below 2, or the
    /// method finds no end
    #[arg(long, value_name = "X", default_value_t = Self::default().omega)]
    pub omega: f64,
}

impl Default for SorOptions {
    fn default() -> Self {
        Self {
            side: 2048,
            iterations: 200,
            omega: 1.9,
        }
    }
}

/// The largest side, whose grid has 8 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// A run that was found possible.
pub type Sor = Validated<SorOptions>;

impl Validate for SorOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        let SorOptions { side, omega, .. } = *self;
        InvalidOption::check_range("--side", side, 3..=MAX_SIDE)?;
        // A value that is no number is outside of this range, too.
        if !(omega > 0.0 && omega < 2.0) {
            let expected = "a number above 0 and below 2";
            return Err(InvalidOption::new("--omega", omega, expected));
        }
        Ok(())
    }
}

impl Sor {
    /// Points along each side.
    #[must_use]
    pub fn side(&self) -> usize {
        self.options().side as usize
    }

    /// Places in a row of a half grid.
    #[must_use]
    pub fn half_width(&self) -> usize {
        self.side().div_ceil(2)
    }

    /// What the kernel must know of the run.
    #[must_use]
    pub fn params(&self) -> kernel::Params {
        kernel::Params {
            side: self.side(),
            omega: self.options().omega,
        }
    }

    /// What is to be said in the end of some rows, given the residual of their points. The rows of each
    /// half grid are those from row `first` on.
    ///
    /// # Panics
    /// If they are not as many of either.
    #[must_use]
    pub fn outcome(&self, first: usize, red: &[f64], black: &[f64], residual: f64) -> Outcome {
        let (side, half) = (self.side(), self.half_width());
        assert_eq!(red.len(), black.len(), "other rows of the other colour");
        let mut checksum = Checksum::default();
        let mut center = 0.0;
        for (color, grid) in [(Color::Red, red), (Color::Black, black)] {
            for (row, points) in (first..).zip(grid.chunks_exact(half)) {
                let begin = row * side + color.offset(row);
                let points = &points[..color.count(row, side)];
                for (at, point) in points.iter().enumerate() {
                    checksum.add(begin + 2 * at, point.to_bits());
                }
                if row == side / 2 && Color::of(row, side / 2) == color {
                    center = points[side / 2 / 2];
                }
            }
        }
        Outcome {
            checksum: checksum.finish(),
            residual,
            center,
        }
    }
}

impl SyntheticProgram for Sor {
    const NAME: &'static str = "sor";

    /// One to begin, and one to look at what was found.
    fn phases(&self) -> u64 {
        2 * self.options().iterations + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        outcome.report()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    fn run(side: u64, iterations: u64, omega: f64) -> Sor {
        let options = SorOptions {
            side,
            iterations,
            omega,
        };
        Sor::new(options).unwrap()
    }

    #[test]
    fn invalid_options_are_rejected() {
        let valid = SorOptions::default();
        for side in [0, 2, MAX_SIDE + 1, u64::MAX] {
            check_rejected(SorOptions { side, ..valid }, "--side", side);
        }
        for omega in [0.0, -1.0, 2.0, f64::INFINITY, f64::NAN] {
            let options = SorOptions { omega, ..valid };
            assert_eq!(Sor::new(options).unwrap_err().option, "--omega");
        }
    }

    #[test]
    fn center_converges_to_quarter_of_edge_temperature() {
        // Plates with one hot edge each add up to one that is hot all around, and so everywhere.
        for side in [17, 33] {
            let outcome = run(side, 500, 1.83).serial();
            assert!(
                (outcome.center - EDGE_TEMPERATURE / 4.0).abs() < 1e-12,
                "{outcome:?}"
            );
            assert!(outcome.residual < 1e-12);
        }
    }

    #[test]
    fn over_relaxation_converges_faster() {
        let [slow, fast] = [1.0, 1.8].map(|omega| run(33, 60, omega).serial().residual);
        assert!(fast < slow / 100.0, "{fast} and {slow}");
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (side, iterations) in [(3, 1), (4, 7), (5, 2), (9, 31), (24, 10), (65, 33)] {
            check_threads(SorOptions {
                side,
                iterations,
                omega: 1.5,
            });
        }
    }
}
