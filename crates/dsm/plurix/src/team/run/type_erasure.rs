//! Type erasure for [`Program`], so that the team runtime is compiled once instead of once per
//! program.
//!
//! ```text
//!   team runtime ──► ErasedProgram ──► TypedProgram (stores data and outputs) ──► Program
//! ```

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError, RwLock};

use crate::error::{OrCorrupt as _, Result};
use crate::team::record::lifecycle::Block;
use crate::team::{Phase, Program, Registry, Report, Setup, Worker};
use crate::threading::MutexExt as _;
use crate::transaction::Transaction;

/// The object-safe interface of a [`Program`].
pub(crate) trait ErasedProgram: Sync {
    /// Runs the program's setup. If there is a heap, stores the resulting data under the root
    /// `name`.
    fn set_up(&self, setup: &mut Setup<'_, '_>, name: &str) -> Result<()>;

    /// Loads the program's data from the heap root `name`.
    fn load_data(&self, tx: &Transaction<'_>, name: &str) -> Result<()>;

    fn restore(&self, worker: &Worker<'_>) -> Result<Registry>;

    fn phase(&self, worker: &mut Worker<'_>, phase: u64) -> Result<Phase<OutputHandle>>;
}

/// Refers to a worker's output, which is stored in [`TypedProgram`], by the worker's index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct OutputHandle(usize);

/// A program together with its typed data and outputs.
pub(crate) struct TypedProgram<'p, P: Program> {
    program: &'p P,
    data: RwLock<Option<P::Data>>,
    outputs: Mutex<BTreeMap<usize, P::Output>>,
}

impl<'p, P: Program> TypedProgram<'p, P> {
    pub(crate) fn new(program: &'p P) -> Self {
        Self {
            program,
            data: RwLock::new(None),
            outputs: Mutex::new(BTreeMap::new()),
        }
    }

    fn data(&self) -> Result<P::Data> {
        let data = *self.data.read().unwrap_or_else(PoisonError::into_inner);
        data.or_corrupt("team")
    }

    fn set_data(&self, data: P::Data) {
        *self.data.write().unwrap_or_else(PoisonError::into_inner) = Some(data);
    }

    /// Removes and returns the outputs that `handles` refer to.
    pub(crate) fn take(&self, handles: &[OutputHandle]) -> Vec<P::Output> {
        let mut outputs = self.outputs.lock_unpoisoned();
        let take = |handle: &OutputHandle| outputs.remove(&handle.0);
        handles.iter().filter_map(take).collect()
    }

    /// Calls `inspect` with a version of `report` that contains the typed outputs.
    pub(crate) fn with_typed_report<T>(
        &self,
        report: &Report<OutputHandle>,
        inspect: impl FnOnce(&Report<P::Output>) -> T,
    ) -> T {
        let typed = report.with_outputs(self.take(&report.outputs));
        let result = inspect(&typed);
        let workers = report.outputs.iter().map(|handle| handle.0);
        let mut outputs = self.outputs.lock_unpoisoned();
        outputs.extend(workers.zip(typed.outputs));
        result
    }
}

impl<P: Program> ErasedProgram for TypedProgram<'_, P> {
    fn set_up(&self, setup: &mut Setup<'_, '_>, name: &str) -> Result<()> {
        let data = self.program.setup(setup)?;
        self.set_data(data);
        if let Some(tx) = &mut setup.heap {
            let data = tx.alloc(data)?;
            tx.set_root(name, data)?;
            setup.data = Some(Block::of(data));
        }
        Ok(())
    }

    fn load_data(&self, tx: &Transaction<'_>, name: &str) -> Result<()> {
        self.set_data(*tx.get(tx.root(name)?)?);
        Ok(())
    }

    fn restore(&self, worker: &Worker<'_>) -> Result<Registry> {
        self.program.restore(worker, &self.data()?)
    }

    fn phase(&self, worker: &mut Worker<'_>, phase: u64) -> Result<Phase<OutputHandle>> {
        let data = self.data()?;
        let Phase::Done(output) = self.program.phase(worker, &data, phase)? else {
            return Ok(Phase::Continue);
        };
        self.outputs.lock_unpoisoned().insert(worker.index, output);
        Ok(Phase::Done(OutputHandle(worker.index)))
    }
}
