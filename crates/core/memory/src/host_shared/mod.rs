//! Host-shared memory for teams whose stations all run on one host. It contains the pages of their
//! [views](crate::View), a shared page table, [locks] and a [barrier].
//!
//! ```text
//!   pages   one memfd, which each station maps instead of its private one
//!   table   a second memfd:  0       token, counters
//!                            4 KiB   barrier, locks
//!                            ...     one state word per page
//! ```
//!
//! Other processes can write anything to the table at any time, so all its words are atomic and
//! readers must tolerate any value. A misbehaving station can corrupt only the results of its own
//! team.

#![allow(unsafe_code)]

mod barrier;
mod lock_word;
mod locks;

use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use plurix_protocol::team::{PAGE_TABLE_COUNTERS, PageTable};
use plurix_wire::{PAGE_BYTES, PageNumber};
#[cfg(all(target_os = "linux", not(miri)))]
use rustix::thread::futex;

use crate::sys::{Backend, HostPages, Mapping, open_descriptor};
pub use barrier::{Arrival, BarrierResult};
pub use lock_word::LockWord;
pub use locks::LockResult;
use locks::SLOTS;

const COUNTS_OFFSET: usize = size_of::<u64>();
const BARRIER_OFFSET: usize = PAGE_BYTES;
const LOCKS_OFFSET: usize = BARRIER_OFFSET + barrier::BYTES;
const PAGE_STATES_OFFSET: usize = LOCKS_OFFSET + SLOTS * locks::SLOT_BYTES;
const _: () = assert!(COUNTS_OFFSET + PAGE_TABLE_COUNTERS * size_of::<u64>() <= BARRIER_OFFSET);

/// Memory shared by the stations of a team on one host. Clones refer to the same memory.
#[derive(Clone)]
pub struct HostMemory(Arc<Inner>);

struct Inner {
    pages: HostPages,
    page_count: usize,
    table: Mapping,
    /// The memfd through which other processes map the table.
    descriptor: Option<OwnedFd>,
}

// SAFETY: the table is only accessed through atomics.
unsafe impl Sync for Inner {}

impl HostMemory {
    /// Creates zeroed memory for views of size `bytes`. Other processes must pass the same `token`
    /// to [`open`](Self::open).
    pub fn create(bytes: u64, token: u64) -> io::Result<Self> {
        let pages = HostPages::create(bytes as usize)?;
        let (table, descriptor) = Mapping::shared(table_bytes(bytes))?;
        let memory = Self::new(bytes, pages, table, Some(descriptor));
        memory.token().store(token, Ordering::Release);
        Ok(memory)
    }

    /// Opens the memory that another process on this host identified by [`name`](Self::name).
    ///
    /// # Errors
    /// If that process is inaccessible, for example in another container, or has no such memory.
    pub fn open(name: &str, bytes: u64, token: u64) -> io::Result<Self> {
        let mut numbers = name.split('/').map(str::parse::<u32>);
        let mut next = || match numbers.next() {
            Some(Ok(number)) => Ok(number),
            _ => Err(io::Error::from(io::ErrorKind::InvalidInput)),
        };
        let [process, pages, table] = [next()?, next()?, next()?];
        let table = open_descriptor(process, table)?;
        let mapping = Mapping::open_shared(&table, table_bytes(bytes))?;
        let pages = HostPages::open(open_descriptor(process, pages)?, bytes as usize)?;
        let memory = Self::new(bytes, pages, mapping, Some(table));
        match memory.token().load(Ordering::Acquire) == token {
            true => Ok(memory),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Creates memory for [emulated](crate::Mechanism::Emulated) views within one process.
    pub fn emulated(bytes: u64) -> io::Result<Self> {
        let pages = HostPages::emulated(bytes as usize)?;
        let table = Mapping::heap(Backend::Emulated, table_bytes(bytes))?;
        Ok(Self::new(bytes, pages, table, None))
    }

    fn new(bytes: u64, pages: HostPages, table: Mapping, descriptor: Option<OwnedFd>) -> Self {
        Self(Arc::new(Inner {
            pages,
            page_count: bytes as usize / PAGE_BYTES,
            table,
            descriptor,
        }))
    }

    /// Returns the name that other processes on this host pass to [`open`](Self::open). The name is
    /// valid while this process holds the memory.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        let [pages, table] = [self.0.pages.descriptor()?, self.0.descriptor.as_ref()?];
        let [pages, table] = [pages, table].map(AsRawFd::as_raw_fd);
        Some(format!("{}/{pages}/{table}", std::process::id()))
    }

    pub(crate) fn pages(&self) -> &HostPages {
        &self.0.pages
    }

    /// Returns the total size of the shared pages in bytes.
    pub(crate) fn page_bytes(&self) -> usize {
        self.0.page_count * PAGE_BYTES
    }

    fn token(&self) -> &AtomicU64 {
        &self.words(0, 1)[0]
    }

    /// Returns `count` atomic words of the table, starting at byte offset `at`.
    fn words<T: Word>(&self, at: usize, count: usize) -> &[T] {
        let table = &self.0.table;
        let is_inside = table.contains(at, count * size_of::<T>());
        assert!(is_inside && at.is_multiple_of(size_of::<T>()));
        // SAFETY: the words are in bounds, aligned, initialized, and mapped while `self` lives.
        // They are only accessed atomically, always with the same size.
        unsafe { std::slice::from_raw_parts(table.pointer(at).cast(), count) }
    }
}

/// Marker for the atomic integer types that the table contains.
trait Word {}

impl Word for AtomicU32 {}

impl Word for AtomicU64 {}

fn table_bytes(bytes: u64) -> usize {
    let page_states = bytes as usize / PAGE_BYTES * size_of::<u32>();
    (PAGE_STATES_OFFSET + page_states).next_multiple_of(PAGE_BYTES)
}

/// Sleeps for at most `timeout` if `word` equals `expected`.
#[cfg(all(target_os = "linux", not(miri)))]
fn futex_wait(word: &AtomicU32, expected: u32, timeout: Duration) {
    let timeout = rustix::time::Timespec::try_from(timeout).ok();
    // The caller rechecks the word, whatever the reason for waking.
    let _ = futex::wait(word, futex::Flags::empty(), expected, timeout.as_ref());
}

/// Wakes up to `count` threads that are waiting on `word`.
#[cfg(all(target_os = "linux", not(miri)))]
fn futex_wake(word: &AtomicU32, count: u32) {
    // The result is irrelevant: there may be no waiters.
    let _ = futex::wake(word, futex::Flags::empty(), count);
}

#[cfg(not(all(target_os = "linux", not(miri))))]
fn futex_wait(_: &AtomicU32, _: u32, _: Duration) {
    std::thread::yield_now();
}

#[cfg(not(all(target_os = "linux", not(miri))))]
fn futex_wake(_: &AtomicU32, _: u32) {}

impl PageTable for HostMemory {
    fn page(&self, page: PageNumber) -> &AtomicU32 {
        let page = page.0 as usize;
        assert!(page < self.0.page_count, "page {page} is out of bounds");
        &self.words(PAGE_STATES_OFFSET + page * size_of::<u32>(), 1)[0]
    }

    fn counters(&self) -> &[AtomicU64] {
        self.words(COUNTS_OFFSET, PAGE_TABLE_COUNTERS)
    }
}

impl fmt::Debug for HostMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostMemory")
            .field("pages", &self.0.page_count)
            .finish_non_exhaustive()
    }
}
