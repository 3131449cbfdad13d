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
use super::transactional::Phase;
use super::waits::WaitClock;
use crate::error::{Error, ErrorKind, Result};
use crate::plain::Plain;
use crate::transaction::Slices;
pub(super) use pages::OnPages;
pub(super) use threads::{OnThreads, Room};

/// One worker of a team, which runs on one thread of one station.
///
/// Slices that it lends end before it meets others: to come to a [`barrier`](Self::barrier) or take a
/// [`lock`](Self::lock) needs the worker itself, which is borrowed as long as a slice lives.
///
/// In a [transactional](Consistency::Transactional) team a phase happens as a whole when it ends: what a worker has
/// written is seen by nobody before that. So it meets others, or takes a [step](Self::atomically) with them, only
/// before it writes anything ([`TeamError::WritesBefore`]). A phase may run more than once, and must do the same
/// each time: what it had from others within the phase it then has again.
///
/// In a team that has transactional regions beside others, these are used in [steps](Self::atomically) alone
/// ([`TeamError::OutsideStep`]), and such a step changes nothing else ([`TeamError::StepOfBoth`]).
pub struct Worker<'t> {
    pub(super) index: usize,
    pub(super) count: usize,
    pub(super) waits: WaitClock<'t>,
    pub(super) memory: Memory<'t>,
}

