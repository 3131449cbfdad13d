//! Whose block is whose, and where in memory it is.

use std::ops::Range;

/// Row and column of a block, counted in blocks.
pub type Block = (usize, usize);

/// Elements in a page.
const ELEMENTS_PER_PAGE: usize = 512;

/// The blocks of a square matrix, dealt out to workers who sit in a rectangle: the one in row `r` and column `c` gets
/// all blocks whose row and column leave these rests.
#[derive(Debug, Clone)]
pub struct BlockLayout {
    /// Blocks along a side of the matrix.
    blocks: usize,
    /// Elements of a block.
    elements: usize,
    /// Rows and columns of workers.
    grid: (usize, usize),
    /// Where the elements of each worker begin, and the end.
    starts: Vec<usize>,
}

impl BlockLayout {
    /// Deals out `blocks` × `blocks` blocks of so many elements to so many workers.
    ///
    /// # Panics
    /// If there are no workers.
    #[must_use]
    pub fn new(blocks: usize, elements: usize, workers: usize) -> Self {
        let divides_evenly = |rows: &usize| workers.is_multiple_of(*rows) && rows * rows <= workers;
        let rows = (1..=workers)
            .rev()
            .find(divides_evenly)
            .expect("there are workers");
        let mut layout = Self {
            blocks,
            elements,
            grid: (rows, workers / rows),
            starts: vec![0],
        };
        for worker in 0..workers {
            let (rows, columns) = layout.counts(worker);
            let end = layout.starts[worker] + rows * columns * elements;
            // Nobody else writes to a worker's pages.
            layout.starts.push(end.next_multiple_of(ELEMENTS_PER_PAGE));
        }
        layout
    }

    /// Elements that all blocks take, with what is left free between those of two workers.
    #[must_use]
    pub fn len(&self) -> usize {
        *self.starts.last().expect("there are workers")
    }

    /// Whether there are no blocks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks == 0
    }

    /// Where a worker sits.
    fn grid_position(&self, worker: usize) -> (usize, usize) {
        (worker / self.grid.1, worker % self.grid.1)
    }

    /// How many rows and columns of blocks a worker has some of.
    fn counts(&self, worker: usize) -> (usize, usize) {
        let (row, column) = self.grid_position(worker);
        let count = |first: usize, step| self.blocks.saturating_sub(first).div_ceil(step);
        (count(row, self.grid.0), count(column, self.grid.1))
    }

    /// Who has a block.
    #[must_use]
    pub fn owner(&self, (row, column): Block) -> usize {
        row % self.grid.0 * self.grid.1 + column % self.grid.1
    }

    /// Where its elements are.
    #[must_use]
    pub fn range(&self, block @ (row, column): Block) -> Range<usize> {
        let owner = self.owner(block);
        let index = row / self.grid.0 * self.counts(owner).1 + column / self.grid.1;
        let start = self.starts[owner] + index * self.elements;
        start..start + self.elements
    }

    /// Rows from `first` on of which a worker has blocks.
    pub fn rows(&self, worker: usize, first: usize) -> impl Iterator<Item = usize> + Clone {
        let (step, residue) = (self.grid.0, self.grid_position(worker).0);
        (residue..self.blocks)
            .step_by(step)
            .skip_while(move |row| *row < first)
    }

    /// Columns from `first` on of which a worker has blocks.
    pub fn columns(&self, worker: usize, first: usize) -> impl Iterator<Item = usize> + Clone {
        let (step, residue) = (self.grid.1, self.grid_position(worker).1);
        (residue..self.blocks)
            .step_by(step)
            .skip_while(move |column| *column < first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_has_one_owner_and_disjoint_range() {
        for (blocks, workers) in [(1, 1), (5, 1), (5, 2), (7, 6), (4, 9), (2, 7)] {
            let layout = BlockLayout::new(blocks, 10, workers);
            let mut taken = vec![false; layout.len()];
            for worker in 0..workers {
                for row in layout.rows(worker, 0) {
                    for column in layout.columns(worker, 0) {
                        assert_eq!(layout.owner((row, column)), worker);
                        for index in layout.range((row, column)) {
                            assert!(!std::mem::replace(&mut taken[index], true));
                        }
                    }
                }
            }
            let count = taken.iter().filter(|taken| **taken).count();
            assert_eq!(count, blocks * blocks * 10, "{blocks} by {workers}");
        }
    }
}
