//! A program without its types. All that runs a team sees no more of it, and so is compiled once, and not for each
//! program.
//!
//! ```text
//!   all that runs a team ──► Untyped ──► Typed, which keeps data and outputs ──► Program
//! ```

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError, RwLock};

use super::lifecycle::Block;
use super::{Program, Report, Setup, Turn, Worker};
use crate::error::{OrCorrupt as _, Result};
use crate::transaction::Transaction;

/// What is left of a [`Program`].
pub(super) trait Untyped: Sync {
    /// Lays its data out, and leaves it in the heap under this name, if there is a heap.
    fn set_up(&self, setup: &mut Setup<'_, '_>, name: &str) -> Result<()>;

    /// Finds the data that a team has in the heap.
    fn find_data(&self, tx: &Transaction<'_>, name: &str) -> Result<()>;

    /// Runs a phase of a worker.
    fn phase(&self, worker: &mut Worker<'_>, phase: u64) -> Result<Turn<Kept>>;
}

/// What a worker has returned, which [`Typed`] keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Kept {
    worker: usize,
}

/// A program, and what has types of its own.
pub(super) struct Typed<'p, P: Program> {
    program: &'p P,
    data: RwLock<Option<P::Data>>,
    outputs: Mutex<BTreeMap<usize, P::Output>>,
}

impl<'p, P: Program> Typed<'p, P> {
    pub(super) fn new(program: &'p P) -> Self {
        Self {
            program,
            data: RwLock::new(None),
            outputs: Mutex::new(BTreeMap::new()),
        }
    }

    fn keep_data(&self, data: P::Data) {
        *self.data.write().unwrap_or_else(PoisonError::into_inner) = Some(data);
    }

    /// Gives out what these workers have returned.
    pub(super) fn take(&self, kept: &[Kept]) -> Vec<P::Output> {
        let mut outputs = self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        let take = |kept: &Kept| outputs.remove(&kept.worker);
        kept.iter().filter_map(take).collect()
    }

    /// Calls `look` with the report as the program's user knows it.
    pub(super) fn show<T>(
        &self,
        report: &Report<Kept>,
        look: impl FnOnce(&Report<P::Output>) -> T,
    ) -> T {
        let shown = report.with(self.take(&report.outputs));
        let result = look(&shown);
        let mut outputs = self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        let workers = report.outputs.iter().map(|kept| kept.worker);
        outputs.extend(workers.zip(shown.outputs));
        result
    }
}

impl<P: Program> Untyped for Typed<'_, P> {
    fn set_up(&self, setup: &mut Setup<'_, '_>, name: &str) -> Result<()> {
        let data = self.program.setup(setup)?;
        self.keep_data(data);
        if let Some(tx) = &mut setup.heap {
            let data = tx.alloc(data)?;
            tx.set_root(name, data)?;
            setup.data = Some(Block::of(data));
        }
        Ok(())
    }

    fn find_data(&self, tx: &Transaction<'_>, name: &str) -> Result<()> {
        self.keep_data(*tx.get(tx.root(name)?)?);
        Ok(())
    }

    fn phase(&self, worker: &mut Worker<'_>, phase: u64) -> Result<Turn<Kept>> {
        let data = *self.data.read().unwrap_or_else(PoisonError::into_inner);
        let turn = self
            .program
            .phase(worker, &data.or_corrupt("team")?, phase)?;
        let Turn::Done(output) = turn else {
            return Ok(Turn::Next);
        };
        let mut outputs = self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        outputs.insert(worker.index, output);
        Ok(Turn::Done(Kept {
            worker: worker.index,
        }))
    }
}
