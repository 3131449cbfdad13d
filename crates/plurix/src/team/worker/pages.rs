//! A worker on pages that the stations of its team pass to each other: weak and sequential regions.

use plurix_memory::{
    Access, Arrival, Cell, CommonMemory, Exclusive, LockWord, Met, Number, Shared, ViewHandle,
    Wished,
};
use plurix_protocol::team::log::{Answer, Event};
use plurix_wire::message::PageRun;
use plurix_wire::{Rank, SyncId};

use super::super::TeamError;
use super::super::engine::{Core, Engine, at_barrier};
use super::super::logging::Recorder;
use super::super::steps::{Kind, Step, Stepper};
use super::super::waits::WaitClock;
use super::{Memory, Worker};
use crate::error::Result;
use crate::plain::Plain;
use crate::transaction::Slices;

/// What such a worker asks its station for.
pub(in super::super) struct OnPages<'t> {
    pub(in super::super) engine: &'t Engine,
    pub(in super::super) view: ViewHandle,
    /// Its place among the workers at its station,
    pub(in super::super) place: usize,
    /// of whom there are so many.
    pub(in super::super) crew: usize,
    pub(in super::super) waits: WaitClock<'t>,
    /// It waits for recovery lines.
    pub(in super::super) holds_up: bool,
    /// How it takes steps, if the team has transactional regions.
    pub(in super::super) stepper: Option<Stepper<'t>>,
    /// The one that it is in, which works on them.
    pub(in super::super) within: Option<Step<'t>>,
    /// What does all that it does with others, if its station keeps a log.
    pub(in super::super) recorder: Option<Recorder<'t>>,
}

