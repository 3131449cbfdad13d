//! The temperature of a plate whose upper edge is hot, by Jacobi's method: in each iteration, every
//! point becomes the mean of its four neighbours of the iteration before.
//!
//! The grid is square; its outermost points are the edge and never change. The upper edge is 1,
//! everything else begins at 0. There are two copies of the grid, and each iteration computes one
//! from the other:
//!
//! ```text
//!   worker   rows of the grid        in iteration i
//!            ───────── edge
//!     0       1 ..  a                reads rows 0 .. a+1 of one copy, writes 1 .. a of the other
//!     1      a+1 .. b                reads rows a .. b+1,             writes a+1 .. b
//!            ───────── edge          barrier; the copies change places
//! ```
//!
//! So a worker needs of its neighbours only the two rows next to its own. Every point is computed
//! from the same four numbers in the same order, whoever does it: the result is the same bit for bit
//! for any number of workers.
//!
//! [`kernel`] is what one worker does with its rows. The team's [`Program`](plurix::team::Program) is the
//! whole run.

pub mod kernel;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::team::{Checksum, SyntheticProgram};

pub use crate::heat_grid::{EDGE_TEMPERATURE, Outcome};

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run jacobi --stations 2
  plurix run jacobi --stations 2 --workers 2 --kill 1@1s --iterations 2000
  plurix run jacobi --stations 3 --side 4096 --no-verify

If a station dies, all go back to the last recovery line; the result is the same, bit for bit.")]
pub struct JacobiOptions {
    /// Points along each side of the plate, the edges included
    #[arg(long, value_name = "N", default_value_t = Self::default().side)]
    pub side: u64,
    /// How often each point is computed
    #[arg(long, value_name = "N", default_value_t = Self::default().iterations)]
    pub iterations: u64,
}

impl Default for JacobiOptions {
    fn default() -> Self {
        Self {
            side: 2048,
            iterations: 200,
        }
    }
}

/// The largest side, whose two grids have 16 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// A run that was found possible.
pub type Jacobi = Validated<JacobiOptions>;

impl Validate for JacobiOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--side", self.side, 3..=MAX_SIDE)
    }
}

impl Jacobi {
    /// Points along each side.
    #[must_use]
    pub fn side(&self) -> usize {
        self.options().side as usize
    }

    /// What is to be said in the end of the `rows` from row `first` on, given the residual of their
    /// points.
    #[must_use]
    pub fn outcome(&self, first: usize, rows: &[f64], residual: f64) -> Outcome {
        let side = self.side();
        let begin = first * side;
        let center = (side / 2 * side + side / 2).checked_sub(begin);
        Outcome {
            checksum: Checksum::of_range(begin, rows),
            residual,
            center: center.and_then(|at| rows.get(at)).copied().unwrap_or(0.0),
        }
    }
}

impl SyntheticProgram for Jacobi {
    const NAME: &'static str = "jacobi";

    /// One to begin, and one to look at what was found.
    fn phases(&self) -> u64 {
        self.options().iterations + 2
    }

    fn report(&self, outcome: &Outcome) -> Report {
        outcome.report()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn invalid_sizes_are_rejected() {
        for side in [0, 2, MAX_SIDE + 1, u64::MAX] {
            let options = JacobiOptions {
                side,
                iterations: 1,
            };
            check_rejected(options, "--side", side);
        }
    }

    fn run(side: u64, iterations: u64) -> Jacobi {
        Jacobi::new(JacobiOptions { side, iterations }).unwrap()
    }

    #[test]
    fn center_converges_to_quarter_of_edge_temperature() {
        // Plates with one hot edge each add up to one that is hot all around, and so everywhere.
        let outcome = run(17, 2000).serial();
        assert!(
            (outcome.center - EDGE_TEMPERATURE / 4.0).abs() < 1e-12,
            "{outcome:?}"
        );
        assert!(outcome.residual < 1e-12);
    }

    #[test]
    fn zero_iterations_leave_initial_grid() {
        let (run, mut grid) = (run(5, 0), [0.0; 25]);
        grid[..5].fill(EDGE_TEMPERATURE);
        assert_eq!(run.serial(), run.outcome(0, &grid, EDGE_TEMPERATURE / 4.0));
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (side, iterations) in [(3, 1), (4, 7), (5, 2), (9, 31), (24, 10), (65, 33)] {
            check_threads(JacobiOptions { side, iterations });
        }
    }
}
