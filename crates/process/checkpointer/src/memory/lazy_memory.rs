//! The mappings of a restored job whose pages are installed while it already runs.
//!
//! The [`Loader`](super::Loader) installs the pages, and the tracer waits for those that the kernel
//! needs. Both share one [`LazyMemory`]. Its addresses are those of the checkpoint: the *base* of a
//! process plus the virtual address.
//!
//! A *fork* of such a process lacks the same pages as its parent, and gets a copy of each page that
//! is installed from then on.
//!
//! **Invariant**: every missing page is absent from its process and from all forks, it is
//! registered with their userfaultfds, and its mapping has not changed since the restore.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{
    Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};

use bytes::Bytes;
use linux_raw_sys::general::UFFDIO_REGISTER_MODE_MISSING;
use plurix_sys::userfault::{Fill, Userfault};
use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};
use rustix::io::Errno;

use super::{
    PAGE_BYTES, PageSource, SPACE_BYTES, Shifted, extend_shifted, load, proc_pages, relative_to,
    shift, whole_pages,
};
use crate::RangeSet;
use crate::error::{Context as _, Result};
use crate::sys::{self, Pid};
use crate::tracer::missing_pages::NeedsAllPages;

/// Maximum number of missing bytes for which the tracer blocks. It serves no other thread
/// meanwhile.
const AWAITED_BYTES_MAX: u64 = 64 << 20;
/// The copies of pages for forks may take at most this fraction of the spare memory. Natively they
/// would be shared, and they remain until a fork exits or executes another program.
const FORK_MEMORY_DIVISOR: u64 = 3;
const ACTION: &str = "load the program's memory";

/// The lazily loaded mappings of one process. Addresses are those of the process.
#[derive(Debug)]
pub(crate) struct LazySpace {
    pid: Pid,
    base: u64,
    userfault: Userfault,
    /// In ascending order.
    mappings: Vec<Range<u64>>,
    /// The end of the heap at the time of the restore.
    program_break: u64,
    /// The pages that are missing when the process starts to run.
    initially_missing: RangeSet,
}

impl LazySpace {
    /// Registers the `mappings` of process `pid` with its `userfault`, so that an access to a
    /// missing page waits.
    ///
    /// Nothing may have accessed the mappings or their neighbors yet. Such an access could have
    /// allocated a huge page, whose other pages would read as zeros instead of faulting. After the
    /// registration, the kernel no longer creates huge pages over missing pages.
    pub(crate) fn register(
        pid: Pid,
        base: u64,
        userfault: Userfault,
        mappings: Vec<Range<u64>>,
        program_break: u64,
    ) -> io::Result<Self> {
        for range in &mappings {
            userfault.register(range, UFFDIO_REGISTER_MODE_MISSING)?;
        }
        Ok(Self {
            pid,
            base,
            userfault,
            initially_missing: mappings.iter().cloned().collect(),
            mappings,
            program_break,
        })
    }

    /// Loads the missing ones among `pages` before the process runs, so that the kernel and the
    /// companion can access them. Those that are not `stored` are zero.
    pub(crate) fn preload(
        &mut self,
        source: &mut dyn PageSource,
        pages: &RangeSet,
        stored: &RangeSet,
    ) -> Result<()> {
        let missing = pages.intersection(&self.initially_missing);
        self.initially_missing = self.initially_missing.difference(&missing);
        for range in missing.difference(stored).iter() {
            self.install(&self.userfault, range, &[]).context(ACTION)?;
        }
        let source = &mut Shifted(source, self.base);
        load(source, &missing.intersection(stored), |range, bytes| {
            Ok(self.install(&self.userfault, range, bytes)?)
        })
    }

