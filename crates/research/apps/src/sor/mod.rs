//! Red-black successive over-relaxation (SOR) for the steady-state heat equation on a square grid
//! with a hot top edge.
//!
//! The points are colored like a checkerboard. All neighbors of a red point are black, so all red
//! points can be updated in parallel and in place, followed by all black points. The two colors are
//! stored separately, so that the updates vectorize:
//!
//! ```text
//!   grid, row i        R B R B R B         red, row i      R R R
//!         row i + 1    B R B R B R         black, row i    B B B
//! ```
//!
//! A *half grid* stores one color in row-major order, with point (i, j) at index j / 2 of its row.
//! If the side length is odd, the shorter rows end with a padding element that is always 0.
//!
//! An iteration has one phase per color, each followed by a barrier. A worker updates the points in
//! its rows, and reads the other color in those rows and in two halo rows. The result is
//! bit-identical for any number of workers.
//!
//! `kernel` contains the stencil.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{SyntheticProgram, checksum};

pub use crate::heat_grid::{EDGE_TEMPERATURE, Outcome};
use kernel::Color;

/// Options of the `sor` application.
#[plain]
#[derive(Debug, PartialEq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo sor --stations 2
  plurix demo sor --stations 2 --threads 2 --kill 2@500ms --iterations 1000
  plurix demo sor --stations 3 --side 4096 --omega 1.95 --no-verify

If a station fails, the team rolls back to its latest checkpoint. The result does not change.")]
pub struct SorOptions {
    /// Number of grid points per side, including the boundary
    #[arg(long, value_name = "N", default_value_t = 2048)]
    pub side: u64,
    /// Number of iterations
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub iterations: u64,
    /// Relaxation factor; 1 gives Gauss-Seidel. Must be strictly between 0 and 2 for convergence
    #[arg(long, value_name = "X", default_value_t = 1.9)]
    pub omega: f64,
}

/// Maximum of `--side`. The grid then occupies 8 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// The SOR program with validated options.
pub type Sor = Validated<SorOptions>;

impl Validate for SorOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        let SorOptions { side, omega, .. } = *self;
        InvalidOption::check_range("--side", side, 3..=MAX_SIDE)?;
        let converges = omega > 0.0 && omega < 2.0;
        InvalidOption::check(converges, "--omega", omega, "a number above 0 and below 2")
    }
}

impl Sor {
    /// Returns the number of grid points per side.
    fn side(&self) -> usize {
        self.side as usize
    }

    /// Returns the number of elements in a row of a half grid.
    fn half_width(&self) -> usize {
        self.side().div_ceil(2)
    }

    /// Returns the parameters for the kernel.
    fn params(&self) -> kernel::Params {
        kernel::Params {
            side: self.side(),
            omega: self.omega,
        }
    }

    /// Returns the contribution of a range of rows with the given `residual` to the result. `red`
    /// and `black` both start at row `first`.
    ///
    /// # Panics
    /// If `red` and `black` differ in length.
    fn outcome(&self, first: usize, red: &[f64], black: &[f64], residual: f64) -> Outcome {
        let (side, half) = (self.side(), self.half_width());
        assert_eq!(red.len(), black.len(), "the half grids differ in length");
        let mut outcome = Outcome {
            residual,
            ..Outcome::default()
        };
        for (color, grid) in [(Color::Red, red), (Color::Black, black)] {
            for (row, points) in (first..).zip(grid.chunks_exact(half)) {
                let begin = row * side + color.offset(row);
                let points = &points[..color.count(row, side)];
                let words = (begin..)
                    .step_by(2)
                    .zip(points.iter().map(|it| it.to_bits()));
                outcome.checksum = outcome.checksum.wrapping_add(checksum::of_words(words));
                if row == side / 2 && Color::of(row, side / 2) == color {
                    outcome.center = points[side / 2 / 2];
                }
            }
        }
        outcome
    }
}

impl SyntheticProgram for Sor {
    const NAME: &'static str = "sor";

    /// One phase for initialization, two per iteration, and one to compute the result.
    fn phases(&self) -> u64 {
        2 * self.iterations + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        outcome.report()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(side: u64, iterations: u64, omega: f64) -> Sor {
        let options = SorOptions {
            side,
            iterations,
            omega,
        };
        Sor::new(options).unwrap()
    }

    #[test]
    fn center_converges_to_quarter_of_edge_temperature() {
        // With all four edges hot, the solution is uniformly `EDGE_TEMPERATURE`. By linearity and
        // symmetry, a single hot edge gives a quarter of that temperature at the center.
        for side in [17, 33] {
            let outcome = run(side, 500, 1.83).serial();
            let error = (outcome.center - EDGE_TEMPERATURE / 4.0).abs();
            assert!(error < 1e-12, "{outcome:?}");
            assert!(outcome.residual < 1e-12);
        }
    }

    #[test]
    fn over_relaxation_converges_faster() {
        let [slow, fast] = [1.0, 1.8].map(|omega| run(33, 60, omega).serial().residual);
        assert!(fast < slow / 100.0, "{fast} and {slow}");
    }
}
