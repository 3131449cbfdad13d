//! The [`Worker`] API: work partitioning, access to regions, and synchronization.

mod barrier;
mod deferred;
mod external;
mod locks;
mod mixed;
mod pages;
mod sync;
mod threads;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use plurix_memory::{Access, Cell, Exclusive, Number, Shared, ViewHandle};
use plurix_protocol::team::Consistency;

use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::TeamError;
use super::region::Region;
use super::statistics::wait_time::WaitClock;
use super::threads::trace::Event;
use super::transactional::PhaseTransaction;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::plain::Plain;
pub use deferred::DeferredWrite;
pub use external::{ExternalState, Registry};
pub use locks::LockGuard;
pub(super) use mixed::CurrentSection;
pub(super) use pages::PageBackend;
pub(super) use sync::{Synchronizer, select_synchronizer};
pub(super) use threads::{ThreadBackend, ThreadSync};

/// One worker of a team. It runs on one thread of one station.
///
/// Slices borrow the worker, while [`barrier`](Self::barrier) and [`lock`](Self::lock) need it
/// mutably, so no slice can be held across a synchronization point.
///
/// In a [transactional](Consistency::Transactional) team each phase commits atomically when it
/// ends, and its writes are invisible to other workers until then. A worker may therefore
/// synchronize or run an [atomic section](Self::atomically) only before the phase's first write
/// ([`TeamError::SyncAfterWrite`]). A phase may be retried and must be deterministic. A retry gets
/// the same results from its synchronization operations.
///
/// In a team that mixes transactional and other regions, transactional regions are accessible only
/// in [atomic sections](Self::atomically) ([`TeamError::OutsideAtomicSection`]).
pub struct Worker<'t> {
    pub(super) index: usize,
    pub(super) count: usize,
    pub(super) waits: WaitClock<'t>,
    pub(super) memory: Memory<'t>,
    pub(super) external: Registry,
}

