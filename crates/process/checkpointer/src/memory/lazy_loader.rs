//! Loads the memory of a restored process while it is already running (*post-copy*; Hines and
//! Gopalan, VEE 2009).
//!
//! Without privileges, userfaultfd intercepts only the program's own accesses, and a system call
//! that touches a missing page fails. The *companion*, the process that traces the program,
//! therefore stops it at every system call until loading is complete. For some common calls it
//! loads the pages that the arguments point to. Any other call, and any signal handler, waits until
//! all pages are loaded.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use linux_raw_sys::general::UFFDIO_REGISTER_MODE_MISSING;
use plurix_sys::userfault::{Fill, Userfault};
use rustix::event::{EventfdFlags, eventfd};

use super::{PAGE_BYTES, PageSource, Shifted, whole_pages};
use crate::RangeSet;
use crate::arch::kernel_interfaces::is_pause;
use crate::error::{Context as _, Result};
use crate::sys::ptrace::Syscall;

/// Number of bytes that are requested together.
const BLOCK_BYTES: u64 = 256 << 10;
/// Maximum number of outstanding bytes for background requests. A page fault waits behind them.
const WINDOW_BYTES: u64 = 2 << 20;
const ACTION: &str = "load the program's memory";

/// Fetches all `pages` of a checkpoint from `source`, and passes each range to `write` as it
/// arrives. An empty byte slice stands for a range of zeros.
///
/// Requests are pipelined, with a bounded number of bytes in flight.
pub(crate) fn load(
    source: &mut dyn PageSource,
    pages: &RangeSet,
    mut write: impl FnMut(Range<u64>, &[u8]) -> io::Result<()>,
) -> Result<()> {
    // Each block is a set of ranges, and its `len` is in bytes.
    let mut blocks = pages.chunks(BLOCK_BYTES).into_iter();
    let mut bytes_in_flight = 0;
    loop {
        // `WINDOW_BYTES` is small so that a page fault does not queue behind many requests. No
        // faults are served here, so more bytes may be in flight.
        while bytes_in_flight < 4 * WINDOW_BYTES
            && let Some(block) = blocks.next()
        {
            bytes_in_flight += block.len();
            block.iter().try_for_each(|range| source.request(range))?;
        }
        if bytes_in_flight == 0 {
            return Ok(());
        }
        // Block until pages arrive. The empty slice means that no descriptor ends the wait early.
        for (range, bytes) in source.receive(&[])? {
            bytes_in_flight = still_outstanding(bytes_in_flight, &range);
            write(range, &bytes).context(ACTION)?;
        }
    }
}

/// Returns how many of the `outstanding` bytes remain after `range` has arrived.
fn still_outstanding(outstanding: u64, range: &Range<u64>) -> u64 {
    let rest = outstanding.checked_sub(range.end - range.start);
    rest.expect("memory invariant 5: a source delivers only requested pages")
}

/// The state that the [`Loader`] shares with the companion's main thread.
#[derive(Debug)]
pub(crate) struct Progress {
    state: Mutex<State>,
    changed: Condvar,
    /// Readable when `State::wanted` has new entries.
    wake: OwnedFd,
}

#[derive(Debug, Default)]
struct State {
    /// The pages of the registered mappings that are neither loaded nor filled with zeros.
    missing: RangeSet,
    /// Ranges that a system call waits for.
    wanted: Vec<Range<u64>>,
    is_complete: bool,
}