    /// Maps the missing pages in `range` with the contents `bytes`, or with zeros if `bytes` is
    /// empty, and wakes the threads that wait for them. `userfault` is that of the process or of a
    /// fork. Fails with `ESRCH` if that has exited or executed another program.
    fn install(&self, userfault: &Userfault, range: Range<u64>, bytes: &[u8]) -> Result<(), Errno> {
        // One userfaultfd operation cannot span several mappings.
        let first = self.mappings.partition_point(|it| it.end <= range.start);
        let following = self.mappings[first..].iter();
        for mapping in following.take_while(|it| it.start < range.end) {
            let part = mapping.start.max(range.start)..mapping.end.min(range.end);
            let offsets = (part.start - range.start) as usize..(part.end - range.start) as usize;
            // Empty `bytes` have nothing at `offsets`, which selects `Fill::Zeros`.
            let fill = bytes.get(offsets).map_or(Fill::Zeros, Fill::Bytes);
            let is_write_protected = false;
            userfault.fill_all(part, fill, is_write_protected)?;
        }
        Ok(())
    }

    /// Iterates over the userfaultfds of the process and of those `forks` that descend from it.
    fn userfaults<'a>(&'a self, forks: &'a [Fork]) -> impl Iterator<Item = &'a Userfault> {
        let own_forks = forks.iter().filter(|fork| fork.base == self.base);
        std::iter::once(&self.userfault).chain(own_forks.map(|fork| &fork.userfault))
    }

