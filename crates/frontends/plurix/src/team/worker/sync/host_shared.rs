//! Locks and barriers in host-shared memory, which need no messages.

use plurix_memory::{Arrival, BarrierResult, HostMemory, LockResult, LockWord};

use super::{ProtocolSync, Synchronizer};
use crate::error::Result;
use crate::team::TeamError;

/// Synchronizes a worker through the memory that all stations map.
pub(super) struct HostSharedSync<'t> {
    pub(super) memory: &'t HostMemory,
    /// The index of the worker in the team.
    pub(super) index: usize,
    /// Number of workers in the team.
    pub(super) count: usize,
    /// Handles flags, counters, checkpoint barriers, and locks that do not fit in the lock table.
    pub(super) protocol: ProtocolSync<'t>,
}

impl HostSharedSync<'_> {
    fn has_failed(&self) -> bool {
        self.protocol.engine.with(|core| core.failure().is_some())
    }

    /// Returns the team failure that canceled a wait in host-shared memory, as an error.
    fn failure(&self) -> Result<()> {
        Ok(self.protocol.engine.wait_for_worker(|_| Ok(Some(())))?)
    }

    /// Blocks in `take`, which returns `false` if the team failed before it acquired the lock.
    fn wait_for_lock(&self, take: impl FnOnce() -> bool) -> Result<()> {
        if self.protocol.waits.time(take) {
            return Ok(());
        }
        self.failure()
    }
}

impl Synchronizer for HostSharedSync<'_> {
    fn lock(&self, lock: u32) -> Result<()> {
        let take = || self.memory.lock(lock, || self.has_failed()) == LockResult::Acquired;
        match self.memory.try_lock(lock) {
            LockResult::Acquired => Ok(()),
            LockResult::Busy => self.wait_for_lock(take),
            LockResult::TableFull => self.protocol.lock(lock),
        }
    }

    fn unlock(&self, lock: u32) {
        if !self.memory.unlock(lock) {
            self.protocol.unlock(lock);
        }
    }

    fn lock_word(&self, word: &LockWord) -> Result<bool> {
        if !word.try_lock() {
            self.wait_for_lock(|| word.lock(|| self.has_failed()))?;
        }
        Ok(true)
    }

    fn barrier(&self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>> {
        let ProtocolSync { engine, waits, .. } = self.protocol;
        let arrival = Arrival {
            worker: self.index,
            count: self.count,
            kind: next_phase.is_some().into(),
            needs_fallback: next_phase.is_some() && self.index == 0 && engine.is_checkpoint_due(),
            bytes,
        };
        match waits.time(|| self.memory.barrier(&arrival, || self.has_failed())) {
            BarrierResult::Gathered(all) => return Ok(all),
            BarrierResult::Mismatch => return Err(TeamError::CollectiveMismatch.into()),
            BarrierResult::Canceled => self.failure()?,
            BarrierResult::Fallback => {}
        }
        self.protocol.barrier(bytes, next_phase)
    }

    fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        self.protocol.set_flag(flag, value)
    }

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        self.protocol.wait_flag(flag, min_value)
    }

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        self.protocol.fetch_add(counter, value)
    }
}
