//! A worker on pages that the stations of its team pass to each other: weak and sequential regions.

use plurix_memory::{
    Access, Arrival, BarrierResult, Cell, Exclusive, HostMemory, LockResult, LockWord, Number,
    Shared, ViewHandle,
};
use plurix_protocol::team::message_log::{Event, EventResult};
use plurix_wire::message::PageRange;
use plurix_wire::{Rank, SyncId};

use super::super::TeamError;
use super::super::atomic_section::{AtomicSection, SectionKind, SectionRunner};
use super::super::engine::{Core, Engine, at_barrier};
use super::super::message_logging::Recorder;
use super::super::wait_time::WaitClock;
use super::{Memory, Worker};
use crate::error::Result;
use crate::plain::Plain;
use crate::transaction::Slices;

/// What such a worker asks its station for.
pub(in super::super) struct PageBackend<'t> {
    pub(in super::super) engine: &'t Engine,
    pub(in super::super) view: ViewHandle,
    /// Its place among the workers at its station,
    pub(in super::super) local_index: usize,
    /// of whom there are so many.
    pub(in super::super) local_count: usize,
    pub(in super::super) waits: WaitClock<'t>,
    /// It waits for recovery lines.
    pub(in super::super) waits_for_checkpoints: bool,
    /// How it takes steps, if the team has transactional regions.
    pub(in super::super) section_runner: Option<SectionRunner<'t>>,
    /// The one that it is in, which works on them.
    pub(in super::super) current_section: Option<AtomicSection<'t>>,
    /// What does all that it does with others, if its station keeps a log.
    pub(in super::super) recorder: Option<Recorder<'t>>,
}

