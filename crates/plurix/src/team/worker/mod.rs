//! What a worker has: its part of the work, slices of the regions, and the means to meet others.

mod pages;
mod threads;

use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::time::Duration;

use plurix_memory::{Access, Cell, Exclusive, LockWord, Number, Shared, ViewHandle};
use plurix_protocol::team::Consistency;

use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::TeamError;
use super::region::Region;
use super::trace::Event;
use super::transactional::PhaseTransaction;
use super::wait_time::WaitClock;
use crate::error::{Error, ErrorKind, Result};
use crate::plain::Plain;
use crate::transaction::Slices;
pub(super) use pages::PageBackend;
pub(super) use threads::{ThreadBackend, ThreadSync};

/// One worker of a team, which runs on one thread of one station.
///
/// Slices that it lends end before it meets others: to come to a [`barrier`](Self::barrier) or take a
/// [`lock`](Self::lock) needs the worker itself, which is borrowed as long as a slice lives.
///
/// In a [transactional](Consistency::Transactional) team a phase happens as a whole when it ends: what a worker has
/// written is seen by nobody before that. So it meets others, or takes a [step](Self::atomically) with them, only
/// before it writes anything ([`TeamError::SyncAfterWrite`]). A phase may run more than once, and must do the same
/// each time: what it had from others within the phase it then has again.
///
/// In a team that has transactional regions beside others, these are used in [steps](Self::atomically) alone
/// ([`TeamError::OutsideAtomicSection`]), and such a step changes nothing else ([`TeamError::MixedAtomicSection`]).
pub struct Worker<'t> {
    pub(super) index: usize,
    pub(super) count: usize,
    pub(super) waits: WaitClock<'t>,
    pub(super) memory: Memory<'t>,
}

