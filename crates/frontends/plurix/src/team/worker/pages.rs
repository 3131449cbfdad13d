//! The worker backend for page-based regions (weak, sequential and total store order).

use plurix_memory::{
    Access, Arrival, BarrierResult, Cell, Exclusive, HostMemory, LockResult, LockWord, Number,
    Shared, ViewHandle,
};
use plurix_protocol::team::message_log::{Event, EventResult};
use plurix_wire::message::PageRange;
use plurix_wire::{Rank, SyncId};

use super::super::TeamError;
use super::super::engine::{Core, Engine, at_barrier};
use super::CurrentSection;
use crate::error::Result;
use crate::plain::Plain;
use crate::team::recovery::message_logging::Recorder;
use crate::team::statistics::wait_time::WaitClock;

/// A worker's handle to its station's engine and memory view.
pub(in super::super) struct PageBackend<'t> {
    pub(in super::super) engine: &'t Engine,
    pub(in super::super) view: ViewHandle,
    /// The index of the worker among this station's workers.
    pub(in super::super) local_index: usize,
    /// Number of workers on this station.
    pub(in super::super) local_count: usize,
    pub(in super::super) waits: WaitClock<'t>,
    /// Set if checkpoints are blocking.
    pub(in super::super) waits_for_checkpoints: bool,
    /// Set if the team has transactional regions.
    pub(in super::super) section: Option<CurrentSection>,
    /// Performs all synchronization operations if message logging is enabled.
    pub(in super::super) recorder: Option<Recorder<'t>>,
}

