//! Jacobi solver for the steady-state heat equation on a square grid. Each iteration replaces every
//! interior point by the mean of its four neighbors from the previous iteration.
//!
//! The boundary is fixed. The top edge is 1, and all other points start at 0. Each iteration reads
//! one of two grids and writes the other:
//!
//! ```text
//!   worker   rows of the grid        in each iteration
//!            ───────── boundary
//!     0       1 ..  a                reads rows 0 .. a+1, writes rows 1 .. a of the other grid
//!     1      a+1 .. b                reads rows a .. b+1, writes rows a+1 .. b
//!            ───────── boundary      barrier, then the grids swap roles
//! ```
//!
//! A worker therefore needs only two halo rows from other workers. Every point is computed from the
//! same four values in the same order, so the result is bit-identical for any number of workers.
//!
//! `kernel` contains the stencil.

mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{SyntheticProgram, checksum};

pub use crate::heat_grid::{EDGE_TEMPERATURE, Outcome};

/// Options of the `jacobi` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo jacobi --stations 2
  plurix demo jacobi --stations 2 --threads 2 --kill 1@1s --iterations 2000
  plurix demo jacobi --stations 3 --side 4096 --no-verify

If a station fails, the team rolls back to its latest checkpoint. The result does not change.")]
pub struct JacobiOptions {
    /// Number of grid points per side, including the boundary
    #[arg(long, value_name = "N", default_value_t = 2048)]
    pub side: u64,
    /// Number of iterations
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub iterations: u64,
}

/// Maximum of `--side`. The two grids then occupy 16 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// The Jacobi program with validated options.
pub type Jacobi = Validated<JacobiOptions>;

impl Validate for JacobiOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--side", self.side, 3..=MAX_SIDE)
    }
}

impl Jacobi {
    /// Returns the number of grid points per side.
    fn side(&self) -> usize {
        self.side as usize
    }

    /// Returns the contribution of `rows`, which start at row `first` and have the given
    /// `residual`, to the result.
    fn outcome(&self, first: usize, rows: &[f64], residual: f64) -> Outcome {
        let side = self.side();
        let begin = first * side;
        let center = (side / 2 * side + side / 2).checked_sub(begin);
        Outcome {
            checksum: checksum::of_range(begin, rows),
            residual,
            center: center.and_then(|at| rows.get(at)).copied().unwrap_or(0.0),
        }
    }
}

impl SyntheticProgram for Jacobi {
    const NAME: &'static str = "jacobi";

    /// One phase for initialization, one per iteration, and one to compute the result.
    fn phases(&self) -> u64 {
        self.iterations + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        outcome.report()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(side: u64, iterations: u64) -> Jacobi {
        Jacobi::new(JacobiOptions { side, iterations }).unwrap()
    }

    #[test]
    fn center_converges_to_quarter_of_edge_temperature() {
        // With all four edges hot, the solution is uniformly `EDGE_TEMPERATURE`. By linearity and
        // symmetry, a single hot edge gives a quarter of that temperature at the center.
        let outcome = run(17, 2000).serial();
        let error = (outcome.center - EDGE_TEMPERATURE / 4.0).abs();
        assert!(error < 1e-12, "{outcome:?}");
        assert!(outcome.residual < 1e-12);
    }

    #[test]
    fn zero_iterations_leave_initial_grid() {
        let (run, mut grid) = (run(5, 0), [0.0; 25]);
        grid[..5].fill(EDGE_TEMPERATURE);
        assert_eq!(run.serial(), run.outcome(0, &grid, EDGE_TEMPERATURE / 4.0));
    }
}