impl<'t> OnPages<'t> {
    /// What has the team's transactional regions.
    pub(super) fn heap(&self) -> Result<&Slices<'t>> {
        let step = self.within.as_ref().ok_or(TeamError::OutsideStep)?;
        step.is(Kind::Heap)?;
        Ok(&step.slices)
    }

    /// Something is changed that a transaction cannot take back.
    pub(super) fn changes(&self) -> Result<()> {
        let step = self.within.as_ref();
        step.map_or(Ok(()), |step| step.is(Kind::Pages))
    }

    /// Lets `worker`, whose memory this is, take a step.
    pub(super) fn step<R>(
        &self,
        worker: &Worker<'_>,
        mut step: impl FnMut(&Worker<'_>) -> Result<R>,
    ) -> Result<R> {
        let Some(stepper) = &self.stepper else {
            return step(worker);
        };
        let epoch = self.engine.with(|core| core.lines.epoch);
        stepper.run(epoch, self, |slices, pages| {
            let worker = Worker {
                index: worker.index,
                count: worker.count,
                waits: pages.waits,
                memory: Memory::Pages(OnPages {
                    engine: pages.engine,
                    view: pages.view.clone(),
                    place: pages.place,
                    crew: pages.crew,
                    waits: pages.waits,
                    holds_up: pages.holds_up,
                    stepper: None,
                    within: Some(Step::new(slices)),
                    // It has a lock.
                    recorder: None,
                }),
            };
            let result = step(&worker);
            match worker.memory {
                Memory::Pages(OnPages {
                    within: Some(step), ..
                }) => (result, step.slices),
                _ => unreachable!("it was made of that"),
            }
        })
    }

    pub(super) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<Shared<'_, T>> {
        Ok(self.view.slice(offset, count)?)
    }

    pub(super) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        self.stores(offset, (count * size_of::<T>()) as u64)?;
        Ok(self.view.slice_mut(offset, count)?)
    }

    /// Some bytes are about to be changed, outside of transactions.
    pub(super) fn stores(&self, offset: u64, length: u64) -> Result<()> {
        self.changes()?;
        if let Some(recorder) = &self.recorder {
            recorder.lends(offset..offset + length);
        }
        Ok(())
    }

    /// The worker may see what others do at the same time.
    fn races(&self) -> Result<()> {
        self.recorder.as_ref().map_or(Ok(()), Recorder::races)
    }

    /// Has the recorder do something, for which the worker waits.
    fn wait_by(&self, recorder: &Recorder<'_>, event: Event) -> Result<Answer> {
        self.waits.start();
        let answer = recorder.does(event)?;
        self.waits.stop();
        Ok(answer)
    }

    pub(super) fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>> {
        self.races()?;
        self.changes()?;
        Ok(self.view.cell(offset)?)
    }

    pub(super) fn prefetch(&self, pages: PageRun) -> Result<()> {
        let prefetched = self.engine.wait_for_worker(|core| {
            core.peer.prefetch(pages);
            Ok(Some(()))
        });
        Ok(prefetched?)
    }

    /// Waits until the worker can load from, or store to, these pages without a page fault.
    pub(super) fn open(&self, pages: PageRun, wants: Access) -> Result<()> {
        let opened = self.engine.wait_for_worker(|core| {
            let is_ready = core.peer.access_run(pages, wants)?;
            Ok(is_ready.then_some(()))
        });
        Ok(opened?)
    }

    pub(super) fn publish(&self, mut pages: Option<PageRun>) -> Result<()> {
        self.races()?;
        let published = self.engine.wait_for_worker(|core| {
            if let Some(pages) = pages.take() {
                core.peer.publish_run(pages);
            }
            Ok(core.peer.is_published().then_some(()))
        });
        Ok(published?)
    }

    pub(super) fn refresh(&self, pages: PageRun) -> Result<()> {
        self.races()?;
        let refreshed = self.engine.tell(|peer| {
            peer.refresh_run(pages);
            Ok(())
        });
        Ok(refreshed?)
    }

    pub(super) fn raise(&self, flag: u32, value: u64) -> Result<()> {
        match &self.recorder {
            Some(recorder) => recorder.does(Event::Raise(SyncId(flag), value)).map(drop),
            None => Ok(self.engine.tell(|peer| peer.raise(SyncId(flag), value))?),
        }
    }

    pub(super) fn wait_raised(&self, flag: u32, least: u64) -> Result<()> {
        if let Some(recorder) = &self.recorder {
            return self
                .wait_by(recorder, Event::Await(SyncId(flag), least))
                .map(drop);
        }
        self.wait(|core| {
            let is_raised = core.peer.is_raised(SyncId(flag), least)?;
            Ok(is_raised.then_some(()))
        })
    }

    pub(super) fn lock(&self, lock: u32) -> Result<()> {
        if let Some(recorder) = &self.recorder {
            return self.wait_by(recorder, Event::Lock(SyncId(lock))).map(drop);
        }
        if let Some(common) = self.engine.common.get() {
            match common.try_lock(lock) {
                Wished::Taken => return Ok(()),
                Wished::GivenUp => return self.wait_for_common(common, lock),
                Wished::NoRoom => {}
            }
        }
        if self.is_quick(|core| core.peer.acquire_idle(SyncId(lock))) {
            return Ok(());
        }
        self.wait(|core| Ok(core.peer.acquire(SyncId(lock))?.then_some(())))
    }

    /// Waits for a lock that another worker has, of whichever station.
    fn wait_for_common(&self, common: &CommonMemory, lock: u32) -> Result<()> {
        self.wait_in_common(|has_failed| common.lock(lock, has_failed) == Wished::Taken)
    }

    /// Takes a lock that is a word of memory, if stations have that in common; returns whether they do.
    #[inline]
    pub(super) fn lock_word(&self, word: &LockWord) -> Result<bool> {
        if self.engine.common.get().is_none() {
            return Ok(false);
        }
        if !word.try_take() {
            self.wait_in_common(|has_failed| word.take(has_failed))?;
        }
        Ok(true)
    }

    /// Waits by `take` for what others have in common memory, as long as the team has not failed.
    fn wait_in_common(&self, take: impl FnOnce(&dyn Fn() -> bool) -> bool) -> Result<()> {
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
            return drop(recorder.does(Event::Unlock(SyncId(lock))));
        }
        let common = self.engine.common.get();
        if common.is_some_and(|common| common.unlock(lock)) {
            return;
        }
        if self.is_quick(|core| core.peer.leave_idle(SyncId(lock))) {
            return;
        }
        let _ = self.engine.tell(|peer| peer.unlock(SyncId(lock)));
    }

    /// Tries what concerns nobody but this worker: then no clock is read and nobody woken, which takes half the time.
    fn is_quick(&self, act: impl FnOnce(&mut Core) -> bool) -> bool {
        self.crew == 1
            && self
                .engine
                .with(|core| core.failure().is_none() && act(core))
    }

    pub(super) fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        let counter = SyncId(counter);
        if let Some(recorder) = &self.recorder {
            return match recorder.does(Event::Add(counter, value))? {
                Answer::Before(before) => Ok(before),
                _ => unreachable!("a counter says what it was"),
            };
        }
        let mut ticket = None;
        let before = self.engine.wait_for_worker(|core| {
            let ticket = match ticket {
                Some(ticket) => ticket,
                None => *ticket.insert(core.peer.add(counter, value)?),
            };
            Ok(core.peer.before(ticket))
        });
        Ok(before?)
    }

    /// Comes to a barrier and brings some bytes; returns what all have brought, one after the other. The
    /// barrier may be a cut if it leads to the `next` phase. `who` of how many workers this is.
    pub(super) fn meet(
        &self,
        who: (usize, usize),
        bytes: &[u8],
        next: Option<u64>,
    ) -> Result<Vec<u8>> {
        if let Some(recorder) = &self.recorder {
            let (brings, ends_phase) = (bytes.to_vec().into(), next.is_some());
            return match self.wait_by(recorder, Event::Meet { brings, ends_phase })? {
                Answer::Brought(brought) => Ok(brought),
                _ => unreachable!("a barrier says what was brought"),
            };
        }
        if let Some(common) = self.engine.common.get()
            && let Some(brought) = self.meet_in_common(common, who, bytes, next)?
        {
            return Ok(brought);
        }
        let place = (self.place, self.crew);
        self.wait(at_barrier(|core| core.call_roll(place, bytes, next)))
    }

    /// As [`meet`](Self::meet), where no page and no message is needed for it: unless the barrier is to be a cut.
    fn meet_in_common(
        &self,
        common: &CommonMemory,
        (worker, count): (usize, usize),
        bytes: &[u8],
        next: Option<u64>,
    ) -> Result<Option<Vec<u8>>> {
        let arrival = Arrival {
            worker,
            count,
            kind: next.is_some().into(),
            is_apart: next.is_some() && worker == 0 && self.is_line_due(),
            bytes,
        };
        self.waits.start();
        let has_failed = || self.engine.with(|core| core.failure().is_some());
        let met = common.meet(&arrival, has_failed);
        self.waits.stop();
        match met {
            Met::Brought(all) => Ok(Some(all)),
            Met::Apart => Ok(None),
            Met::Disagreement => Err(TeamError::Disagreement.into()),
            // The engine says why.
            Met::GivenUp => Ok(self.engine.wait_for_worker(|_| Ok(Some(None)))?),
        }
    }

    /// Whether there would be a recovery line if the phase ended now, as far as this station decides.
    pub(super) fn is_line_due(&self) -> bool {
        let decides = |core: &mut Core| core.peer.rank() == Rank(0) && core.lines.is_due();
        self.engine.with(decides)
    }

    /// Whether its station's log needs a recovery line soon.
    pub(super) fn wants_line(&self) -> bool {
        self.recorder.as_ref().is_some_and(Recorder::is_nearly_full)
    }

    /// Waits for a recovery line, if workers do.
    pub(super) fn wait_for_line(&self) -> Result<()> {
        match self.holds_up {
            true => self.wait(|core| Ok((!core.lines.holds_up()).then_some(()))),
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