/// What a worker works on.
pub(super) enum Memory<'t> {
    /// Pages that the team's stations pass to each other.
    Pages(OnPages<'t>),
    /// The heap, by a transaction for each phase.
    Heap(Phase<'t>),
    /// Memory of this process alone.
    Threads(OnThreads<'t>),
}

/// What has a region.
enum Holder<'w, 't> {
    Pages(&'w OnPages<'t>),
    Heap(&'w Slices<'t>),
    Threads(&'w OnThreads<'t>),
}

impl<'t> Worker<'t> {
    fn holder<T: Plain>(&self, region: Region<T>) -> Result<Holder<'_, 't>> {
        Ok(match &self.memory {
            Memory::Pages(pages) if region.consistency() == Consistency::Transactional => {
                Holder::Heap(pages.heap()?)
            }
            Memory::Pages(pages) => Holder::Pages(pages),
            Memory::Heap(phase) => Holder::Heap(&phase.slices),
            Memory::Threads(threads) => Holder::Threads(threads),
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
    pub fn part(&self, len: usize) -> Range<usize> {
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
    pub fn abort(&self, why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        TeamError::Aborted(Arc::from(why.into())).into()
    }

    /// Lends part of a region, to be read. What others write there meanwhile may or may not be seen;
    /// a program without races does not look.
    ///
    /// # Errors
    /// [`ErrorKind::OutOfRegion`] if the range leaves the region; [`ErrorKind::Lent`] if another worker
    /// of this station writes to some of it.
    pub fn read<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<Shared<'_, T>> {
        let (offset, count) = locate(region, &range)?;
        match self.holder(region)? {
            Holder::Pages(pages) => pages.read(offset, count),
            Holder::Heap(slices) => slices.read(offset, count),
            Holder::Threads(threads) => {
                threads.told(Event::Read(offset, bytes_of::<T>(count)));
                Ok(threads.view.slice(offset, count)?)
            }
        }
    }

    /// Lends part of a region, to be changed.
    ///
    /// # Errors
    /// As [`read`](Self::read); [`ErrorKind::Lent`] also if another worker of this station reads some
    /// of it.
    pub fn write<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let (offset, count) = locate(region, &range)?;
        match self.holder(region)? {
            Holder::Pages(pages) => pages.write(offset, count),
            Holder::Heap(slices) => slices.write(offset, count),
            Holder::Threads(threads) => {
                threads.told(Event::Write(offset, bytes_of::<T>(count)));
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
    /// [`TeamError::NoCells`] if the region's model is neither sequential nor total store order;
    /// [`ErrorKind::Lent`] if a worker of this station has a slice of it; else as [`read`](Self::read).
    pub fn cell<T: Plain + Number>(&self, region: Region<T>, index: usize) -> Result<Cell<'_, T>> {
        let (offset, _) = locate(region, &(index..index.saturating_add(1)))?;
        match (&self.memory, region.consistency()) {
            (Memory::Pages(pages), model) if has_cells(model) => pages.cell(offset),
            (Memory::Threads(threads), model) if has_cells(model) => {
                threads.told(Event::Race(offset));
                Ok(threads.view.cell(offset)?)
            }
            (_, other) => Err(TeamError::NoCells(other).into()),
        }
    }

    /// As [`write`](Self::write), for a part of which all will be changed, in whatever order: all its pages are opened
    /// at once, where a page fault opens one, or some if the program walks through them.
    pub fn write_whole<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let part = self.write(region, range.clone())?;
        self.open(region, &range, Access::Write)?;
        Ok(part)
    }

    /// Asks for part of a region that will be needed soon, and does not wait for it.
    pub fn prefetch<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<()> {
        let (offset, count) = locate(region, &range)?;
        match (self.holder(region)?, region.pages(&range)) {
            (Holder::Pages(side), Some(pages)) => side.prefetch(pages)?,
            (Holder::Heap(slices), Some(_)) => slices.prefetch(offset, count * size_of::<T>()),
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
        if let Some(view) = self.racing(region) {
            let (offset, count) = locate(region, &range)?;
            self.told(Event::Read(offset, bytes_of::<T>(count)));
            self.open(region, &range, Access::Read)?;
            return Ok(view.load_into(offset, into.as_mut_bytes())?);
        }
        let part = self.read(region, range.clone())?;
        self.open(region, &range, Access::Read)?;
        into.copy_from_slice(&part);
        Ok(())
    }

    /// Sets part of a region, from value `start` on, to the values of `from`. What was there before is not read: in
    /// a transactional region two workers may write to one line so, where slices to be changed would clash. Of a
    /// sequential region it is allowed while others read and write there, as for [`read_into`](Self::read_into).
    pub fn write_from<T: Plain>(&self, region: Region<T>, start: usize, from: &[T]) -> Result<()> {
        let range = start..start.saturating_add(from.len());
        if let Holder::Heap(slices) = self.holder(region)? {
            let (offset, _) = locate(region, &range)?;
            return slices.overwrite(offset, from.as_bytes());
        }
        if let Some(view) = self.racing(region) {
            let (offset, count) = locate(region, &range)?;
            self.told(Event::Write(offset, bytes_of::<T>(count)));
            if let Memory::Pages(pages) = &self.memory {
                pages.stores(offset, bytes_of::<T>(count))?;
            }
            self.open(region, &range, Access::Write)?;
            return Ok(view.store_from(offset, from.as_bytes())?);
        }
        self.write_whole(region, range)?.copy_from_slice(from);
        Ok(())
    }

    fn told(&self, event: Event) {
        if let Memory::Threads(threads) = &self.memory {
            threads.told(event);
        }
    }

    /// In a step, something is changed that is not transactional.
    fn changes_pages(&self) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.changes(),
            _ => Ok(()),
        }
    }

    /// The memory of a region in which workers may race.
    fn racing<T: Plain>(&self, region: Region<T>) -> Option<&ViewHandle> {
        let view = match &self.memory {
            Memory::Pages(pages) => &pages.view,
            Memory::Threads(threads) => &threads.view,
            Memory::Heap(_) => return None,
        };
        has_cells(region.consistency()).then_some(view)
    }

    /// Waits until this worker can load from, or store to, part of a region without a page fault.
    fn open<T: Plain>(&self, region: Region<T>, range: &Range<usize>, wants: Access) -> Result<()> {
        match (self.holder(region)?, region.pages(range)) {
            (Holder::Pages(side), Some(pages)) => side.open(pages, wants),
            _ => Ok(()),
        }
    }

    /// Sends home what was stored to part of a region, and waits until it is there: from then on
    /// whoever [refreshes](Self::refresh) it sees that. For programs that order their accesses
    /// themselves.
    ///
    /// # Errors
    /// [`TeamError::NotInTransactions`] if the region is transactional; else as [`read`](Self::read).
    pub fn publish<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        locate(region, &range)?;
        match self.holder(region)? {
            Holder::Pages(pages) => pages.publish(region.pages(&range)),
            Holder::Heap(_) => Err(TeamError::NotInTransactions("publish").into()),
            Holder::Threads(_) => Ok(()),
        }
    }

    /// Forgets what this station has copied of part of a region: what is read next is what is at home.
    /// What was stored here and not published is sent home before.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn refresh<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        locate(region, &range)?;
        match (self.holder(region)?, region.pages(&range)) {
            (Holder::Pages(side), Some(pages)) => side.refresh(pages),
            (Holder::Heap(_), _) => Err(TeamError::NotInTransactions("refresh").into()),
            _ => Ok(()),
        }
    }

    /// Raises a flag of the team to `value`, if it is not as high already. Flags begin at zero; the
    /// number is the program's choice.
    pub fn raise(&mut self, flag: u32, value: u64) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.raise(flag, value),
            Memory::Heap(phase) => phase.raise(flag, value),
            Memory::Threads(threads) => {
                threads.raise(flag, value);
                Ok(())
            }
        }
    }

    /// Waits until a flag is `least` or higher, and then sees what whoever raised it had written before.
    pub fn wait_raised(&mut self, flag: u32, least: u64) -> Result<()> {
        match &self.memory {
            Memory::Pages(pages) => pages.wait_raised(flag, least),
            Memory::Heap(phase) => phase.wait_raised(flag, least),
            Memory::Threads(threads) => threads.wait_raised(flag, least),
        }
    }

    /// A barrier to which one worker brings a value, which all have afterwards.
    pub fn broadcast<T: Plain>(&mut self, from: usize, value: T) -> Result<T> {
        let values = self.gather(value)?;
        Ok(*values.get(from).ok_or(TeamError::Disagreement)?)
    }

    /// Waits until all workers of the team have come here. Then everybody sees what anybody has
    /// written before.
    pub fn barrier(&mut self) -> Result<()> {
        self.meet(&[], None).map(drop)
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

    /// The first phase that this worker computes in a team that goes on with phase `line`: a later one if its station has logged
    /// some. It is returned when the team has come there.
    pub(super) fn first_phase(&self, line: u64) -> Result<u64> {
        match &self.memory {
            Memory::Pages(OnPages {
                recorder: Some(recorder),
                ..
            }) => recorder.catch_up(),
            _ => Ok(line),
        }
    }

    /// The barrier behind a phase on shared pages, which may be a cut unless it was the last one. Each says
    /// whether it was; returns whether all say the same.
    pub(super) fn end_phase(&mut self, phase: u64, is_done: bool) -> Result<bool> {
        const IS_DONE: u64 = 1;
        const WANTS_LINE: u64 = 2;
        let next = (!is_done).then_some(phase + 1);
        let mut says = if is_done { IS_DONE } else { 0 };
        if matches!(&self.memory, Memory::Pages(pages) if pages.wants_line()) {
            says |= WANTS_LINE;
        }
        let all = self.gather_at(says, next)?;
        if let Memory::Pages(pages) = &self.memory {
            pages.wait_for_line()?;
            if all.iter().any(|says| says & WANTS_LINE != 0) {
                pages.engine.with(|core| core.lines.hurry());
            }
        }
        Ok(all.iter().all(|it| it & IS_DONE == says & IS_DONE))
    }

    fn gather_at<T: Plain>(&mut self, value: T, next: Option<u64>) -> Result<Vec<T>> {
        const { assert!(size_of::<T>() > 0, "a value has bytes") };
        let brought = self.meet(value.as_bytes(), next)?;
        let values: Vec<T> = brought
            .chunks(size_of::<T>())
            .filter_map(|bytes| T::read_from_bytes(bytes).ok())
            .collect();
        if values.len() == self.count {
            Ok(values)
        } else {
            Err(TeamError::Disagreement.into())
        }
    }

    fn meet(&mut self, bytes: &[u8], next: Option<u64>) -> Result<Vec<u8>> {
        match &self.memory {
            Memory::Pages(pages) => pages.meet((self.index, self.count), bytes, next),
            Memory::Heap(phase) => phase.meet(bytes),
            Memory::Threads(threads) => {
                threads.told(match next {
                    Some(_) => Event::EndPhase,
                    None => Event::Meet,
                });
                threads.meet(bytes)
            }
        }
    }

    /// Takes a lock: nobody else of the team has it until the guard is dropped, and what whoever had it
    /// before has written is seen. The number is the program's choice.
    ///
    /// # Errors
    /// [`TeamError::NotInTransactions`] in a transactional team, whose programs use
    /// [`atomically`](Self::atomically).
    pub fn lock(&mut self, lock: u32) -> Result<Locked<'_, 't>> {
        match &self.memory {
            Memory::Pages(pages) => pages.lock(lock)?,
            Memory::Heap(_) => return Err(TeamError::NotInTransactions("lock").into()),
            Memory::Threads(threads) => threads.lock(lock)?,
        }
        Ok(Locked { worker: self, lock })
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
        drop(Locked { worker: self, lock });
    }

    /// As [`acquire`](Self::acquire), of a lock that is a word of the team's memory: returns `false`, and does nothing, unless
    /// stations have that in [common](super::TeamOptions::common_memory). Recovery lines have such a lock as they have everything
    /// in that memory. The worker gives it back by [`LockWord::give_back`].
    pub fn acquire_word(&mut self, word: &LockWord) -> Result<bool> {
        match &self.memory {
            Memory::Pages(pages) => pages.lock_word(word),
            Memory::Heap(_) | Memory::Threads(_) => Ok(false),
        }
    }

    /// Whether all stations of the team have the same memory.
    #[must_use]
    pub fn has_common_memory(&self) -> bool {
        match &self.memory {
            Memory::Pages(pages) => pages.engine.common.get().is_some(),
            Memory::Heap(_) | Memory::Threads(_) => false,
        }
    }

    /// Whether there would be a recovery line if the phase ended now: so a program that must prepare itself for lines
    /// knows when to do it. At any but the first station it is `false`.
    #[must_use]
    pub fn is_line_due(&self) -> bool {
        match &self.memory {
            Memory::Pages(pages) => pages.is_line_due(),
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
        mut step: impl FnMut(&Worker<'_>) -> Result<R>,
    ) -> Result<R> {
        match &self.memory {
            Memory::Pages(_) | Memory::Threads(_) => {
                let locked = self.lock(lock)?;
                match &locked.memory {
                    Memory::Pages(pages) => pages.step(&locked, step),
                    Memory::Threads(threads) => threads.step(|| step(&locked)),
                    Memory::Heap(_) => unreachable!("it was another one"),
                }
            }
            Memory::Heap(phase) => phase.step(|memory| {
                let worker = Worker {
                    index: self.index,
                    count: self.count,
                    waits: memory.waits,
                    memory: Memory::Heap(memory),
                };
                let result = step(&worker);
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
        self.changes_pages()?;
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
pub struct Locked<'w, 't> {
    worker: &'w mut Worker<'t>,
    lock: u32,
}

impl<'t> Deref for Locked<'_, 't> {
    type Target = Worker<'t>;

    fn deref(&self) -> &Worker<'t> {
        self.worker
    }
}

impl DerefMut for Locked<'_, '_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.worker
    }
}

impl Drop for Locked<'_, '_> {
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
