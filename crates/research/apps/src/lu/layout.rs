//! The block-cyclic distribution: which worker owns each block, and where the block is stored.

use std::ops::Range;

/// The row and column of a block, in units of blocks.
pub(crate) type Block = (usize, usize);

/// Number of `f64` elements in a page.
const ELEMENTS_PER_PAGE: usize = 512;

/// A 2D block-cyclic distribution of a square matrix over a grid of workers. The worker at `(r, c)`
/// owns all blocks whose coordinates are congruent to `(r, c)` modulo the grid's dimensions.
#[derive(Debug, Clone)]
pub(crate) struct BlockLayout {
    /// Number of blocks per side of the matrix.
    blocks: usize,
    /// Number of elements per block.
    elements: usize,
    /// Number of rows and columns of the worker grid.
    grid: (usize, usize),
    /// Offset of each worker's first element, followed by the total length.
    starts: Vec<usize>,
}

impl BlockLayout {
    /// Distributes `blocks` × `blocks` blocks of `elements` elements each over `workers` workers.
    ///
    /// # Panics
    /// If `workers` is 0.
    pub(crate) fn new(blocks: usize, elements: usize, workers: usize) -> Self {
        let divides_evenly = |rows: &usize| workers.is_multiple_of(*rows) && rows * rows <= workers;
        let rows = (1..=workers).rfind(divides_evenly);
        let rows = rows.expect("there is at least one worker");
        let mut layout = Self {
            blocks,
            elements,
            grid: (rows, workers / rows),
            starts: vec![0],
        };
        for worker in 0..workers {
            let (rows, columns) = layout.counts(worker);
            let end = layout.starts[worker] + rows * columns * elements;
            // Align to a page, so that each page has a single writer.
            layout.starts.push(end.next_multiple_of(ELEMENTS_PER_PAGE));
        }
        layout
    }

    /// Returns the total number of elements, including the padding after each worker's blocks.
    pub(crate) fn len(&self) -> usize {
        *self.starts.last().expect("there is at least one worker")
    }

    /// Returns a worker's row and column in the worker grid.
    fn grid_position(&self, worker: usize) -> (usize, usize) {
        (worker / self.grid.1, worker % self.grid.1)
    }

    /// Returns the number of block rows and block columns in which `worker` owns blocks.
    fn counts(&self, worker: usize) -> (usize, usize) {
        let (row, column) = self.grid_position(worker);
        let count = |first: usize, step| self.blocks.saturating_sub(first).div_ceil(step);
        (count(row, self.grid.0), count(column, self.grid.1))
    }

    /// Returns the worker that owns a block.
    pub(crate) fn owner(&self, (row, column): Block) -> usize {
        row % self.grid.0 * self.grid.1 + column % self.grid.1
    }

    /// Returns the range of elements that stores `block`.
    pub(crate) fn range(&self, block @ (row, column): Block) -> Range<usize> {
        let owner = self.owner(block);
        let index = row / self.grid.0 * self.counts(owner).1 + column / self.grid.1;
        let start = self.starts[owner] + index * self.elements;
        start..start + self.elements
    }

    /// Returns the block rows, starting at `first`, in which `worker` owns blocks.
    pub(crate) fn rows(&self, worker: usize, first: usize) -> impl Iterator<Item = usize> + Clone {
        let rows = (self.grid_position(worker).0..self.blocks).step_by(self.grid.0);
        rows.skip_while(move |row| *row < first)
    }

    /// Returns the block columns, starting at `first`, in which `worker` owns blocks.
    pub(crate) fn columns(
        &self,
        worker: usize,
        first: usize,
    ) -> impl Iterator<Item = usize> + Clone {
        let columns = (self.grid_position(worker).1..self.blocks).step_by(self.grid.1);
        columns.skip_while(move |column| *column < first)
    }

    /// Returns all blocks that `worker` owns, in row-major order.
    pub(crate) fn blocks_of(&self, worker: usize) -> impl Iterator<Item = Block> {
        let in_row = move |row| self.columns(worker, 0).map(move |column| (row, column));
        self.rows(worker, 0).flat_map(in_row)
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
                for block in layout.blocks_of(worker) {
                    assert_eq!(layout.owner(block), worker);
                    for index in layout.range(block) {
                        assert!(!std::mem::replace(&mut taken[index], true));
                    }
                }
            }
            let count = taken.iter().filter(|taken| **taken).count();
            assert_eq!(count, blocks * blocks * 10, "{blocks} by {workers}");
        }
    }
}
