//! Locks, barriers, flags and counters through the team protocol.

use plurix_wire::SyncId;

use super::Synchronizer;
use crate::error::Result;
use crate::team::TeamError;
use crate::team::engine::{Core, Engine, at_barrier};
use crate::team::statistics::wait_time::WaitClock;

/// Synchronizes a worker through its station's engine.
pub(super) struct ProtocolSync<'t> {
    pub(super) engine: &'t Engine,
    pub(super) waits: WaitClock<'t>,
    /// The index of the worker among this station's workers.
    pub(super) local_index: usize,
    /// Number of workers on this station.
    pub(super) local_count: usize,
}

impl ProtocolSync<'_> {
    /// Tries an operation that involves no other worker or station. Skipping the clock read and the
    /// wake-ups halves its cost.
    fn try_fast_path(&self, act: impl FnOnce(&mut Core) -> bool) -> bool {
        let act = |core: &mut Core| core.failure.is_none() && act(core);
        self.local_count == 1 && self.engine.with(act)
    }

    /// Waits until `ready` returns a value, and counts the time as wait time.
    fn wait<R>(&self, ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>) -> Result<R> {
        Ok(self.waits.time(|| self.engine.wait_for_worker(ready))?)
    }
}

impl Synchronizer for ProtocolSync<'_> {
    fn lock(&self, lock: u32) -> Result<()> {
        if self.try_fast_path(|core| core.peer.try_acquire_local(SyncId(lock))) {
            return Ok(());
        }
        self.wait(|core| Ok(core.peer.acquire(SyncId(lock))?.then_some(())))
    }

    fn unlock(&self, lock: u32) {
        if !self.try_fast_path(|core| core.peer.try_unlock_local(SyncId(lock))) {
            let _ = self.engine.with_peer(|peer| peer.unlock(SyncId(lock)));
        }
    }

    fn barrier(&self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>> {
        let position = (self.local_index, self.local_count);
        let arrive = |core: &mut Core| core.arrive_at_barrier(position, bytes, next_phase);
        self.wait(at_barrier(arrive))
    }

    fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        let flag = SyncId(flag);
        Ok(self.engine.with_peer(|peer| peer.set_flag(flag, value))?)
    }

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        self.wait(|core| Ok(core.peer.poll_flag(SyncId(flag), min_value)?.then_some(())))
    }

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        let mut ticket = None;
        let before = self.engine.wait_for_worker(|core| {
            let ticket = match ticket {
                Some(ticket) => ticket,
                None => *ticket.insert(core.peer.add(SyncId(counter), value)?),
            };
            Ok(core.peer.take_previous_value(ticket))
        });
        Ok(before?)
    }
}
