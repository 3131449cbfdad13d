//! The parallel SOR program. Each phase updates all points of one color.

use plurix::Result;
use plurix::team::{Phase, Program, Region, Setup, Worker};

use super::kernel::{relax, residual};
use super::{Color, Outcome, Sor};
use crate::heat_grid::{self, split_halo};
use crate::team::inner_rows;

impl Program for Sor {
    /// The red and black half grids.
    type Data = [Region<f64>; 2];
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<[Region<f64>; 2]> {
        heat_grid::alloc_grids(setup, self.half_width() * self.side())
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &[red, black]: &[Region<f64>; 2],
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        if phase == 0 {
            let hot = |color: Color| color.count(0, self.side());
            let grids = [(red, hot(Color::Red)), (black, hot(Color::Black))];
            heat_grid::initialize_grids(worker, self.side(), self.half_width(), grids)?;
            return Ok(Phase::Continue);
        }
        if phase <= 2 * self.iterations {
            match phase % 2 {
                1 => self.half_sweep(worker, Color::Red, red, black)?,
                _ => self.half_sweep(worker, Color::Black, black, red)?,
            }
            return Ok(Phase::Continue);
        }

        let red_residual = self.local_residual(worker, Color::Red, red, black)?;
        let black_residual = self.local_residual(worker, Color::Black, black, red)?;
        let (half, rows) = (self.half_width(), worker.chunk(self.side()));
        let own = rows.start * half..rows.end * half;
        let outcome = {
            let (red, black) = (worker.read(red, own.clone())?, worker.read(black, own)?);
            self.outcome(rows.start, &red, &black, red_residual.max(black_residual))
        };
        Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?))
    }
}

impl Sor {
    /// Updates this worker's points of one color in place.
    fn half_sweep(
        &self,
        worker: &Worker<'_>,
        color: Color,
        grid: Region<f64>,
        other: Region<f64>,
    ) -> Result<()> {
        let (half, rows) = (self.half_width(), inner_rows(worker, self.side()));
        let others = worker.read(other, (rows.start - 1) * half..(rows.end + 1) * half)?;
        let mut points = worker.write(grid, rows.start * half..rows.end * half)?;
        let others = split_halo(&others, half);
        relax(&self.params(), color, rows.start, others, &mut points);
        Ok(())
    }

    /// Returns the residual of this worker's points of one color.
    fn local_residual(
        &self,
        worker: &Worker<'_>,
        color: Color,
        grid: Region<f64>,
        other: Region<f64>,
    ) -> Result<f64> {
        let (half, rows) = (self.half_width(), inner_rows(worker, self.side()));
        let others = worker.read(other, (rows.start - 1) * half..(rows.end + 1) * half)?;
        let points = worker.read(grid, rows.start * half..rows.end * half)?;
        let others = split_halo(&others, half);
        Ok(residual(&self.params(), color, rows.start, others, &points))
    }
}
