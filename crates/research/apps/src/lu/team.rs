//! The parallel LU program. Each step has a solve phase and an update phase.

use plurix::Result;
use plurix::team::{Phase, Program, Region, Setup, Worker};

use super::layout::BlockLayout;
use super::{Lu, Outcome, kernel};

impl Program for Lu {
    /// All blocks, grouped by owner.
    type Data = Region<f64>;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<f64>> {
        let layout = self.layout(setup.workers());
        setup.region(layout.len())
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &matrix: &Region<f64>,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let layout = self.layout(worker.count());
        let (step, last) = (phase as usize / 2, 2 * self.blocks() - 1);
        if phase == 0 {
            for position in layout.blocks_of(worker.index()) {
                let mut block = worker.write(matrix, layout.range(position))?;
                self.fill(position, &mut block);
                // The first solve phase needs the factors of the first diagonal block.
                if position == (0, 0) {
                    kernel::factor(&mut block, self.block());
                }
            }
        } else if phase as usize == last {
            let mut outcome = Outcome::default();
            for position in layout.blocks_of(worker.index()) {
                let block = worker.read(matrix, layout.range(position))?;
                outcome = outcome.merge(self.outcome(position, &block));
            }
            return Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?));
        } else if phase % 2 == 1 {
            self.solve(worker, matrix, step)?;
        } else {
            self.update(worker, matrix, step - 1)?;
        }
        Ok(Phase::Continue)
    }
}

impl Lu {
    fn layout(&self, workers: usize) -> BlockLayout {
        BlockLayout::new(self.blocks(), self.block() * self.block(), workers)
    }

    /// Solves this worker's blocks to the right of and below the diagonal block of `step`.
    fn solve(&self, worker: &Worker<'_>, matrix: Region<f64>, step: usize) -> Result<()> {
        let (rank, side, layout) = (worker.index(), self.block(), self.layout(worker.count()));
        let diagonal = worker.read(matrix, layout.range((step, step)))?;
        if layout.rows(rank, step).next() == Some(step) {
            for column in layout.columns(rank, step + 1) {
                let mut block = worker.write(matrix, layout.range((step, column)))?;
                kernel::solve_right(&diagonal, &mut block, side);
            }
        }
        if layout.columns(rank, step).next() == Some(step) {
            for row in layout.rows(rank, step + 1) {
                let mut block = worker.write(matrix, layout.range((row, step)))?;
                kernel::solve_below(&diagonal, &mut block, side);
            }
        }
        Ok(())
    }

    /// Updates this worker's blocks of the trailing submatrix. The owner of the next diagonal block
    /// also factors it.
    fn update(&self, worker: &Worker<'_>, matrix: Region<f64>, step: usize) -> Result<()> {
        let (rank, side, layout) = (worker.index(), self.block(), self.layout(worker.count()));
        let columns = layout.columns(rank, step + 1);
        let read_upper = |column| worker.read(matrix, layout.range((step, column)));
        let uppers: Vec<_> = columns.clone().map(read_upper).collect::<Result<_>>()?;
        for row in layout.rows(rank, step + 1) {
            let lower = worker.read(matrix, layout.range((row, step)))?;
            for (column, upper) in columns.clone().zip(&uppers) {
                let mut block = worker.write(matrix, layout.range((row, column)))?;
                kernel::update(&lower, upper, &mut block, side);
                if (row, column) == (step + 1, step + 1) {
                    kernel::factor(&mut block, side);
                }
            }
        }
        Ok(())
    }
}
