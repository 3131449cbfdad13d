//! The parallel matrix multiplication program. Each worker initializes its rows of A and of B, in
//! one phase each, and then reads all of B to compute its rows of the product.

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::{Matmul, Operand, Outcome, kernel};

/// The shared regions of the three matrices.
#[plain]
pub struct Matrices {
    a: Region<f64>,
    b: Region<f64>,
    product: Region<f64>,
}

impl Program for Matmul {
    type Data = Matrices;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Matrices> {
        let elements = self.side() * self.side();
        Ok(Matrices {
            a: setup.region(elements)?,
            b: setup.region(elements)?,
            product: setup.region(elements)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &Matrices { a, b, product }: &Matrices,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let side = self.side();
        let rows = worker.chunk(side);
        let own = rows.start * side..rows.end * side;
        if phase < 2 {
            let (operand, region) = [(Operand::A, a), (Operand::B, b)][phase as usize];
            self.fill(operand, own.start, &mut worker.write(region, own)?);
            return Ok(Phase::Continue);
        }
        if phase == 2 {
            // Prefetch B explicitly, because the kernel does not access its pages sequentially.
            worker.prefetch(b, 0..b.len())?;
            let (a, b) = (worker.read(a, own.clone())?, worker.read(b, 0..b.len())?);
            kernel::multiply(&a, &b, side, &mut worker.write(product, own)?);
            return Ok(Phase::Continue);
        }

        let outcome = {
            let (a, b) = (worker.read(a, own.clone())?, worker.read(b, 0..b.len())?);
            self.outcome(rows.start, &a, &b, &worker.read(product, own)?)
        };
        Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?))
    }
}