impl Progress {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.state().is_complete
    }

    /// Blocks until the pages that the system `call` of a restored process may touch are loaded,
    /// because the call would otherwise fail with `EFAULT`.
    ///
    /// Returns `false` immediately if those pages are unknown. The caller must then hold the thread
    /// until all memory is loaded.
    pub(crate) fn try_load_pages_for(&self, call: &Syscall) -> bool {
        let Some(pages) = pages_touched_by(call) else {
            return false;
        };
        self.wait_for_pages(&pages);
        true
    }

    /// Takes the ranges that [`Self::wait_for_pages`] has asked for, and resets the eventfd.
    fn take_wanted(&self) -> Vec<Range<u64>> {
        // The read fails harmlessly if no wake-up is pending.
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        std::mem::take(&mut self.state().wanted)
    }

    /// Blocks until the loader thread has loaded all pages in `ranges`, or has finished.
    fn wait_for_pages(&self, ranges: &[Range<u64>]) {
        let must_wait = |state: &mut State| {
            let is_missing = |range: &Range<u64>| state.missing.overlaps(range.clone());
            ranges.iter().any(is_missing) && !state.is_complete
        };

        let mut state = self.state();
        if must_wait(&mut state) {
            // Ask the loader thread to fetch these pages first, and wake it through its eventfd.
            state.wanted.extend_from_slice(ranges);
            // The write fails only if a wake-up is already pending.
            let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
            drop(self.changed.wait_while(state, must_wait));
        }
    }
}

/// Returns ranges that include all pages that `call` may touch. They are known only for some common
/// system calls.
fn pages_touched_by(call: &Syscall) -> Option<Vec<Range<u64>>> {
    use libc::*;
    let [_, buffer, length, ..] = call.arguments;
    let data_buffer = match call.number {
        SYS_read | SYS_write | SYS_pread64 | SYS_pwrite64 => buffer..buffer.saturating_add(length),
        // These calls have no data buffer, only small structures and paths.
        SYS_futex | SYS_sched_yield | SYS_nanosleep | SYS_clock_nanosleep | SYS_clock_gettime
        | SYS_getrusage | SYS_times | SYS_getpid | SYS_gettid | SYS_openat | SYS_newfstatat
        | SYS_fstat | SYS_lseek | SYS_fsync | SYS_close | SYS_rt_sigprocmask => 0..0,
        // This is `pause(2)`, which not every architecture has.
        number if is_pause(number) => 0..0,
        _ => return None,
    };

    // Cover those structures and paths by treating every argument as a pointer to at most one page
    // of data. For an argument that is no pointer, this at worst loads a page early.
    let pointers = call.arguments.map(|it| it..it.saturating_add(PAGE_BYTES));
    let ranges = pointers.into_iter().chain([data_buffer]);
    Some(ranges.map(whole_pages).collect())
}

/// The remaining pages of a restored process. Call [`run`](Self::run) on another thread.
#[derive(Debug)]
pub struct Loader {
    userfault: Userfault,
    /// The address of the process's memory in the checkpoint.
    base: u64,
    mappings: Vec<Range<u64>>,
    /// The pages that have contents in the checkpoint. Other pages are zero.
    stored: RangeSet,
    /// The part of `stored` that has been requested.
    requested: RangeSet,
    /// Number of requested bytes that have not arrived.
    bytes_in_flight: u64,
    /// Where background requests continue. It follows the program's accesses.
    cursor: u64,
    pub(crate) progress: Arc<Progress>,
}

