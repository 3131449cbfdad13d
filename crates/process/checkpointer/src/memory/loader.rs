//! Loads the memory of a restored process while it is already running (*post-copy*; Hines and
//! Gopalan, VEE 2009).
//!
//! Without privileges, userfaultfd intercepts only the program's own accesses, and a system call
//! that touches a missing page fails. The companion therefore stops the program at every system
//! call until loading is complete. For some common calls it loads the pages that the arguments
//! point to. Any other call, and any signal handler, waits until all pages are loaded.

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

/// Fetches `pages`, and passes each range to `write` with its bytes, which are empty for zeros.
pub(crate) fn load(
    source: &mut dyn PageSource,
    pages: &RangeSet,
    mut write: impl FnMut(Range<u64>, &[u8]) -> io::Result<()>,
) -> Result<()> {
    let mut blocks = pages.chunks(BLOCK_BYTES).into_iter();
    let mut outstanding = 0;
    loop {
        // No page fault waits behind these requests, so the window can be larger.
        while outstanding < 4 * WINDOW_BYTES
            && let Some(block) = blocks.next()
        {
            outstanding += block.len();
            block.iter().try_for_each(|range| source.request(range))?;
        }
        if outstanding == 0 {
            return Ok(());
        }
        for (range, bytes) in source.receive(&[])? {
            outstanding = still_outstanding(outstanding, &range);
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

    /// Returns whether `call` may run before loading is complete. If so, waits for its pages.
    pub(crate) fn admit(&self, call: &Syscall) -> bool {
        use libc::*;
        let [_, buffer, length, ..] = call.arguments;
        let data = match call.number {
            SYS_read | SYS_write | SYS_pread64 | SYS_pwrite64 => {
                buffer..buffer.saturating_add(length)
            }
            SYS_futex | SYS_sched_yield | SYS_nanosleep | SYS_clock_nanosleep
            | SYS_clock_gettime | SYS_getrusage | SYS_times | SYS_getpid | SYS_gettid
            | SYS_openat | SYS_newfstatat | SYS_fstat | SYS_lseek | SYS_fsync | SYS_close
            | SYS_rt_sigprocmask => 0..0,
            number if is_pause(number) => 0..0,
            _ => return false,
        };
        // Treat every argument as a pointer to at most one page of data.
        let pointers = call.arguments.map(|it| it..it.saturating_add(PAGE_BYTES));
        let ranges = Vec::from_iter(pointers.into_iter().chain([data]).map(whole_pages));
        let is_waiting = |state: &mut State| {
            let is_missing = |it: &Range<u64>| state.missing.within(it.clone()).next().is_some();
            ranges.iter().any(is_missing) && !state.is_complete
        };
        let mut state = self.state();
        if is_waiting(&mut state) {
            state.wanted.extend_from_slice(&ranges);
            // The write fails only if a wake-up is already pending.
            let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
            drop(self.changed.wait_while(state, is_waiting));
        }
        true
    }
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
    outstanding: u64,
    /// Where background requests continue. It follows the program's accesses.
    cursor: u64,
    pub(crate) progress: Arc<Progress>,
}

impl Loader {
    /// Intercepts the accesses to `mappings`, and prepares to load their part of `stored`.
    ///
    /// Nothing may have accessed the mappings or their neighbors yet. The kernel could have
    /// allocated a huge page, whose other pages would then be zero instead of missing. It neither
    /// allocates nor collapses huge pages over the missing pages of a registered mapping.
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
            outstanding: 0,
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
        let pages = pages.intersection(&self.progress.state().missing);
        for zeros in pages.difference(&self.stored).iter() {
            self.install(zeros, &[]).context(ACTION)?;
        }
        let stored = pages.intersection(&self.stored);
        self.stored = self.stored.difference(&pages);
        load(source, &stored, |range, bytes| self.install(range, bytes))
    }

    /// Loads all pages, first those that the program waits for. Afterwards, wake
    /// [`ProcessTree::run`](crate::ProcessTree::run).
    ///
    /// After an error the program must not continue, so the companion has to exit.
    pub fn run(&mut self, source: &mut dyn PageSource) -> Result<()> {
        let source = &mut Shifted(source, self.base);
        loop {
            // Request the pages that threads and system calls are waiting for.
            for fault in self.userfault.faults().context(ACTION)? {
                self.fetch(source, whole_pages(fault.address..fault.address + 1))?;
            }
            // The read fails if no wake-up is pending.
            let _ = rustix::io::read(&self.progress.wake, &mut [0; 8]);
            let wanted = std::mem::take(&mut self.progress.state().wanted);
            for range in wanted {
                self.fetch(source, range)?;
            }

            // Fill the rest of the window with background requests.
            while self.outstanding < WINDOW_BYTES
                && let Some(address) = self.next_unrequested()
            {
                self.request(source, address..address + PAGE_BYTES)?;
            }
            if self.outstanding == 0 {
                break;
            }
            let wake = [self.userfault.as_fd(), self.progress.wake.as_fd()];
            for (range, bytes) in source.receive(&wake)? {
                self.outstanding = still_outstanding(self.outstanding, &range);
                self.install(range, &bytes).context(ACTION)?;
            }
        }
        self.finish()
    }

    /// Stops intercepting accesses, and lets all system calls proceed.
    fn finish(&self) -> Result<()> {
        let lost = self.stored.intersection(&self.progress.state().missing);
        assert!(
            lost.is_empty(),
            "memory invariant 5: {lost:#x?} has not been loaded"
        );
        for range in &self.mappings {
            self.userfault.unregister(range).context(ACTION)?;
        }
        self.progress.state().is_complete = true;
        self.progress.changed.notify_all();
        Ok(())
    }

    /// Requests the missing pages in `range`, and fills those that have no contents with zeros.
    fn fetch(&mut self, source: &mut dyn PageSource, range: Range<u64>) -> Result<()> {
        let missing = RangeSet::from_iter(self.progress.state().missing.within(range.clone()));
        let stored: RangeSet = self.stored.within(range).collect();
        for zeros in missing.difference(&stored).iter() {
            self.install(zeros, &[]).context(ACTION)?;
        }
        let stored = missing.intersection(&stored);
        stored.iter().try_for_each(|it| self.request(source, it))
    }

    /// Requests the blocks that overlap `range`.
    fn request(&mut self, source: &mut dyn PageSource, range: Range<u64>) -> Result<()> {
        let blocks = range.start & !(BLOCK_BYTES - 1)..range.end.next_multiple_of(BLOCK_BYTES);
        let stored: RangeSet = self.stored.within(blocks.clone()).collect();
        for range in stored.difference(&self.requested).iter() {
            self.outstanding += range.end - range.start;
            source.request(range)?;
        }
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
                Some(requested) if requested.start == address => address = requested.end,
                _ => return Some(address),
            }
        }
    }

    /// Fills the pages in `range` with `bytes`, or with zeros if that is empty, and wakes the
    /// threads that wait for them.
    fn install(&self, range: Range<u64>, bytes: &[u8]) -> io::Result<()> {
        // One request must not span several mappings.
        for mapping in &self.mappings {
            let part = mapping.start.max(range.start)..mapping.end.min(range.end);
            if part.is_empty() {
                continue;
            }
            let offsets = (part.start - range.start) as usize..(part.end - range.start) as usize;
            let fill = bytes.get(offsets).map_or(Fill::Zeros, Fill::Bytes);
            self.userfault.fill_all(part, fill, false)?;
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
            assert!(progress.admit(&call));
            assert_eq!(progress.state().missing, (0x19000..0x30000).into());
        });
        call.number = libc::SYS_munmap;
        assert!(!progress.admit(&call));
    }
}
