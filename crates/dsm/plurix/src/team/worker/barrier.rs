//! A worker's barriers, and the collective operations that are built on them.

use super::{Memory, Worker};
use crate::error::Result;
use crate::plain::Plain;
use crate::team::TeamError;

impl Worker<'_> {
    /// Waits until all workers have reached this barrier. All writes made before the barrier are
    /// then visible to every worker.
    pub fn barrier(&mut self) -> Result<()> {
        self.sync().barrier(&[], None).map(drop)
    }

    /// Runs a barrier, and returns the `value` that worker `from` passed.
    pub fn broadcast<T: Plain>(&mut self, from: usize, value: T) -> Result<T> {
        let values = self.gather(value)?;
        Ok(*values.get(from).ok_or(TeamError::CollectiveMismatch)?)
    }

    /// Runs a barrier, and combines the values of all workers with `fold`. Values are folded in
    /// worker order, so every worker gets the same deterministic result.
    pub fn reduce<T: Plain>(&mut self, value: T, fold: impl Fn(T, T) -> T) -> Result<T> {
        let values = self.gather(value)?;
        let result = values.into_iter().reduce(fold);
        Ok(result.expect("a team has at least one worker"))
    }

    /// Runs a barrier, and returns the values of all workers in worker order.
    pub fn gather<T: Plain>(&mut self, value: T) -> Result<Vec<T>> {
        self.gather_at(value, None)
    }

    /// Runs the barrier at the end of a phase, which may become a checkpoint barrier unless the
    /// phase was the last. Returns whether all workers agree on `is_done`, and on whether they
    /// have external state.
    pub(in crate::team) fn end_phase(&mut self, phase: u64, is_done: bool) -> Result<bool> {
        const IS_DONE: u64 = 1;
        const WANTS_CHECKPOINT: u64 = 2;
        const HAS_EXTERNAL_STATE: u64 = 4;
        const MUST_SAVE: u64 = 8;
        let mut next_phase = (!is_done).then_some(phase + 1);
        let mut status = if is_done { IS_DONE } else { 0 };
        if self.sync().wants_checkpoint() {
            status |= WANTS_CHECKPOINT;
        }
        if !self.external.is_empty() {
            // The state is not saved yet, so this barrier only announces that a checkpoint is due.
            status |= HAS_EXTERNAL_STATE;
            if next_phase.take().is_some() && self.checkpoint_due() {
                status |= MUST_SAVE;
            }
        }
        let all = self.gather_at(status, next_phase)?;
        let agrees = |other: &u64| (other ^ status) & (IS_DONE | HAS_EXTERNAL_STATE) == 0;
        if !all.iter().all(agrees) {
            return Ok(false);
        }
        if all.iter().any(|status| status & MUST_SAVE != 0) {
            self.checkpoint_external_state(phase + 1)?;
        }
        if let Memory::Pages(pages) = &self.memory {
            pages.wait_for_checkpoint()?;
            if all.iter().any(|status| status & WANTS_CHECKPOINT != 0) {
                pages.engine.with(|core| core.checkpoints.request_early());
            }
        }
        Ok(true)
    }

    fn gather_at<T: Plain>(&mut self, value: T, next_phase: Option<u64>) -> Result<Vec<T>> {
        const { assert!(size_of::<T>() > 0, "cannot gather a zero-sized type") };
        let contributions = self.sync().barrier(value.as_bytes(), next_phase)?;
        let chunks = contributions.chunks(size_of::<T>());
        let values: Vec<T> = chunks.flat_map(T::read_from_bytes).collect();
        if values.len() != self.count {
            return Err(TeamError::CollectiveMismatch.into());
        }
        Ok(values)
    }
}
