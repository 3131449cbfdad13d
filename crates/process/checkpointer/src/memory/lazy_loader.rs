//! Loads the memory of a restored job, where possible while it is already running (*post-copy*;
//! Hines and Gopalan, VEE 2009).
//!
//! Pages that a thread waits for are requested in small blocks, which the stores serve first. All
//! others are *prefetched* in large blocks, starting after the latest page that a thread has
//! needed. Addresses are those of the checkpoint.

use std::io;
use std::ops::Range;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::PageSource;
use super::lazy_memory::{LazyMemory, LazySpace};
use crate::RangeSet;
use crate::error::{Context as _, Result};
use crate::sys;

/// Size of the aligned block that is requested for a page that a thread waits for.
const DEMAND_BYTES: u64 = 256 << 10;
/// Size of a prefetched block. Its pages may be spread over dozens of incremental checkpoints, and
/// each of those should still be read in large pieces.
const PREFETCH_BYTES: u64 = 16 << 20;
/// No further block is prefetched while this many bytes are outstanding.
const WINDOW_BYTES: u64 = 2 * PREFETCH_BYTES;
/// Maximum number of threads that install pages. Each manages about 1 GB/s.
const INSTALLERS_MAX: usize = 16;
const ACTION: &str = "load the program's memory";

/// Ranges of pages with their contents, which are empty for zeros.
type Pages = Vec<(Range<u64>, Bytes)>;
/// Is called with the addresses and the contents of installed pages, on the installing thread.
type OnInstalled<'a> = &'a (dyn Fn(Range<u64>, &[u8]) + Sync);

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
    let mut blocks = pages.chunks(PREFETCH_BYTES).into_iter();
    let mut bytes_in_flight = 0;
    loop {
        while bytes_in_flight < WINDOW_BYTES
            && let Some(block) = blocks.next()
        {
            bytes_in_flight += block.len();
            source.request(&block)?;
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
pub(super) fn still_outstanding(outstanding: u64, range: &Range<u64>) -> u64 {
    let rest = outstanding.checked_sub(range.end - range.start);
    rest.expect("memory invariant 5: a source delivers only requested pages")
}

/// The remaining pages of a restored job. Call [`run`](Self::run) on another thread.
#[derive(Debug)]
pub struct Loader {
    pub(crate) memory: Arc<LazyMemory>,
    /// The stored pages that have not been requested.
    unrequested: RangeSet,
    /// Number of requested bytes that have not arrived.
    bytes_in_flight: u64,
    /// Where prefetching continues.
    cursor: u64,
}

impl Loader {
    /// Creates the loader for `spaces`, given the `stored` pages of the whole checkpoint.
    pub(crate) fn new(spaces: Vec<LazySpace>, stored: &RangeSet) -> Result<Self> {
        let memory = LazyMemory::new(spaces, stored).context(ACTION)?;
        Ok(Self {
            unrequested: memory.stored.clone(),
            memory: memory.into(),
            bytes_in_flight: 0,
            cursor: 0,
        })
    }

    /// Loads the remaining memory of a restored, running job from `source`, and returns when all of
    /// it is present. Several threads install the pages, and pass each range to `on_installed`.
    ///
    /// Afterwards, the caller must wake [`ProcessTree::run`](crate::ProcessTree::run), which
    /// resumes the threads that waited for the end of loading. After an error the memory is
    /// incomplete, so the caller must exit instead of letting the program continue.
    pub fn run(
        &mut self,
        source: &mut dyn PageSource,
        on_installed: OnInstalled<'_>,
    ) -> Result<()> {
        let memory = Arc::clone(&self.memory);
        // Without a buffer, the channel accepts pages only while an installer is idle.
        let (sender, receiver) = sync_channel(0);
        let receiver = Mutex::new(receiver);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| {
            // This thread installs pages too, so it needs no other that fails to start.
            let spawn = |_| {
                let builder = std::thread::Builder::new().name("plurix-install".to_owned());
                let run = || install_received(&memory, &receiver, on_installed);
                builder.spawn_scoped(scope, run).ok()
            };
            let installers = Vec::from_iter((0..cores.min(INSTALLERS_MAX)).filter_map(spawn));
            self.fetch_all(source, sender, on_installed)?;
            installers.into_iter().try_for_each(|installer| {
                let result = installer.join();
                let result = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                result.context(ACTION)
            })
        })?;

        // From now on a missing page reads as zeros, so every stored page must have been installed.
        let not_loaded = memory
            .stored
            .intersection(&memory.missing_within(0..u64::MAX));
        assert!(
            not_loaded.is_empty(),
            "memory invariant 5: {not_loaded:#x?} has not been loaded"
        );
        memory.complete().context(ACTION)
    }

    /// Requests all stored pages, and installs them or passes them to idle `installers`.
    fn fetch_all(
        &mut self,
        source: &mut dyn PageSource,
        installers: SyncSender<Pages>,
        on_installed: OnInstalled<'_>,
    ) -> Result<()> {
        loop {
            for range in self.memory.take_awaited().context(ACTION)? {
                self.demand(source, range)?;
            }
            self.prefetch(source)?;
            if self.bytes_in_flight == 0 {
                // Nothing is in flight, and nothing was left to request.
                return Ok(());
            }

            // Wait for pages, but return early for a new fault or system call.
            let pages = source.receive(&self.memory.wake_descriptors())?;
            if pages.is_empty() {
                continue;
            }
            for (range, _) in &pages {
                self.bytes_in_flight = still_outstanding(self.bytes_in_flight, range);
            }
            if let Err(TrySendError::Full(pages) | TrySendError::Disconnected(pages)) =
                installers.try_send(pages)
            {
                install(&self.memory, pages, on_installed).context(ACTION)?;
            }
        }
    }

    /// Requests the pages in `range`, for which a thread waits, together with their neighbors.
    /// Fills those that the checkpoint does not store with zeros immediately.
    fn demand(&mut self, source: &mut dyn PageSource, range: Range<u64>) -> Result<()> {
        let stored = RangeSet::from_iter(self.memory.stored.within(range.clone()));
        let zeros = self
            .memory
            .missing_within(range.clone())
            .difference(&stored);
        if !zeros.is_empty() {
            let pages = Vec::from_iter(zeros.iter().map(|it| (it, Bytes::new())));
            self.memory.install(&pages).context(ACTION)?;
        }
        let start = range.start - range.start % DEMAND_BYTES;
        self.request(source, start..range.end.next_multiple_of(DEMAND_BYTES))
    }

    /// Requests further pages from the cursor on, and cyclically, until the window is full.
    fn prefetch(&mut self, source: &mut dyn PageSource) -> Result<()> {
        while self.bytes_in_flight < WINDOW_BYTES {
            let after_cursor = self.unrequested.within(self.cursor..u64::MAX).next();
            let Some(next) = after_cursor.or_else(|| self.unrequested.iter().next()) else {
                break;
            };
            self.request(source, next.start..next.start + PREFETCH_BYTES)?;
        }
        Ok(())
    }

    /// Requests the pages in `block` that have not been requested yet. If there are any,
    /// prefetching continues after the block, so that it follows the program's accesses.
    fn request(&mut self, source: &mut dyn PageSource, block: Range<u64>) -> Result<()> {
        let pages = RangeSet::from_iter(self.unrequested.within(block.clone()));
        if !pages.is_empty() {
            self.bytes_in_flight += pages.len();
            self.cursor = block.end;
            source.request(&pages)?;
        }
        self.unrequested.remove(block);
        Ok(())
    }
}

/// The body of an installer thread: installs the pages from `receiver` until its sender is dropped.
fn install_received(
    memory: &LazyMemory,
    receiver: &Mutex<Receiver<Pages>>,
    on_installed: OnInstalled<'_>,
) -> io::Result<()> {
    loop {
        // The lock must be released before the installation, so that another thread can receive.
        let received = sys::lock(receiver).recv();
        match received {
            Ok(pages) => install(memory, pages, on_installed)?,
            Err(_) => return Ok(()),
        }
    }
}

fn install(memory: &LazyMemory, pages: Pages, on_installed: OnInstalled<'_>) -> io::Result<()> {
    memory.install(&pages)?;
    for (range, contents) in pages {
        on_installed(range, &contents);
    }
    Ok(())
}
