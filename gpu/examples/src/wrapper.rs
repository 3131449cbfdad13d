//! Runs a program with additional code around its phases, to measure it or to inject faults.

use std::fmt::{self, Debug};

use plurix::Result;
use plurix::team::{Phase, Program, Registry, Setup, Worker};

/// Code that takes the place of a program's phases, and calls them.
pub trait Wrapper<P: Program>: Sync {
    /// The result of each worker.
    type Output: Send;

    /// Runs instead of [`Program::phase`].
    fn phase(
        &self,
        program: &P,
        worker: &mut Worker<'_>,
        data: &P::Data,
        phase: u64,
    ) -> Result<Phase<Self::Output>>;
}

/// A program with its [`Wrapper`].
pub struct Wrapped<P, W>(pub P, pub W);

/// Omits the wrapper, which may differ between the processes of a job.
impl<P: Debug, W> Debug for Wrapped<P, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<P: Program, W: Wrapper<P>> Program for Wrapped<P, W> {
    type Data = P::Data;
    type Output = W::Output;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<P::Data> {
        self.0.setup(setup)
    }

    fn restore(&self, worker: &Worker<'_>, data: &P::Data) -> Result<Registry> {
        self.0.restore(worker, data)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &P::Data, n: u64) -> Result<Phase<W::Output>> {
        self.1.phase(&self.0, worker, data, n)
    }
}