impl Loader {
    /// Creates a loader that fills the memory of a restored process while the process is already
    /// running. Registers `mappings` with `userfault`, so that an access to a missing page waits.
    ///
    /// `stored` are the pages that have contents in the checkpoint; the others are zero. `base` is
    /// added to an address of the process to get the page's address in the checkpoint.
    ///
    /// Nothing may have accessed the mappings or their neighbors yet. Such an access could have
    /// allocated a huge page, whose other pages would read as zeros instead of faulting. After the
    /// registration, the kernel no longer creates huge pages over missing pages.
    pub(crate) fn new(
        userfault: Userfault,
        base: u64,
        mappings: Vec<Range<u64>>,
        stored: &RangeSet,
    ) -> Result<Self> {
        for range in &mappings {
            let registered = userfault.register(range, UFFDIO_REGISTER_MODE_MISSING);
            registered.context(ACTION)?;
        }
        let state = State {
            missing: mappings.iter().cloned().collect(),
            ..State::default()
        };
        let stored = stored.intersection(&state.missing);
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).context(ACTION)?;
        Ok(Self {
            userfault,
            base,
            mappings,
            stored,
            requested: RangeSet::default(),
            bytes_in_flight: 0,
            cursor: 0,
            progress: Arc::new(Progress {
                state: Mutex::new(state),
                changed: Condvar::new(),
                wake,
            }),
        })
    }

    /// Loads the missing pages among `pages`, so that the kernel and the companion can access them.
    pub(crate) fn preload(&mut self, source: &mut dyn PageSource, pages: &RangeSet) -> Result<()> {
        let missing = pages.intersection(&self.progress.state().missing);
        self.install_zeros(&missing.difference(&self.stored))?;
        let to_fetch = missing.intersection(&self.stored);
        // `run` fetches all of `self.stored`, and must not fetch these pages again.
        self.stored = self.stored.difference(&missing);
        load(source, &to_fetch, |range, bytes| self.install(range, bytes))
    }

    /// Loads the remaining memory of a restored, running process from `source`, and returns when
    /// all of it is present. Pages that the program waits for come first, and the rest is
    /// prefetched.
    ///
    /// Afterwards, the caller must wake [`ProcessTree::run`](crate::ProcessTree::run), which
    /// resumes the threads that waited for the end of loading. After an error the memory is
    /// incomplete, so the caller must exit instead of letting the program continue.
    pub fn run(&mut self, source: &mut dyn PageSource) -> Result<()> {
        // Let the source take the addresses of the process instead of those of the checkpoint.
        let source = &mut Shifted(source, self.base);
        loop {
            self.request_awaited_pages(source)?;
            self.prefetch(source)?;
            if self.bytes_in_flight == 0 {
                // Nothing is in flight, and nothing was left to request.
                break;
            }

            // Wait for pages, but return early for a new fault or system call.
            let wake = [self.userfault.as_fd(), self.progress.wake.as_fd()];
            for (range, bytes) in source.receive(&wake)? {
                self.bytes_in_flight = still_outstanding(self.bytes_in_flight, &range);
                self.install(range, &bytes).context(ACTION)?;
            }
        }
        self.finish()
    }

    /// Requests the pages on which threads have faulted, and those that system calls wait for.
    fn request_awaited_pages(&mut self, source: &mut dyn PageSource) -> Result<()> {
        for fault in self.userfault.faults().context(ACTION)? {
            self.request_or_zero(source, whole_pages(fault.address..fault.address + 1))?;
        }
        for range in self.progress.take_wanted() {
            self.request_or_zero(source, range)?;
        }
        Ok(())
    }

    /// Requests further pages, but keeps few bytes in flight, because the next fault queues behind
    /// them.
    fn prefetch(&mut self, source: &mut dyn PageSource) -> Result<()> {
        while self.bytes_in_flight < WINDOW_BYTES
            && let Some(address) = self.next_unrequested()
        {
            self.request(source, address..address + PAGE_BYTES)?;
        }
        Ok(())
    }

    /// Ends the background loading of a restored process's memory: unregisters its mappings from
    /// the userfaultfd, and wakes the system calls that wait for pages.
    fn finish(&self) -> Result<()> {
        // From now on a missing page reads as zeros, so every stored page must have been installed.
        let not_loaded = self.stored.intersection(&self.progress.state().missing);
        assert!(
            not_loaded.is_empty(),
            "memory invariant 5: {not_loaded:#x?} has not been loaded"
        );
        for range in &self.mappings {
            self.userfault.unregister(range).context(ACTION)?;
        }
        self.progress.state().is_complete = true;
        self.progress.changed.notify_all();
        Ok(())
    }

    /// Requests the missing pages in `range` that the checkpoint stores, without waiting for them.
    /// Fills the other missing pages with zeros immediately.
    fn request_or_zero(&mut self, source: &mut dyn PageSource, range: Range<u64>) -> Result<()> {
        let missing = RangeSet::from_iter(self.progress.state().missing.within(range.clone()));
        let stored: RangeSet = self.stored.within(range).collect();
        self.install_zeros(&missing.difference(&stored))?;
        let to_fetch = missing.intersection(&stored);
        to_fetch.iter().try_for_each(|it| self.request(source, it))
    }

    /// Asks `source` for the checkpoint's pages in `range`, without waiting for them. The range is
    /// widened to aligned blocks, to prefetch its neighbors. Pages that are not stored or were
    /// already requested are skipped.
    fn request(&mut self, source: &mut dyn PageSource, range: Range<u64>) -> Result<()> {
        let first_block = range.start - range.start % BLOCK_BYTES;
        let blocks = first_block..range.end.next_multiple_of(BLOCK_BYTES);
        let stored: RangeSet = self.stored.within(blocks.clone()).collect();
        for range in stored.difference(&self.requested).iter() {
            self.bytes_in_flight += range.end - range.start;
            source.request(range)?;
        }

        // Background prefetching continues from here, so that it follows the program's accesses.
        self.cursor = blocks.end;
        self.requested.insert(blocks);
        Ok(())
    }

    /// Returns the next stored page that has not been requested, from the cursor on and cyclically.
    fn next_unrequested(&self) -> Option<u64> {
        self.first_unrequested(self.cursor)
            .or_else(|| self.first_unrequested(0))
    }

    /// Returns the first stored page from `address` on that has not been requested.
    fn first_unrequested(&self, mut address: u64) -> Option<u64> {
        loop {
            address = self.stored.within(address..u64::MAX).next()?.start;
            match self.requested.within(address..u64::MAX).next() {
                // The stored page has been requested, so search on after that requested range.
                Some(requested) if requested.start == address => address = requested.end,
                _ => return Some(address),
            }
        }
    }

    /// Fills the missing `pages` with zeros.
    fn install_zeros(&self, pages: &RangeSet) -> Result<()> {
        for range in pages.iter() {
            self.install(range, &[]).context(ACTION)?;
        }
        Ok(())
    }

    /// Maps the missing pages in `range` into the restored process, with the contents `bytes`, or
    /// with zeros if `bytes` is empty. Wakes the threads and system calls that wait for them.
    fn install(&self, range: Range<u64>, bytes: &[u8]) -> io::Result<()> {
        // One userfaultfd operation cannot span several mappings, so fill each one's part
        // separately.
        for mapping in &self.mappings {
            let part = mapping.start.max(range.start)..mapping.end.min(range.end);
            if part.is_empty() {
                continue;
            }
            let offsets = (part.start - range.start) as usize..(part.end - range.start) as usize;
            // Empty `bytes` have nothing at `offsets`, which selects `Fill::Zeros`.
            let fill = bytes.get(offsets).map_or(Fill::Zeros, Fill::Bytes);
            let is_write_protected = false;
            self.userfault.fill_all(part, fill, is_write_protected)?;
        }
        self.progress.state().missing.remove(range);
        self.progress.changed.notify_all();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros as _;

    use super::*;

    #[test]
    fn a_system_call_waits_for_its_buffer_or_for_all_pages() {
        let progress = Progress {
            state: Mutex::default(),
            changed: Condvar::new(),
            wake: eventfd(0, EventfdFlags::CLOEXEC).unwrap(),
        };
        progress.state().missing = (0x18000..0x30000).into();
        let mut call = Syscall::new_zeroed();
        (call.number, call.arguments) = (libc::SYS_read, [3, 0x10000, 0x8001, 0, 0, 0]);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                rustix::io::read(&progress.wake, &mut [0; 8]).unwrap();
                let mut state = progress.state();
                let wanted = state.wanted.iter().cloned().collect();
                state.missing = state.missing.difference(&wanted);
                progress.changed.notify_all();
            });
            assert!(progress.try_load_pages_for(&call));
            assert_eq!(progress.state().missing, (0x19000..0x30000).into());
        });
        call.number = libc::SYS_munmap;
        assert!(!progress.try_load_pages_for(&call));
    }
}