    /// Stops intercepting the faults in `range`, in the process and in its `forks`.
    fn unregister(&self, forks: &[Fork], range: &Range<u64>) -> io::Result<()> {
        for userfault in self.userfaults(forks) {
            match userfault.unregister(range) {
                // Both errors mean that the address space no longer exists.
                Ok(()) | Err(Errno::NOMEM | Errno::SRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// A copy of a [`LazySpace`] that `fork` has made.
#[derive(Debug)]
struct Fork {
    /// The base of the restored process from which it descends.
    base: u64,
    userfault: Userfault,
    /// Whether the address space is known to exist no longer.
    has_ended: AtomicBool,
}

/// All lazily loaded mappings of a job.
#[derive(Debug)]
pub(crate) struct LazyMemory {
    spaces_by_base: BTreeMap<u64, LazySpace>,
    bases: BTreeMap<Pid, u64>,
    /// The initially missing pages that have contents in the checkpoint. The others are zero.
    pub(super) stored: RangeSet,
    /// Locked before `state`. A `fork` call holds it exclusively, so that no page is installed
    /// between the copying of the address space and the registration of the copy.
    forks: RwLock<Vec<Fork>>,
    /// An epoll instance with the userfaultfds, each of which is tagged with its base.
    faults: OwnedFd,
    state: Mutex<State>,
    changed: Condvar,
    /// Readable when `State::wanted` has new entries.
    wake: OwnedFd,
}

#[derive(Debug, Default)]
struct State {
    /// The pages whose faults are intercepted.
    registered: RangeSet,
    /// The part of `registered` that is neither loaded nor filled with zeros.
    missing: RangeSet,
    /// The ranges that the tracer waits for.
    wanted: Vec<Range<u64>>,
    is_complete: bool,
}

impl LazyMemory {
    /// Combines `spaces`, given the `stored` pages of the whole checkpoint.
    pub(super) fn new(spaces: Vec<LazySpace>, stored: &RangeSet) -> io::Result<Self> {
        let faults = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let mut state = State::default();
        for space in &spaces {
            let tag = epoll::EventData::new_u64(space.base);
            epoll::add(&faults, &space.userfault, tag, epoll::EventFlags::IN)?;
            let mappings = space.mappings.iter().cloned().collect();
            extend_shifted(&mut state.registered, &mappings, space.base);
            extend_shifted(&mut state.missing, &space.initially_missing, space.base);
        }
        Ok(Self {
            bases: spaces.iter().map(|it| (it.pid, it.base)).collect(),
            spaces_by_base: spaces.into_iter().map(|it| (it.base, it)).collect(),
            stored: stored.intersection(&state.missing),
            forks: RwLock::default(),
            faults,
            state: Mutex::new(state),
            changed: Condvar::new(),
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        sys::lock(&self.state)
    }

    fn forks(&self) -> RwLockReadGuard<'_, Vec<Fork>> {
        self.forks.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.state().is_complete
    }

    /// Returns the memory of the restored process `pid`, or `None` if the restore has loaded all.
    pub(crate) fn process(&self, pid: Pid) -> Option<LazyProcess<'_>> {
        let space = &self.spaces_by_base[self.bases.get(&pid)?];
        Some(LazyProcess {
            memory: self,
            space,
        })
    }

    /// Returns the missing pages in `range`.
    pub(super) fn missing_within(&self, range: Range<u64>) -> RangeSet {
        self.state().missing.within(range).collect()
    }

    /// Returns the descriptors that become readable when [`Self::take_awaited`] has a result.
    pub(super) fn wake_descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.faults.as_fd(), self.wake.as_fd()]
    }

    /// Returns pages on which threads have faulted, or for which the tracer waits.
    pub(super) fn take_awaited(&self) -> io::Result<Vec<Range<u64>>> {
        // The read fails harmlessly if no wake-up is pending.
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        let mut awaited = std::mem::take(&mut self.state().wanted);
        let mut events = Vec::with_capacity(64);
        let buffer = rustix::buffer::spare_capacity(&mut events);
        epoll::wait(&self.faults, buffer, Some(&Timespec::default()))?;
        let forks = self.forks();
        for event in events {
            let space = &self.spaces_by_base[&event.data.u64()];
            for userfault in space.userfaults(&forks) {
                for fault in userfault.faults()? {
                    let page = whole_pages(fault.address..fault.address + 1);
                    awaited.push(shift(page, space.base));
                }
            }
        }
        Ok(awaited)
    }

    /// Installs missing pages with their contents, which are empty for zeros. Each range belongs to
    /// one process. Several threads may install different pages concurrently.
    pub(super) fn install(&self, pages: &[(Range<u64>, Bytes)]) -> io::Result<()> {
        let forks = self.forks();
        for (range, bytes) in pages {
            let base = range.start - range.start % SPACE_BYTES;
            // Returns whether the address space still exists.
            let install = |userfault| {
                let range = range.start - base..range.end - base;
                match self.spaces_by_base[&base].install(userfault, range, bytes) {
                    Ok(()) => Ok(true),
                    Err(Errno::SRCH) => Ok(false),
                    Err(error) => Err(error),
                }
            };
            install(&self.spaces_by_base[&base].userfault)?;
            for fork in forks.iter().filter(|fork| fork.base == base) {
                if !install(&fork.userfault)? {
                    fork.has_ended.store(true, Ordering::Relaxed);
                }
            }
        }
        let mut ranges = Vec::from_iter(pages.iter().map(|(range, _)| range.clone()));
        ranges.sort_unstable_by_key(|range| range.start);
        let installed = RangeSet::from_iter(ranges);
        let mut state = self.state();
        state.missing = state.missing.difference(&installed);
        self.changed.notify_all();
        Ok(())
    }

    /// Stops intercepting faults, after which the pages that are still missing read as zeros.
    pub(super) fn complete(&self) -> io::Result<()> {
        let forks = self.forks();
        let mut state = self.state();
        for (&base, space) in &self.spaces_by_base {
            for range in relative_to(&state.registered, base) {
                space.unregister(&forks, &range)?;
            }
        }
        *state = State {
            is_complete: true,
            ..State::default()
        };
        self.changed.notify_all();
        Ok(())
    }
}

/// The tracer's access to the memory of one process. Addresses are those of the process.
pub(crate) struct LazyProcess<'a> {
    memory: &'a LazyMemory,
    space: &'a LazySpace,
}

impl LazyProcess<'_> {
    /// Returns the end of the heap at the time of the restore.
    pub(crate) fn program_break(&self) -> u64 {
        self.space.program_break
    }

    /// Converts any `range` that a program can pass to the addresses of its pages in the
    /// checkpoint.
    fn pages_of(&self, range: Range<u64>) -> Range<u64> {
        if range.is_empty() {
            return 0..0;
        }
        let valid = range.start.min(SPACE_BYTES)..range.end.min(SPACE_BYTES);
        shift(whole_pages(valid), self.space.base)
    }

    /// Blocks until no page in `ranges` is missing. Fails immediately if that would take long.
    pub(crate) fn load(
        &self,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<(), NeedsAllPages> {
        let pages = RangeSet::from_iter(ranges.into_iter().map(|it| self.pages_of(it)));
        let mut state = self.memory.state();
        let missing = RangeSet::from_iter(pages.iter().flat_map(|it| state.missing.within(it)));
        if missing.is_empty() {
            return Ok(());
        }
        if missing.len() > AWAITED_BYTES_MAX {
            return Err(NeedsAllPages);
        }
        state.wanted.extend(missing.iter());
        // The write fails only if a wake-up is already pending.
        let _ = rustix::io::write(&self.memory.wake, &1_u64.to_ne_bytes());
        let is_missing = |state: &mut State| missing.iter().any(|it| state.missing.overlaps(it));
        drop(self.memory.changed.wait_while(state, is_missing));
        Ok(())
    }

    /// Loads `range` and stops intercepting its faults, so that the process may change its
    /// mappings.
    pub(crate) fn release(&self, range: Range<u64>) -> Result<(), NeedsAllPages> {
        self.load([range.clone()])?;
        let forks = self.memory.forks();
        let mut state = self.memory.state();
        let registered = RangeSet::from_iter(state.registered.within(self.pages_of(range)));
        for range in relative_to(&registered, self.space.base) {
            let unregistered = self.space.unregister(&forks, &range);
            unregistered.or(Err(NeedsAllPages))?;
            state.registered.remove(shift(range, self.space.base));
        }
        Ok(())
    }

    /// Suspends the installation of pages, so that the process can fork. Fails if the further
    /// copies of the missing pages would take too much memory.
    pub(crate) fn begin_fork(&self) -> Result<PendingFork<'_>, NeedsAllPages> {
        let memory = self.memory;
        let mut forks = memory.forks.write().unwrap_or_else(PoisonError::into_inner);
        forks.retain(|fork| !fork.has_ended.load(Ordering::Relaxed));

        let unloaded = memory.stored.intersection(&memory.state().missing);
        let bytes_at = |base| RangeSet::from_iter(relative_to(&unloaded, base)).len();
        let bases = forks.iter().map(|fork| fork.base).chain([self.space.base]);
        let copied_bytes: u64 = bases.map(bytes_at).sum();
        let spare_bytes = plurix_sys::cgroup::available_memory().saturating_sub(unloaded.len());
        if copied_bytes > spare_bytes / FORK_MEMORY_DIVISOR {
            return Err(NeedsAllPages);
        }
        Ok(PendingFork {
            memory,
            space: self.space,
            forks,
        })
    }
}

/// A `fork` call in progress. No page is installed while this exists.
pub(crate) struct PendingFork<'a> {
    memory: &'a LazyMemory,
    space: &'a LazySpace,
    forks: RwLockWriteGuard<'a, Vec<Fork>>,
}

impl PendingFork<'_> {
    /// Registers the missing pages of the new process `child`, which must not have run yet, with
    /// its `userfault`. The child must never run after an error.
    pub(crate) fn register(mut self, child: Pid, userfault: Userfault) -> io::Result<()> {
        let base = self.space.base;
        let state = self.memory.state();
        let registered = RangeSet::from_iter(relative_to(&state.registered, base));
        for mapping in &self.space.mappings {
            for range in registered.within(mapping.clone()) {
                userfault.register(&range, UFFDIO_REGISTER_MODE_MISSING)?;
            }
        }

        // Before the registration, khugepaged could have merged present pages with missing ones,
        // which would then be zero. Such a huge page includes one end of a missing range.
        let ends = |range: Range<u64>| [range.start, range.end - PAGE_BYTES];
        if proc_pages::is_any_present(child, relative_to(&state.missing, base).flat_map(ends))? {
            return Err(io::Error::other("a huge page has replaced missing pages"));
        }

        let tag = epoll::EventData::new_u64(base);
        epoll::add(&self.memory.faults, &userfault, tag, epoll::EventFlags::IN)?;
        self.forks.push(Fork {
            base,
            userfault,
            has_ended: AtomicBool::new(false),
        });
        Ok(())
    }
}
