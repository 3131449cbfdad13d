//! Factors a dense matrix into a lower and an upper triangular one, block by block.
//!
//! ```text
//!   step k     ┌───┬───────┐        1. the diagonal block is factored by its owner
//!              │ 1 │   2   │        2. so are the blocks beside and below it, by theirs
//!              ├───┼───────┤        3. all others lose the product of two of those
//!              │ 2 │   3   │
//!              └───┴───────┘        then the same with what is marked 3
//! ```
//!
//! The blocks are dealt out to the workers like the squares of a chess board to several players, so that each has
//! some of every part to the end. Each worker's blocks follow each other in memory: nobody else writes to its
//! pages. Source: Woo, Singh and Hennessy, *The performance advantages of integrating block data transfer in
//! cache-coherent multiprocessors*, ASPLOS 1994; it is the contiguous LU of the SPLASH-2 programs.
//!
//! The matrix has a heavy diagonal, so that no rows need be exchanged. [`kernel`] is what is done with blocks,
//! [`layout`] says whose they are. The team's [`Program`](plurix::team::Program) is the whole run.

pub mod kernel;
pub mod layout;
mod team;

use plurix::plain;

use crate::app::{InvalidOption, Report, Validate, Validated};
use crate::bank::SplitMix64;
use crate::team::{Checksum, SyntheticProgram};

/// What a run computes.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run lu --stations 2
  plurix run lu --stations 2 --workers 2 --side 4096 --block 32 --kill 1@1s

The defaults are the base size of SPLASH-2. If a station dies, the result is the same, bit for bit.")]
pub struct LuOptions {
    /// Rows and columns of the matrix, a multiple of those of a block
    #[arg(long, value_name = "N", default_value_t = Self::default().side)]
    pub side: u64,
    /// Rows and columns of a block
    #[arg(long, value_name = "N", default_value_t = Self::default().block)]
    pub block: u64,
    /// Chooses the matrix
    #[arg(long, value_name = "N", default_value_t = Self::default().seed)]
    pub seed: u64,
}

impl Default for LuOptions {
    fn default() -> Self {
        Self {
            side: 512,
            block: 16,
            seed: 1,
        }
    }
}

/// The largest side, whose matrix has 8 GiB.
const MAX_SIDE: u64 = 1 << 15;

/// A run that was found possible.
pub type Lu = Validated<LuOptions>;

impl Validate for LuOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--side", self.side, 1..=MAX_SIDE)?;
        InvalidOption::check_range("--block", self.block, 1..=self.side)?;
        if !self.side.is_multiple_of(self.block) {
            let expected = format!("a divisor of {}", self.side);
            return Err(InvalidOption::new("--block", self.block, expected));
        }
        Ok(())
    }
}

/// What a run has found.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Of both factors in one matrix, row by row; the diagonal of the lower one is 1 and not there.
    pub checksum: u64,
    /// The largest element of the upper factor's diagonal.
    pub max_pivot: f64,
}

impl Outcome {
    /// That of these blocks and others.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            checksum: Checksum::sum(self.checksum, other.checksum),
            max_pivot: self.max_pivot.max(other.max_pivot),
        }
    }
}

impl Lu {
    /// Rows and columns of a block.
    #[must_use]
    pub fn block(&self) -> usize {
        self.options().block as usize
    }

    /// Blocks along a side of the matrix.
    #[must_use]
    pub fn blocks(&self) -> usize {
        (self.options().side / self.options().block) as usize
    }

    /// An element of the matrix: from -1 to 1, but for a diagonal that outweighs its row.
    #[must_use]
    pub fn element(&self, row: usize, column: usize) -> f64 {
        let side = self.options().side;
        let index = row as u64 * side + column as u64;
        let random = SplitMix64::new(self.options().seed).skip(index).next_u64();
        let element = (random >> 11) as f64 / (1_u64 << 52) as f64 - 1.0;
        if row == column {
            element + side as f64
        } else {
            element
        }
    }

    /// Where the rows of a block begin in the matrix: number and column of the first element of each.
    fn rows(&self, (row, column): layout::Block) -> impl Iterator<Item = (usize, usize)> {
        let (block, column) = (self.block(), column * self.block());
        (row * block..(row + 1) * block).map(move |row| (row, column))
    }

    /// Sets a block to its elements of the matrix.
    pub fn fill(&self, position: layout::Block, block: &mut [f64]) {
        for ((row, first), elements) in self.rows(position).zip(block.chunks_mut(self.block())) {
            let columns = first..;
            let elements = elements.iter_mut().zip(columns);
            elements.for_each(|(element, column)| *element = self.element(row, column));
        }
    }

    /// What is to be said of a block in the end.
    #[must_use]
    pub fn outcome(&self, position: layout::Block, block: &[f64]) -> Outcome {
        let (side, mut outcome) = (self.options().side as usize, Outcome::default());
        for ((row, first), elements) in self.rows(position).zip(block.chunks(self.block())) {
            let checksum = Checksum::of_range(row * side + first, elements);
            outcome.checksum = Checksum::sum(outcome.checksum, checksum);
            if position.0 == position.1 {
                outcome.max_pivot = outcome.max_pivot.max(elements[row - first]);
            }
        }
        outcome
    }
}

impl SyntheticProgram for Lu {
    const NAME: &'static str = "lu";

    /// One to begin, two for each step but the last, and one to look at what was found.
    fn phases(&self) -> u64 {
        2 * self.blocks() as u64
    }

    fn report(&self, outcome: &Outcome) -> Report {
        Report::with_checksum(outcome.checksum).with("largest pivot", outcome.max_pivot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::team::app::tests::{check_rejected, check_threads};

    #[test]
    fn invalid_sizes_are_rejected() {
        let valid = LuOptions::default();
        for side in [0, MAX_SIDE + 1, u64::MAX] {
            check_rejected(LuOptions { side, ..valid }, "--side", side);
        }
        for block in [0, 3, 15, 513] {
            check_rejected(LuOptions { block, ..valid }, "--block", block);
        }
    }

    #[test]
    fn result_is_independent_of_thread_count() {
        for (side, block) in [(1, 1), (6, 6), (6, 1), (24, 4), (80, 16)] {
            check_threads(LuOptions {
                side,
                block,
                seed: 7,
            });
        }
    }
}