impl<'t> PageBackend<'t> {
    /// What has the team's transactional regions.
    pub(super) fn heap(&self) -> Result<&Slices<'t>> {
        let section = self
            .current_section
            .as_ref()
            .ok_or(TeamError::OutsideAtomicSection)?;
        section.restrict_to(SectionKind::Heap)?;
        Ok(&section.slices)
    }

    /// Something is changed that a transaction cannot take back.
    pub(super) fn note_side_effect(&self) -> Result<()> {
        let section = self.current_section.as_ref();
        section.map_or(Ok(()), |section| section.restrict_to(SectionKind::Pages))
    }

    /// Lets `worker`, whose memory this is, take a step.
    pub(super) fn atomic_section<R>(
        &self,
        worker: &Worker<'_>,
        mut body: impl FnMut(&Worker<'_>) -> Result<R>,
    ) -> Result<R> {
        let Some(section_runner) = &self.section_runner else {
            return body(worker);
        };
        let phases = self.engine.with(|core| core.checkpoints.phases);
        section_runner.run(phases, self, |slices, pages| {
            let worker = Worker {
                index: worker.index,
                count: worker.count,
                waits: pages.waits,
                memory: Memory::Pages(PageBackend {
                    engine: pages.engine,
                    view: pages.view.clone(),
                    local_index: pages.local_index,
                    local_count: pages.local_count,
                    waits: pages.waits,
                    waits_for_checkpoints: pages.waits_for_checkpoints,
                    section_runner: None,
                    current_section: Some(AtomicSection::new(slices)),
                    // It has a lock.
                    recorder: None,
                }),
            };
            let result = body(&worker);
            match worker.memory {
                Memory::Pages(PageBackend {
                    current_section: Some(section),
                    ..
                }) => (result, section.slices),
                _ => unreachable!("it was made of that"),
            }
        })
    }

    pub(super) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<Shared<'_, T>> {
        Ok(self.view.slice(offset, count)?)
    }

    pub(super) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        self.note_write(offset, (count * size_of::<T>()) as u64)?;
        Ok(self.view.slice_mut(offset, count)?)
    }

    /// Some bytes are about to be changed, outside of transactions.
    pub(super) fn note_write(&self, offset: u64, length: u64) -> Result<()> {
        self.note_side_effect()?;
        if let Some(recorder) = &self.recorder {
            recorder.record_borrow(offset..offset + length);
        }
        Ok(())
    }

    /// The worker may see what others do at the same time.
    fn note_race(&self) -> Result<()> {
        self.recorder.as_ref().map_or(Ok(()), Recorder::record_race)
    }

    /// Has the recorder do something, for which the worker waits.
    fn perform_logged(&self, recorder: &Recorder<'_>, event: Event) -> Result<EventResult> {
        self.waits.start();
        let response = recorder.perform(event)?;
        self.waits.stop();
        Ok(response)
    }

    pub(super) fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>> {
        self.note_race()?;
        self.note_side_effect()?;
        Ok(self.view.cell(offset)?)
    }

    pub(super) fn prefetch(&self, pages: PageRange) -> Result<()> {
        let prefetched = self.engine.wait_for_worker(|core| {
            core.peer.prefetch(pages);
            Ok(Some(()))
        });
        Ok(prefetched?)
    }

    /// Waits until the worker can load from, or store to, these pages without a page fault.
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

    /// Waits for a lock that another worker has, of whichever station.
    fn wait_for_host_lock(&self, memory: &HostMemory, lock: u32) -> Result<()> {
        self.wait_in_host_memory(|has_failed| memory.lock(lock, has_failed) == LockResult::Acquired)
    }

    /// Takes a lock that is a word of memory, if stations have that in common; returns whether they do.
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

    /// Waits by `take` for what others have in common memory, as long as the team has not failed.
    fn wait_in_host_memory(&self, take: impl FnOnce(&dyn Fn() -> bool) -> bool) -> Result<()> {
        self.waits.start();
        let is_taken = take(&|| self.engine.with(|core| core.failure().is_some()));
        self.waits.stop();
        match is_taken {
            true => Ok(()),
            // The engine says why.
            false => Ok(self.engine.wait_for_worker(|_| Ok(Some(())))?),
        }
    }

    pub(super) fn unlock(&self, lock: u32) {
        // If the team cannot go on, the worker learns that from whatever it does next.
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

    /// Tries what concerns nobody but this worker: then no clock is read and nobody woken, which takes half the time.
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
                _ => unreachable!("a counter says what it was"),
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

    /// Comes to a barrier and brings some bytes; returns what all have brought, one after the other. The
    /// barrier may be a cut if it leads to the `next_phase` phase. `position` of how many workers this is.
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
                _ => unreachable!("a barrier says what was brought"),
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

    /// As [`barrier`](Self::barrier), where no page and no message is needed for it: unless the barrier is to be a cut.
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
            // The engine says why.
            BarrierResult::Canceled => Ok(self.engine.wait_for_worker(|_| Ok(Some(None)))?),
        }
    }

    /// Whether there would be a recovery line if the phase ended now, as far as this station decides.
    pub(super) fn checkpoint_due(&self) -> bool {
        let is_due = |core: &mut Core| core.peer.rank() == Rank(0) && core.checkpoints.is_due();
        self.engine.with(is_due)
    }

    /// Whether its station's log needs a recovery line soon.
    pub(super) fn wants_checkpoint(&self) -> bool {
        self.recorder.as_ref().is_some_and(Recorder::is_nearly_full)
    }

    /// Waits for a recovery line, if workers do.
    pub(super) fn wait_for_checkpoint(&self) -> Result<()> {
        match self.waits_for_checkpoints {
            true => self.wait(|core| Ok((!core.checkpoints.blocks_workers()).then_some(()))),
            false => Ok(()),
        }
    }

    /// Waits until `ready` returns something; that time counts as waited.
    fn wait<R>(&self, ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>) -> Result<R> {
        self.waits.start();
        let found = self.engine.wait_for_worker(ready)?;
        self.waits.stop();
        Ok(found)
    }
}