impl PageBackend<'_> {
    pub(super) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<Shared<'_, T>> {
        Ok(self.view.slice(offset, count)?)
    }

    pub(super) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        self.note_write(offset, (count * size_of::<T>()) as u64);
        Ok(self.view.slice_mut(offset, count)?)
    }

    /// Records that a byte range is about to be written, if message logging is enabled.
    pub(super) fn note_write(&self, offset: u64, length: u64) {
        if let Some(recorder) = &self.recorder {
            recorder.record_borrow(offset..offset + length);
        }
    }

    /// Records a racy access if message logging is enabled.
    fn note_race(&self) -> Result<()> {
        self.recorder.as_ref().map_or(Ok(()), Recorder::record_race)
    }

    /// Performs a blocking operation through the message log, and counts the time as wait time.
    fn perform_logged(&self, recorder: &Recorder<'_>, event: Event) -> Result<EventResult> {
        self.waits.start();
        let response = recorder.perform(event)?;
        self.waits.stop();
        Ok(response)
    }

    pub(super) fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>> {
        self.note_race()?;
        Ok(self.view.cell(offset)?)
    }

    pub(super) fn prefetch(&self, pages: PageRange) -> Result<()> {
        let prefetched = self.engine.wait_for_worker(|core| {
            core.peer.prefetch(pages);
            Ok(Some(()))
        });
        Ok(prefetched?)
    }

    /// Waits until `pages` can be accessed without a page fault.
    pub(super) fn prefault(&self, pages: PageRange, access: Access) -> Result<()> {
        let result = self.engine.wait_for_worker(|core| {
            let is_ready = core.peer.access_range(pages, access)?;
            Ok(is_ready.then_some(()))
        });
        Ok(result?)
    }

    pub(super) fn publish(&self, mut pages: Option<PageRange>) -> Result<()> {
        self.note_race()?;
        let published = self.engine.wait_for_worker(|core| {
            if let Some(pages) = pages.take() {
                core.peer.flush_range(pages);
            }
            Ok(core.peer.is_flushed().then_some(()))
        });
        Ok(published?)
    }

    pub(super) fn refresh(&self, pages: PageRange) -> Result<()> {
        self.note_race()?;
        let refreshed = self.engine.with_peer(|peer| {
            peer.refresh_range(pages);
            Ok(())
        });
        Ok(refreshed?)
    }

    pub(super) fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        match &self.recorder {
            Some(recorder) => recorder
                .perform(Event::SetFlag(SyncId(flag), value))
                .map(drop),
            None => Ok(self
                .engine
                .with_peer(|peer| peer.set_flag(SyncId(flag), value))?),
        }
    }

    pub(super) fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        if let Some(recorder) = &self.recorder {
            return self
                .perform_logged(recorder, Event::WaitFlag(SyncId(flag), min_value))
                .map(drop);
        }
        self.wait(|core| {
            let is_set = core.peer.poll_flag(SyncId(flag), min_value)?;
            Ok(is_set.then_some(()))
        })
    }

    pub(super) fn lock(&self, lock: u32) -> Result<()> {
        if let Some(recorder) = &self.recorder {
            return self
                .perform_logged(recorder, Event::Lock(SyncId(lock)))
                .map(drop);
        }
        if let Some(memory) = self.engine.host_memory.get() {
            match memory.try_lock(lock) {
                LockResult::Acquired => return Ok(()),
                LockResult::Busy => return self.wait_for_host_lock(memory, lock),
                LockResult::TableFull => {}
            }
        }
        if self.try_fast_path(|core| core.peer.try_acquire_local(SyncId(lock))) {
            return Ok(());
        }
        self.wait(|core| Ok(core.peer.acquire(SyncId(lock))?.then_some(())))
    }

    /// Waits for a contended lock in host-shared memory.
    fn wait_for_host_lock(&self, memory: &HostMemory, lock: u32) -> Result<()> {
        self.wait_in_host_memory(|has_failed| memory.lock(lock, has_failed) == LockResult::Acquired)
    }

    /// Acquires a lock word. Returns `false` if the stations do not share host memory.
    #[inline]
    pub(super) fn lock_word(&self, word: &LockWord) -> Result<bool> {
        if self.engine.host_memory.get().is_none() {
            return Ok(false);
        }
        if !word.try_lock() {
            self.wait_in_host_memory(|has_failed| word.lock(has_failed))?;
        }
        Ok(true)
    }

    /// Blocks in `take` until it acquires a lock in host-shared memory or the team fails.
    fn wait_in_host_memory(&self, take: impl FnOnce(&dyn Fn() -> bool) -> bool) -> Result<()> {
        self.waits.start();
        let is_taken = take(&|| self.engine.with(|core| core.failure().is_some()));
        self.waits.stop();
        match is_taken {
            true => Ok(()),
            // The team has failed, and the engine returns the cause.
            false => Ok(self.engine.wait_for_worker(|_| Ok(Some(())))?),
        }
    }

    pub(super) fn unlock(&self, lock: u32) {
        // Errors are ignored. If the team has failed, the worker's next operation reports it.
        if let Some(recorder) = &self.recorder {
            return drop(recorder.perform(Event::Unlock(SyncId(lock))));
        }
        let memory = self.engine.host_memory.get();
        if memory.is_some_and(|memory| memory.unlock(lock)) {
            return;
        }
        if self.try_fast_path(|core| core.peer.try_unlock_local(SyncId(lock))) {
            return;
        }
        let _ = self.engine.with_peer(|peer| peer.unlock(SyncId(lock)));
    }

    /// Tries an operation that involves no other worker or station. Skipping the clock read and the
    /// wake-ups halves its cost.
    fn try_fast_path(&self, act: impl FnOnce(&mut Core) -> bool) -> bool {
        self.local_count == 1
            && self
                .engine
                .with(|core| core.failure().is_none() && act(core))
    }

    pub(super) fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        let counter = SyncId(counter);
        if let Some(recorder) = &self.recorder {
            return match recorder.perform(Event::Add(counter, value))? {
                EventResult::PreviousValue(before) => Ok(before),
                _ => unreachable!("a counter operation returns the previous value"),
            };
        }
        let mut ticket = None;
        let before = self.engine.wait_for_worker(|core| {
            let ticket = match ticket {
                Some(ticket) => ticket,
                None => *ticket.insert(core.peer.add(counter, value)?),
            };
            Ok(core.peer.take_previous_value(ticket))
        });
        Ok(before?)
    }

    /// Contributes `bytes` to a barrier, and returns the contributions of all workers,
    /// concatenated. A barrier with a `next_phase` may become a checkpoint barrier. `position` is
    /// the worker's index and the total number of workers.
    pub(super) fn barrier(
        &self,
        position: (usize, usize),
        bytes: &[u8],
        next_phase: Option<u64>,
    ) -> Result<Vec<u8>> {
        if let Some(recorder) = &self.recorder {
            let (contribution, ends_phase) = (bytes.to_vec().into(), next_phase.is_some());
            return match self.perform_logged(
                recorder,
                Event::Barrier {
                    contribution,
                    ends_phase,
                },
            )? {
                EventResult::Gathered(contributions) => Ok(contributions),
                _ => unreachable!("a barrier returns the contributions"),
            };
        }
        if let Some(memory) = self.engine.host_memory.get()
            && let Some(contributions) = self.host_barrier(memory, position, bytes, next_phase)?
        {
            return Ok(contributions);
        }
        let local_position = (self.local_index, self.local_count);
        self.wait(at_barrier(|core| {
            core.arrive_at_barrier(local_position, bytes, next_phase)
        }))
    }

    /// Like [`barrier`](Self::barrier), but in host-shared memory, without messages. Returns `None`
    /// for a checkpoint barrier, which must go through the protocol.
    fn host_barrier(
        &self,
        memory: &HostMemory,
        (worker, count): (usize, usize),
        bytes: &[u8],
        next_phase: Option<u64>,
    ) -> Result<Option<Vec<u8>>> {
        let arrival = Arrival {
            worker,
            count,
            kind: next_phase.is_some().into(),
            needs_fallback: next_phase.is_some() && worker == 0 && self.checkpoint_due(),
            bytes,
        };
        self.waits.start();
        let has_failed = || self.engine.with(|core| core.failure().is_some());
        let outcome = memory.barrier(&arrival, has_failed);
        self.waits.stop();
        match outcome {
            BarrierResult::Gathered(all) => Ok(Some(all)),
            BarrierResult::Fallback => Ok(None),
            BarrierResult::Mismatch => Err(TeamError::CollectiveMismatch.into()),
            // The team has failed, and the engine returns the cause.
            BarrierResult::Canceled => Ok(self.engine.wait_for_worker(|_| Ok(Some(None)))?),
        }
    }

    /// Returns whether this station is the coordinator and a checkpoint is due.
    pub(super) fn checkpoint_due(&self) -> bool {
        let is_due = |core: &mut Core| core.peer.rank() == Rank(0) && core.checkpoints.is_due();
        self.engine.with(is_due)
    }

    /// Returns whether this station's message log needs a checkpoint soon.
    pub(super) fn wants_checkpoint(&self) -> bool {
        self.recorder.as_ref().is_some_and(Recorder::is_nearly_full)
    }

    /// Waits for the current checkpoint to complete, if checkpoints are blocking.
    pub(super) fn wait_for_checkpoint(&self) -> Result<()> {
        match self.waits_for_checkpoints {
            true => self.wait(|core| Ok((!core.checkpoints.blocks_workers()).then_some(()))),
            false => Ok(()),
        }
    }

    /// Waits until `ready` returns a value, and counts the time as wait time.
    fn wait<R>(&self, ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>) -> Result<R> {
        self.waits.start();
        let found = self.engine.wait_for_worker(ready)?;
        self.waits.stop();
        Ok(found)
    }
}
