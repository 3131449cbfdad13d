//! Blocked LU factorization of a dense matrix.
//!
//! ```text
//!   step k     ┌───┬───────┐        1. factor the diagonal block
//!              │ 1 │   2   │        2. solve the blocks to its right and below it
//!              ├───┼───────┤        3. subtract their products from the trailing submatrix
//!              │ 2 │   3   │
//!              └───┴───────┘        then repeat on the trailing submatrix
//! ```
//!
//! Each block is updated by its owner. Blocks are distributed in a 2D block-cyclic layout, which
//! keeps the load balanced as the trailing submatrix shrinks. Each worker's blocks are contiguous
//! in memory, so every page has a single writer. See Woo, Singh and Hennessy, *The performance
//! advantages of integrating block data transfer in cache-coherent multiprocessors*, ASPLOS 1994.
//! Modeled on the contiguous LU from SPLASH-2.
//!
//! The matrix is diagonally dominant, so no pivoting is needed. `kernel` contains the block
//! operations and `layout` the distribution.

mod kernel;
mod layout;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated, checksum_report};
use crate::bank::SplitMix64;
use crate::team::{SyntheticProgram, checksum};

/// Options of the `lu` application.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo lu --stations 2
  plurix demo lu --stations 2 --threads 2 --side 4096 --block 32 --kill 1@1s

The defaults are the SPLASH-2 base problem size. Station failures do not change the result.")]
pub struct LuOptions {
    /// Side length of the matrix; must be a multiple of --block
    #[arg(long, value_name = "N", default_value_t = 512)]
    pub side: u64,
    /// Side length of a block
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub block: u64,
    /// Random seed for the matrix
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Maximum of `--side`. The matrix then occupies 8 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// The LU program with validated options.
pub type Lu = Validated<LuOptions>;

impl Validate for LuOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--side", self.side, 1..=MAX_SIDE)?;
        InvalidOption::check_range("--block", self.block, 1..=self.side)?;
        let divides = self.side.is_multiple_of(self.block);
        let expected = format!("a divisor of {}", self.side);
        InvalidOption::check(divides, "--block", self.block, expected)
    }
}

/// The result of a run, or one worker's contribution to it.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Checksum of L and U, combined in one row-major matrix without the unit diagonal of L.
    pub checksum: u64,
    /// The largest diagonal element of U.
    pub max_pivot: f64,
}

impl Outcome {
    /// Combines the results for two disjoint sets of blocks.
    fn merge(self, other: Self) -> Self {
        Self {
            checksum: self.checksum.wrapping_add(other.checksum),
            max_pivot: self.max_pivot.max(other.max_pivot),
        }
    }
}

impl Lu {
    /// Returns the side length of a block.
    fn block(&self) -> usize {
        self.block as usize
    }

    /// Returns the number of blocks per side of the matrix.
    fn blocks(&self) -> usize {
        (self.side / self.block) as usize
    }

    /// Returns an element of the input matrix: a random value in [-1, 1), plus the side length on
    /// the diagonal.
    fn element(&self, row: usize, column: usize) -> f64 {
        let side = self.side;
        let index = row as u64 * side + column as u64;
        let element = SplitMix64::new(self.seed).skip(index).next_signed();
        if row == column {
            element + side as f64
        } else {
            element
        }
    }

    /// Returns the matrix coordinates of the first element in each row of a block.
    fn rows(&self, (row, column): layout::Block) -> impl Iterator<Item = (usize, usize)> {
        let (block, column) = (self.block(), column * self.block());
        (row * block..(row + 1) * block).map(move |row| (row, column))
    }

    /// Fills `block` with the input elements of the block at `position`.
    fn fill(&self, position: layout::Block, block: &mut [f64]) {
        for ((row, first), elements) in self.rows(position).zip(block.chunks_mut(self.block())) {
            let elements = elements.iter_mut().zip(first..);
            elements.for_each(|(element, column)| *element = self.element(row, column));
        }
    }

    /// Returns the contribution of a factored block to the result.
    fn outcome(&self, position: layout::Block, block: &[f64]) -> Outcome {
        let (side, mut outcome) = (self.side as usize, Outcome::default());
        for ((row, first), elements) in self.rows(position).zip(block.chunks(self.block())) {
            let checksum = checksum::of_range(row * side + first, elements);
            outcome.checksum = outcome.checksum.wrapping_add(checksum);
            if position.0 == position.1 {
                outcome.max_pivot = outcome.max_pivot.max(elements[row - first]);
            }
        }
        outcome
    }
}

impl SyntheticProgram for Lu {
    const NAME: &'static str = "lu";

    /// One phase for initialization, two for each step except the last, and one to compute the
    /// result.
    fn phases(&self) -> u64 {
        2 * self.blocks() as u64
    }

    fn report(&self, outcome: &Outcome) -> Report {
        checksum_report(outcome.checksum).with("largest_pivot", outcome.max_pivot)
    }
}
