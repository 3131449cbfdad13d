//! The parallel Jacobi program. Each worker updates its rows with ordinary loads and stores, and
//! reads the halo rows from shared memory.

use plurix::Result;
use plurix::team::{Phase, Program, Region, Setup, Worker};

use super::{Jacobi, Outcome, kernel};
use crate::heat_grid::{self, split_halo};
use crate::team::inner_rows;

impl Program for Jacobi {
    /// The two grids, which alternate as source and destination.
    type Data = [Region<f64>; 2];
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<f64>; 2]> {
        heat_grid::alloc_grids(setup, self.side() * self.side())
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        grids: &[Region<f64>; 2],
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let side = self.side();
        if phase == 0 {
            heat_grid::initialize_grids(worker, side, side, grids.map(|grid| (grid, side)))?;
            return Ok(Phase::Continue);
        }

        let (from, to) = match phase % 2 {
            1 => (grids[0], grids[1]),
            _ => (grids[1], grids[0]),
        };
        let rows = inner_rows(worker, side);
        let input = worker.read(from, (rows.start - 1) * side..(rows.end + 1) * side)?;
        if phase <= self.iterations {
            let mut out = worker.write(to, rows.start * side..rows.end * side)?;
            kernel::relax(split_halo(&input, side), &mut out);
            return Ok(Phase::Continue);
        }

        let residual = kernel::residual(split_halo(&input, side));
        drop(input);
        let rows = worker.chunk(side);
        let own = worker.read(from, rows.start * side..rows.end * side)?;
        let outcome = self.outcome(rows.start, &own, residual);
        drop(own);
        Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?))
    }
}