pub(super) enum Memory<'t> {
    /// Pages that the DSM protocol transfers between stations.
    Pages(PageBackend<'t>),
    /// The heap, accessed in one transaction per phase.
    Heap(PhaseTransaction<'t>),
    /// Process-local memory.
    Threads(ThreadBackend<'t>),
}

impl<'t> Worker<'t> {
    pub(super) fn new(
        index: usize,
        count: usize,
        waits: WaitClock<'t>,
        memory: Memory<'t>,
    ) -> Self {
        Self {
            index,
            count,
            waits,
            memory,
            external: Registry::new(),
        }
    }

    /// Returns the transaction of a worker that was created with [`Memory::Heap`].
    pub(super) fn into_transaction(self) -> PhaseTransaction<'t> {
        let Memory::Heap(memory) = self.memory else {
            unreachable!("the worker was created with heap memory")
        };
        memory
    }

    pub(super) fn sync(&self) -> &dyn Synchronizer {
        match &self.memory {
            Memory::Pages(pages) => pages.sync,
            Memory::Heap(phase) => phase,
            Memory::Threads(threads) => threads,
        }
    }

    /// Returns the backend, after checking that the worker may access `region` now.
    fn backing<T: Plain>(&self, region: Region<T>) -> Result<&Memory<'t>> {
        if let Memory::Pages(pages) = &self.memory
            && region.consistency() == Consistency::Transactional
        {
            pages.open_transactional(None)?;
        }
        Ok(&self.memory)
    }

    /// Returns the index of this worker in the team, starting at 0.
    #[must_use]
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns the number of workers in the team.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Splits `0..len` into contiguous ranges of nearly equal size, in worker order, and returns
    /// this worker's range.
    #[must_use]
    pub fn chunk(&self, len: usize) -> Range<usize> {
        let begin = |index| (len as u128 * index as u128 / self.count as u128) as usize;
        begin(self.index)..begin(self.index + 1)
    }

    /// Returns the total time that this worker has waited at barriers and for locks.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waits.waited()
    }

    /// Wraps an application error. Returning it from a phase ends the team with that error.
    #[must_use]
    pub fn abort(&self, reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        TeamError::Aborted(Arc::from(reason.into())).into()
    }

    /// Borrows part of a region for reading. Concurrent writes by other stations are a data race,
    /// and may or may not be visible.
    ///
    /// # Errors
    /// [`ErrorKind::OutOfRegion`] if `range` is out of bounds; [`ErrorKind::AlreadyBorrowed`] if
    /// another worker of this station has mutably borrowed an overlapping range.
    pub fn read<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<Shared<'_, T>> {
        let (offset, count) = region.locate(&range)?;
        match self.backing(region)? {
            Memory::Pages(pages) => pages.read(offset, count),
            Memory::Heap(phase) => phase.slices.read(offset, count),
            Memory::Threads(threads) => {
                threads.trace(Event::Read(offset, bytes_of::<T>(count)));
                Ok(threads.view.slice(offset, count)?)
            }
        }
    }

    /// Borrows part of a region for writing.
    ///
    /// # Errors
    /// As [`read`](Self::read); also [`ErrorKind::AlreadyBorrowed`] if another worker of this
    /// station is reading an overlapping range.
    pub fn write<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let (offset, count) = region.locate(&range)?;
        match self.backing(region)? {
            Memory::Pages(pages) => {
                if region.consistency() == Consistency::Transactional {
                    pages.open_transactional(region.pages(&range))?;
                }
                pages.write(offset, count)
            }
            Memory::Heap(phase) => phase.slices.write(offset, count),
            Memory::Threads(threads) => {
                threads.trace(Event::Write(offset, bytes_of::<T>(count)));
                Ok(threads.view.slice_mut(offset, count)?)
            }
        }
    }

    /// Returns atomic access to one element of a sequential region. Any worker may load and store a
    /// cell at any time, without barriers or locks, and all workers observe the stores in the same
    /// order.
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
    /// [`TeamError::CellsUnsupported`] if the region has another consistency model;
    /// [`ErrorKind::AlreadyBorrowed`] if a worker of this station has borrowed the element as a
    /// slice; otherwise as [`read`](Self::read).
    pub fn cell<T: Plain + Number>(&self, region: Region<T>, index: usize) -> Result<Cell<'_, T>> {
        let (offset, _) = region.locate(&(index..index.saturating_add(1)))?;
        match (&self.memory, region.consistency()) {
            (Memory::Pages(pages), Consistency::Sequential) => pages.cell(offset),
            (Memory::Threads(threads), Consistency::Sequential) => {
                threads.trace(Event::RacyAccess(offset));
                Ok(threads.view.cell(offset)?)
            }
            (_, other) => Err(TeamError::CellsUnsupported(other).into()),
        }
    }

    /// Like [`read`](Self::read), but fetches all pages of `range` together instead of faulting
    /// them in. Use it if the whole range will be read in any order, as by `memcpy`.
    pub fn read_prefaulted<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Shared<'_, T>> {
        let slice = self.read(region, range.clone())?;
        self.prefault(region, &range, Access::Read)?;
        Ok(slice)
    }

    /// Like [`write`](Self::write), but makes all pages of `range` writable up front instead of
    /// faulting them in. Use it if the whole range will be written, in any order.
    pub fn write_prefaulted<T: Plain>(
        &self,
        region: Region<T>,
        range: Range<usize>,
    ) -> Result<Exclusive<'_, T>> {
        let slice = self.write(region, range.clone())?;
        self.prefault(region, &range, Access::Write)?;
        Ok(slice)
    }

    /// Starts fetching part of a region, without waiting for it.
    pub fn prefetch<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<()> {
        let (offset, count) = region.locate(&range)?;
        match (self.backing(region)?, region.pages(&range)) {
            (Memory::Pages(memory), Some(pages)) => memory.prefetch(pages)?,
            (Memory::Heap(phase), Some(_)) => phase.slices.prefetch(offset, count * size_of::<T>()),
            (Memory::Threads(threads), Some(_)) => {
                threads.trace(Event::Prefetch(offset, bytes_of::<T>(count)));
            }
            _ => {}
        }
        Ok(())
    }

    /// Copies `into.len()` elements of a region, starting at index `start`. All pages are requested
    /// together, instead of one fault at a time.
    ///
    /// In a sequential region, other workers may write the range concurrently. Each 8-byte word is
    /// then read atomically, and is at least as recent as the words before it.
    pub fn read_into<T: Plain>(
        &self,
        region: Region<T>,
        start: usize,
        into: &mut [T],
    ) -> Result<()> {
        let range = start..start.saturating_add(into.len());
        if let Some(view) = self.racy_view(region) {
            let (offset, count) = region.locate(&range)?;
            self.trace(Event::Read(offset, bytes_of::<T>(count)));
            self.prefault(region, &range, Access::Read)?;
            return Ok(view.load_into(offset, into.as_mut_bytes())?);
        }
        into.copy_from_slice(&self.read_prefaulted(region, range)?);
        Ok(())
    }

    /// Copies `from` into a region, starting at index `start`.
    ///
    /// The old contents are not read. In a transactional region, two workers can therefore write to
    /// the same cache line without the conflict that [`write`](Self::write) would cause. In a
    /// sequential region, other workers may access the range concurrently, as with
    /// [`read_into`](Self::read_into).
    pub fn write_from<T: Plain>(&self, region: Region<T>, start: usize, from: &[T]) -> Result<()> {
        let range = start..start.saturating_add(from.len());
        if let Memory::Heap(phase) = self.backing(region)? {
            let (offset, _) = region.locate(&range)?;
            return phase.slices.overwrite(offset, from.as_bytes());
        }
        self.trace(Event::Overwrite);
        if let Some(view) = self.racy_view(region) {
            let (offset, count) = region.locate(&range)?;
            self.trace(Event::Write(offset, bytes_of::<T>(count)));
            if let Memory::Pages(pages) = &self.memory {
                pages.sync.on_write(offset..offset + bytes_of::<T>(count));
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

    /// Returns the view of `region` if its consistency model allows racy accesses.
    fn racy_view<T: Plain>(&self, region: Region<T>) -> Option<&ViewHandle> {
        let view = match &self.memory {
            Memory::Pages(pages) => &pages.view,
            Memory::Threads(threads) => &threads.view,
            Memory::Heap(_) => return None,
        };
        (region.consistency() == Consistency::Sequential).then_some(view)
    }

    /// Waits until `range` can be accessed without a page fault.
    fn prefault<T: Plain>(
        &self,
        region: Region<T>,
        range: &Range<usize>,
        access: Access,
    ) -> Result<()> {
        match (self.backing(region)?, region.pages(range)) {
            (Memory::Pages(memory), Some(pages)) => memory.prefault(pages, access)?,
            (Memory::Threads(threads), Some(_)) => threads.trace(Event::Prefault),
            _ => {}
        }
        Ok(())
    }

    /// Sends this station's writes to part of a region to the pages' home stations, and waits until
    /// they are applied. A worker that then calls [`refresh`](Self::refresh) sees them. For
    /// programs that implement their own synchronization.
    ///
    /// # Errors
    /// [`TeamError::UnsupportedInTransactions`] in a transactional team; otherwise as
    /// [`read`](Self::read).
    pub fn publish<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        region.locate(&range)?;
        match self.backing(region)? {
            Memory::Pages(pages) => pages.publish(region.pages(&range)),
            Memory::Heap(_) => Err(TeamError::UnsupportedInTransactions("publish").into()),
            Memory::Threads(_) => Ok(()),
        }
    }

    /// Invalidates this station's cached copies of part of a region, so that the next read fetches
    /// the pages from their home stations. Unpublished local writes are sent first.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn refresh<T: Plain>(&mut self, region: Region<T>, range: Range<usize>) -> Result<()> {
        region.locate(&range)?;
        match (self.backing(region)?, region.pages(&range)) {
            (Memory::Pages(memory), Some(pages)) => memory.refresh(pages),
            (Memory::Heap(_), _) => Err(TeamError::UnsupportedInTransactions("refresh").into()),
            _ => Ok(()),
        }
    }

    /// Sets a team-wide flag to the maximum of `value` and its current value. The program chooses
    /// the flag numbers, and all flags start at zero.
    pub fn set_flag(&mut self, flag: u32, value: u64) -> Result<()> {
        self.sync().set_flag(flag, value)
    }

    /// Waits until `flag` is at least `min_value`. The writes that preceded the matching
    /// [`set_flag`](Self::set_flag) are then visible.
    pub fn wait_flag(&mut self, flag: u32, min_value: u64) -> Result<()> {
        self.sync().wait_flag(flag, min_value)
    }

    /// Returns whether a checkpoint would be taken if the phase ended now, for programs that must
    /// prepare for checkpoints. Always `false` on stations other than rank 0.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        let is_due = |pages: &PageBackend<'_>| pages.engine.with(|core| core.is_checkpoint_due());
        matches!(&self.memory, Memory::Pages(pages) if is_due(pages))
    }

    /// Runs `section` atomically with respect to other workers.
    ///
    /// In a transactional team, the section runs as a transaction and is retried on conflict, so it
    /// must have no side effects other than writes to regions. In any other team it holds the lock
    /// with number `lock`. Between two barriers, all sections that access the same data must use
    /// the same lock number, unless the data is in a transactional region.
    ///
    /// In a team that mixes transactional and other regions, only one section runs at a time,
    /// whatever its lock number. If it fails, its writes to transactional regions are undone.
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
    /// A section cannot wait for a lock, a barrier or a flag, which could deadlock. Those calls
    /// need `&mut Worker`, so they do not compile:
    ///
    /// ```compile_fail,E0596
    /// # fn phase(worker: &mut plurix::team::Worker<'_>) -> plurix::Result<()> {
    /// worker.atomically(0, |worker| worker.barrier())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error that `section` returns.
    pub fn atomically<R: FromBytes + IntoBytes + Immutable>(
        &mut self,
        lock: u32,
        mut section: impl FnMut(&Worker<'_>) -> Result<R>,
    ) -> Result<R> {
        match &self.memory {
            Memory::Pages(_) | Memory::Threads(_) => {
                let locked = self.lock(lock)?;
                match &locked.memory {
                    Memory::Pages(pages) => pages.atomic_section(|| section(&locked)),
                    Memory::Threads(threads) => threads.atomic_section(|| section(&locked)),
                    Memory::Heap(_) => unreachable!("the memory backend does not change"),
                }
            }
            Memory::Heap(phase) => phase.atomic_section(|memory| {
                let worker =
                    Worker::new(self.index, self.count, memory.waits, Memory::Heap(memory));
                (section(&worker), worker.into_transaction())
            }),
        }
    }

    /// Adds `value` to a team-wide counter, and returns the previous value. The operation does not
    /// make other workers' writes visible. The program chooses the counter numbers, and all
    /// counters start at zero.
    pub fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        self.sync().fetch_add(counter, value)
    }
}

fn bytes_of<T>(count: usize) -> u64 {
    (count * size_of::<T>()) as u64
}