/// What a worker works on.
pub(super) enum Memory<'t> {
    /// Pages that the team's stations pass to each other.
    Pages(PageBackend<'t>),
    /// The heap, by a transaction for each phase.
    Heap(PhaseTransaction<'t>),
    /// Memory of this process alone.
    Threads(ThreadBackend<'t>),
}

/// What has a region.
enum Backing<'w, 't> {
    Pages(&'w PageBackend<'t>),
    Heap(&'w Slices<'t>),
    Threads(&'w ThreadBackend<'t>),
}

impl<'t> Worker<'t> {
    fn backing<T: Plain>(&self, region: Region<T>) -> Result<Backing<'_, 't>> {
        Ok(match &self.memory {
            Memory::Pages(pages) if region.consistency() == Consistency::Transactional => {
                Backing::Heap(pages.heap()?)
            }
            Memory::Pages(pages) => Backing::Pages(pages),
            Memory::Heap(phase) => Backing::Heap(&phase.slices),
            Memory::Threads(threads) => Backing::Threads(threads),
        })
    }

    /// Which worker it is, from 0.
    #[must_use]
    pub fn index(&self) -> usize {
        self.index
    }

    /// How many workers the team has.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// This worker's part of `len` things: blocks of equal size, the first for the first worker.
    #[must_use]
    pub fn chunk(&self, len: usize) -> Range<usize> {
        let begin = |index| (len as u128 * index as u128 / self.count as u128) as usize;
        begin(self.index)..begin(self.index + 1)
    }

    /// How long it has waited at barriers and for locks so far.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waits.waited()
    }

    /// Makes an error of the program's own; return it from the phase, and the team ends with it.
    #[must_use]
    pub fn abort(&self, reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        TeamError::Aborted(Arc::from(reason.into())).into()
    }

    /// Lends part of a region, to be read. What others write there meanwhile may or may not be seen;
    /// a program without races does not look.
    ///
    /// # Errors
    /// [`ErrorKind::OutOfRegion`] if the range leaves the region; [`ErrorKind::AlreadyBorrowed`] if another worker
    /// of this station writes to some of it.
    pub fn read<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<Shared<'_, T>> {
        let (offset, count) = locate(region, &range)?;
        match self.backing(region)? {
            Backing::Pages(pages) => pages.read(offset, count),
            Backing::Heap(slices) => slices.read(offset, count),
            Backing::Threads(threads) => {
                threads.trace(Event::Read(offset, bytes_of::<T>(count)));
                Ok(threads.view.slice(offset, count)?)
            }
        }
    }

    /// Lends part of a region, to be changed.
    ///
    /// # Errors
    /// As [`read`](Self::read); [`ErrorKind::AlreadyBorrowed`] also if another worker of this station reads some
    /// of it.
    pub fn write<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let (offset, count) = locate(region, &range)?;
        match self.backing(region)? {
            Backing::Pages(pages) => pages.write(offset, count),
            Backing::Heap(slices) => slices.write(offset, count),
            Backing::Threads(threads) => {
                threads.trace(Event::Write(offset, bytes_of::<T>(count)));
                Ok(threads.view.slice_mut(offset, count)?)
            }
        }
    }

    /// A number of a sequential region, which workers of all stations may load and store at any time, with no barrier
    /// and no lock: all see the same order of that.
    ///
    /// ```no_run
    /// # use plurix::team::{Region, Worker};
    /// # fn phase(worker: &Worker<'_>, next: Region<u64>) -> plurix::Result<()> {
    /// let mine = worker.cell(next, 0)?.fetch_add(1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`TeamError::CellsUnsupported`] if the region's model is neither sequential nor total store order;
    /// [`ErrorKind::AlreadyBorrowed`] if a worker of this station has a slice of it; else as [`read`](Self::read).
    pub fn cell<T: Plain + Number>(&self, region: Region<T>, index: usize) -> Result<Cell<'_, T>> {
        let (offset, _) = locate(region, &(index..index.saturating_add(1)))?;
        match (&self.memory, region.consistency()) {
            (Memory::Pages(pages), model) if has_cells(model) => pages.cell(offset),
            (Memory::Threads(threads), model) if has_cells(model) => {
                threads.trace(Event::RacyAccess(offset));
                Ok(threads.view.cell(offset)?)
            }
            (_, other) => Err(TeamError::CellsUnsupported(other).into()),
        }
    }

    /// As [`write`](Self::write), for a part of which all will be changed, in whatever order: all its pages are opened
    /// at once, where a page fault opens one, or some if the program walks through them.
    pub fn write_prefaulted<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let slice = self.write(region, range.clone())?;
        self.prefault(region, &range, Access::Write)?;
        Ok(slice)
    }

    /// Asks for part of a region that will be needed soon, and does not wait for it.
    pub fn prefetch<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<()> {
        let (offset, count) = locate(region, &range)?;
        match (self.backing(region)?, region.pages(&range)) {
            (Backing::Pages(memory), Some(pages)) => memory.prefetch(pages)?,
            (Backing::Heap(slices), Some(_)) => slices.prefetch(offset, count * size_of::<T>()),
            _ => {}
        }
        Ok(())
    }

    /// Copies part of a region, from value `start` on, as far as `into` is long. All pages are asked for
    /// at once, which no page fault could do.
    ///
    /// Of a sequential region that is allowed while others write there: each word of 8 bytes is as some store has left
    /// it, and none is older than one before it.
    pub fn read_into<T: Plain>(
        &self,
        region: Region<T>,
        start: usize,
        into: &mut [T],
    ) -> Result<()> {
        let range = start..start.saturating_add(into.len());
        if let Some(view) = self.racy_view(region) {
            let (offset, count) = locate(region, &range)?;
            self.trace(Event::Read(offset, bytes_of::<T>(count)));
            self.prefault(region, &range, Access::Read)?;
            return Ok(view.load_into(offset, into.as_mut_bytes())?);
        }
        let slice = self.read(region, range.clone())?;
        self.prefault(region, &range, Access::Read)?;
        into.copy_from_slice(&slice);
        Ok(())
    }

    /// Sets part of a region, from value `start` on, to the values of `from`. What was there before is not read: in
    /// a transactional region two workers may write to one line so, where slices to be changed would clash. Of a
    /// sequential region it is allowed while others read and write there, as for [`read_into`](Self::read_into).
    pub fn write_from<T: Plain>(&self, region: Region<T>, start: usize, from: &[T]) -> Result<()> {
        let range = start..start.saturating_add(from.len());
        if let Backing::Heap(slices) = self.backing(region)? {
            let (offset, _) = locate(region, &range)?;
            return slices.overwrite(offset, from.as_bytes());
        }
        if let Some(view) = self.racy_view(region) {
            let (offset, count) = locate(region, &range)?;
            self.trace(Event::Write(offset, bytes_of::<T>(count)));
            if let Memory::Pages(pages) = &self.memory {
                pages.note_write(offset, bytes_of::<T>(count))?;
            }
            self.prefault(region, &range, Access::Write)?;
            return Ok(view.store_from(offset, from.as_bytes())?);
        }
        self.write_prefaulted(region, range)?.copy_from_slice(from);
        Ok(())
    }

    fn trace(&self, event: Event) {
        if let Memory::Threads(threads) = &self.memory {
            threads.trace(event);
        }
    }

    /// In a step, something is changed that is not transactional.
    fn note_side_effect(&self) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.note_side_effect(),
            _ => Ok(()),
        }
    }

    /// The memory of a region in which workers may race.
    fn racy_view<T: Plain>(&self, region: Region<T>) -> Option<&ViewHandle> {
        let view = match &self.memory {
            Memory::Pages(pages) => &pages.view,
            Memory::Threads(threads) => &threads.view,
            Memory::Heap(_) => return None,
        };
        has_cells(region.consistency()).then_some(view)
    }

    /// Waits until this worker can load from, or store to, part of a region without a page fault.
    fn prefault<T: Plain>(
        &self,
        region: Region<T>,
        range: &Range<usize>,
        access: Access,
    ) -> Result<()> {
        match (self.backing(region)?, region.pages(range)) {
            (Backing::Pages(memory), Some(pages)) => memory.prefault(pages, access),
            _ => Ok(()),
        }
    }

    /// Sends home what was stored to part of a region, and waits until it is there: from then on
    /// whoever [refreshes](Self::refresh) it sees that. For programs that order their accesses
    /// themselves.
    ///
    /// # Errors
    /// [`TeamError::UnsupportedInTransactions`] if the region is transactional; else as [`read`](Self::read).
    pub fn publish<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        locate(region, &range)?;
        match self.backing(region)? {
            Backing::Pages(pages) => pages.publish(region.pages(&range)),
            Backing::Heap(_) => Err(TeamError::UnsupportedInTransactions("publish").into()),
            Backing::Threads(_) => Ok(()),
        }
    }

    /// Forgets what this station has copied of part of a region: what is read next is what is at home.
    /// What was stored here and not published is sent home before.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn refresh<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        locate(region, &range)?;
        match (self.backing(region)?, region.pages(&range)) {
            (Backing::Pages(memory), Some(pages)) => memory.refresh(pages),
            (Backing::Heap(_), _) => Err(TeamError::UnsupportedInTransactions("refresh").into()),
            _ => Ok(()),
        }
    }

    /// Raises a flag of the team to `value`, if it is not as high already. Flags begin at zero; the
    /// number is the program's choice.
    pub fn set_flag(&mut self, flag: u32, value: u64) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.set_flag(flag, value),
            Memory::Heap(phase) => phase.set_flag(flag, value),
            Memory::Threads(threads) => {
                threads.set_flag(flag, value);
                Ok(())
            }
        }
    }

    /// Waits until a flag is `min_value` or higher, and then sees what whoever raised it had written before.
    pub fn wait_flag(&mut self, flag: u32, min_value: u64) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.wait_flag(flag, min_value),
            Memory::Heap(phase) => phase.wait_flag(flag, min_value),
            Memory::Threads(threads) => threads.wait_flag(flag, min_value),
        }
    }

    /// A barrier to which one worker brings a value, which all have afterwards.
    pub fn broadcast<T: Plain>(&mut self, from: usize, value: T) -> Result<T> {
        let values = self.gather(value)?;
        Ok(*values.get(from).ok_or(TeamError::CollectiveMismatch)?)
    }

    /// Waits until all workers of the team have come here. Then everybody sees what anybody has
    /// written before.
    pub fn barrier(&mut self) -> Result<()> {
        self.barrier_with(&[], None).map(drop)
    }

    /// A barrier to which each worker brings a value; folds them in the workers' order, so that all
    /// have the same result, whoever came first.
    pub fn reduce<T: Plain>(&mut self, value: T, fold: impl Fn(T, T) -> T) -> Result<T> {
        let values = self.gather(value)?;
        let result = values.into_iter().reduce(fold);
        Ok(result.expect("this worker has brought one"))
    }

    /// A barrier to which each worker brings a value; returns all of them, by worker.
    pub fn gather<T: Plain>(&mut self, value: T) -> Result<Vec<T>> {
        self.gather_at(value, None)
    }

    /// The first phase that this worker computes in a team that goes on with phase `checkpoint_phase`: a later one if its station has logged
    /// some. It is returned when the team has come there.
    pub(super) fn first_phase(&self, checkpoint_phase: u64) -> Result<u64> {
        match &self.memory {
            Memory::Pages(PageBackend {
                recorder: Some(recorder),
                ..
            }) => recorder.catch_up(),
            _ => Ok(checkpoint_phase),
        }
    }

    /// The barrier behind a phase on shared pages, which may be a cut unless it was the last one. Each says
    /// whether it was; returns whether all say the same.
    pub(super) fn end_phase(&mut self, phase: u64, is_done: bool) -> Result<bool> {
        const IS_DONE: u64 = 1;
        const WANTS_CHECKPOINT: u64 = 2;
        let next_phase = (!is_done).then_some(phase + 1);
        let mut status = if is_done { IS_DONE } else { 0 };
        if matches!(&self.memory, Memory::Pages(pages) if pages.wants_checkpoint()) {
            status |= WANTS_CHECKPOINT;
        }
        let all = self.gather_at(status, next_phase)?;
        if let Memory::Pages(pages) = &self.memory {
            pages.wait_for_checkpoint()?;
            if all.iter().any(|status| status & WANTS_CHECKPOINT != 0) {
                pages.engine.with(|core| core.checkpoints.request_early());
            }
        }
        Ok(all.iter().all(|it| it & IS_DONE == status & IS_DONE))
    }

    fn gather_at<T: Plain>(&mut self, value: T, next_phase: Option<u64>) -> Result<Vec<T>> {
        const { assert!(size_of::<T>() > 0, "a value has bytes") };
        let contributions = self.barrier_with(value.as_bytes(), next_phase)?;
        let values: Vec<T> = contributions
            .chunks(size_of::<T>())
            .filter_map(|bytes| T::read_from_bytes(bytes).ok())
            .collect();
        if values.len() == self.count {
            Ok(values)
        } else {
            Err(TeamError::CollectiveMismatch.into())
        }
    }

    fn barrier_with(&mut self, bytes: &[u8], next_phase: Option<u64>) -> Result<Vec<u8>> {
        match &self.memory {
            Memory::Pages(pages) => pages.barrier((self.index, self.count), bytes, next_phase),
            Memory::Heap(phase) => phase.barrier(bytes),
            Memory::Threads(threads) => {
                threads.trace(match next_phase {
                    Some(_) => Event::EndPhase,
                    None => Event::Barrier,
                });
                threads.barrier(bytes)
            }
        }
    }

    /// Takes a lock: nobody else of the team has it until the guard is dropped, and what whoever had it
    /// before has written is seen. The number is the program's choice.
    ///
    /// # Errors
    /// [`TeamError::UnsupportedInTransactions`] in a transactional team, whose programs use
    /// [`atomically`](Self::atomically).
    pub fn lock(&mut self, lock: u32) -> Result<LockGuard<'_, 't>> {
        match &self.memory {
            Memory::Pages(pages) => pages.lock(lock)?,
            Memory::Heap(_) => return Err(TeamError::UnsupportedInTransactions("lock").into()),
            Memory::Threads(threads) => threads.lock(lock)?,
        }
        Ok(LockGuard { worker: self, lock })
    }

    /// As [`lock`](Self::lock), without a guard: for languages that have none. The worker gives it back by
    /// [`release`](Self::release).
    pub fn acquire(&mut self, lock: u32) -> Result<()> {
        self.lock(lock).map(std::mem::forget)
    }

    /// Gives a lock back that this worker has [acquired](Self::acquire).
    ///
    /// # Panics
    /// If no worker of this station has it.
    pub fn release(&mut self, lock: u32) {
        drop(LockGuard { worker: self, lock });
    }

    /// As [`acquire`](Self::acquire), of a lock that is a word of the team's memory: returns `false`, and does nothing, unless
    /// stations have that in [common](super::TeamOptions::share_host_memory). Recovery lines have such a lock as they have everything
    /// in that memory. The worker gives it back by [`LockWord::unlock`].
    pub fn acquire_word(&mut self, word: &LockWord) -> Result<bool> {
        match &self.memory {
            Memory::Pages(pages) => pages.lock_word(word),
            Memory::Heap(_) | Memory::Threads(_) => Ok(false),
        }
    }

    /// Whether all stations of the team have the same memory.
    #[must_use]
    pub fn shares_host_memory(&self) -> bool {
        match &self.memory {
            Memory::Pages(pages) => pages.engine.host_memory.get().is_some(),
            Memory::Heap(_) | Memory::Threads(_) => false,
        }
    }

    /// Whether there would be a recovery line if the phase ended now: so a program that must prepare itself for lines
    /// knows when to do it. At any but the first station it is `false`.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        match &self.memory {
            Memory::Pages(pages) => pages.checkpoint_due(),
            Memory::Heap(_) | Memory::Threads(_) => false,
        }
    }

    /// Does something with data that other workers change as well, as if nobody else did meanwhile: under the lock
    /// of this number in weak and sequential regions, and in transactional ones as a transaction of its own, which
    /// runs again if another one was faster. So `step` must have no effects but what it writes to regions, and
    /// what is only touched in such steps, between two barriers, is touched in those of the same number.
    ///
    /// In a team with regions of both kinds a step has the lock and is a transaction. Those that shall not wait for each
    /// other, as they most often change different parts of a transactional region, have different numbers.
    ///
    /// ```no_run
    /// # use plurix::team::{Region, Worker};
    /// # fn phase(worker: &mut Worker<'_>, sum: Region<f64>, mine: f64) -> plurix::Result<()> {
    /// let sum_so_far = worker.atomically(0, |worker| {
    ///     let mut sum = worker.write(sum, 0..1)?;
    ///     sum[0] += mine;
    ///     Ok(sum[0])
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// What `step` returns.
    pub fn atomically<R: FromBytes + IntoBytes + Immutable>(
        &mut self,
        lock: u32,
        mut section: impl FnMut(&Worker<'_>) -> Result<R>,
    ) -> Result<R> {
        match &self.memory {
            Memory::Pages(_) | Memory::Threads(_) => {
                let locked = self.lock(lock)?;
                match &locked.memory {
                    Memory::Pages(pages) => pages.atomic_section(&locked, section),
                    Memory::Threads(threads) => threads.atomic_section(|| section(&locked)),
                    Memory::Heap(_) => unreachable!("it was another one"),
                }
            }
            Memory::Heap(phase) => phase.atomic_section(|memory| {
                let worker = Worker {
                    index: self.index,
                    count: self.count,
                    waits: memory.waits,
                    memory: Memory::Heap(memory),
                };
                let result = section(&worker);
                let Memory::Heap(memory) = worker.memory else {
                    unreachable!("it was made of that")
                };
                (result, memory)
            }),
        }
    }

    /// Adds to a counter of the team, which begins at zero, and returns what it was before. It orders
    /// nothing else: what others have written is not seen by that. The number is the program's choice.
    pub fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        self.note_side_effect()?;
        match &self.memory {
            Memory::Pages(pages) => pages.fetch_add(counter, value),
            Memory::Heap(phase) => phase.fetch_add(counter, value),
            Memory::Threads(threads) => Ok(threads.fetch_add(counter, value)),
        }
    }
}

