//! The parallel FFT program. Each worker owns a range of rows in two matrices, which alternate as
//! source and destination.

use std::ops::Range;

use plurix::Result;
use plurix::team::{Phase, Program, Region, Setup, Worker};

use super::kernel::{Complex, Roots};
use super::{Fft, Outcome};

/// Number of source rows that are transposed together. One element from each fills two cache lines
/// of the destination.
const BLOCK_ROWS: usize = 8;
/// Prefetch distance during a transpose, in blocks of [`BLOCK_ROWS`] rows.
const PREFETCH_BLOCKS: usize = 8;

impl Program for Fft {
    type Data = [Region<Complex>; 2];
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Self::Data> {
        let points = self.side() * self.side();
        Ok([setup.region(points)?, setup.region(points)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &[one, other]: &Self::Data,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let (side, rows) = (self.side(), worker.chunk(self.side()));
        let own = rows.start * side..rows.end * side;
        match phase {
            0 => {
                let mut numbers = worker.write(one, own.clone())?;
                let elements = numbers.iter_mut().zip(own);
                elements.for_each(|(number, index)| *number = self.input(index));
            }
            1 | 2 => {
                let (from, to) = match phase {
                    1 => (one, other),
                    _ => (other, one),
                };
                let mut numbers = worker.write_prefaulted(to, own)?;
                transpose(worker, from, &rows, &mut numbers)?;
                let roots = Roots::new(side);
                for (row, numbers) in rows.zip(numbers.chunks_exact_mut(side)) {
                    roots.transform(numbers);
                    if phase == 1 {
                        roots.apply_twiddles(row, numbers);
                    }
                }
            }
            3 => {
                let mut numbers = worker.write_prefaulted(other, own)?;
                transpose(worker, one, &rows, &mut numbers)?;
            }
            _ => {
                let numbers = worker.read(other, own)?;
                let rows = rows.zip(numbers.chunks_exact(side));
                let outcomes = rows.map(|(row, numbers)| self.outcome(row, numbers));
                let outcome = outcomes.fold(Outcome::default(), Outcome::merge);
                drop(numbers);
                return Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?));
            }
        }
        Ok(Phase::Continue)
    }
}

/// Fills `to` with the given `rows` of the transpose of `from`.
fn transpose(
    worker: &Worker<'_>,
    from: Region<Complex>,
    rows: &Range<usize>,
    to: &mut [Complex],
) -> Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    let side = to.len() / rows.len();
    // Each worker reads the source rows cyclically, starting with its own, so that the workers do
    // not all fetch from the same station at the same time.
    let first = rows.start / BLOCK_ROWS * BLOCK_ROWS;
    let starts = |rows: Range<usize>| rows.step_by(BLOCK_ROWS);
    let blocks = starts(first..side).chain(starts(0..first));
    let blocks = blocks.map(|block| block..(block + BLOCK_ROWS).min(side));
    let mut ahead = blocks.clone().skip(PREFETCH_BLOCKS);
    let segment = |row: usize| row * side + rows.start..row * side + rows.end;
    for block_rows in blocks {
        for row in ahead.next().into_iter().flatten() {
            worker.prefetch(from, segment(row))?;
        }
        let read = |row| worker.read(from, segment(row));
        let segments: Vec<_> = block_rows.clone().map(read).collect::<Result<_>>()?;
        for (column, to) in to.chunks_exact_mut(side).enumerate() {
            let elements = to[block_rows.clone()].iter_mut().zip(&segments);
            elements.for_each(|(number, segment)| *number = segment[column]);
        }
    }
    Ok(())
}

/// Computes the full output of the six-step FFT on one thread.
#[cfg(test)]
pub(super) fn serial_transform(run: &Fft) -> Vec<Complex> {
    let side = run.side();
    let transposed = |numbers: &[Complex]| -> Vec<Complex> {
        let elements = (0..side * side).map(|at| at % side * side + at / side);
        elements.map(|at| numbers[at]).collect()
    };
    let roots = Roots::new(side);
    let numbers: Vec<Complex> = (0..side * side).map(|index| run.input(index)).collect();
    let mut numbers = transposed(&numbers);
    for (row, numbers) in numbers.chunks_mut(side).enumerate() {
        roots.transform(numbers);
        roots.apply_twiddles(row, numbers);
    }
    let mut numbers = transposed(&numbers);
    numbers
        .chunks_mut(side)
        .for_each(|row| roots.transform(row));
    transposed(&numbers)
}