fn bytes_of<T>(count: usize) -> u64 {
    (count * size_of::<T>()) as u64
}

fn locate<T: Plain>(region: Region<T>, range: &Range<usize>) -> Result<(u64, usize)> {
    let located = region.locate(range);
    located.ok_or_else(|| {
        let (start, end, len) = (range.start, range.end, region.len());
        ErrorKind::OutOfRegion { start, end, len }.into()
    })
}

/// A worker that has a lock, until this is dropped.
pub struct LockGuard<'w, 't> {
    worker: &'w mut Worker<'t>,
    lock: u32,
}

impl<'t> Deref for LockGuard<'_, 't> {
    type Target = Worker<'t>;

    fn deref(&self) -> &Worker<'t> {
        self.worker
    }
}

impl DerefMut for LockGuard<'_, '_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.worker
    }
}

impl Drop for LockGuard<'_, '_> {
    fn drop(&mut self) {
        match &self.worker.memory {
            Memory::Pages(pages) => pages.unlock(self.lock),
            Memory::Threads(threads) => threads.unlock(self.lock),
            Memory::Heap(_) => {}
        }
    }
}

/// Whether workers may race in regions of this model.
fn has_cells(model: Consistency) -> bool {
    matches!(
        model,
        Consistency::Sequential | Consistency::TotalStoreOrder
    )
}
