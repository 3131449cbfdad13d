//! A station's view of shared pages: the program works on it by plain loads and stores, and the
//! protocol learns of first accesses by page faults.
//!
//! ```text
//!   program ──load, store──► view ─────┐                 closed to the program: none
//!      │                               ├── one memfd                        or to its stores: read
//!      │ page fault                    │                 open:              write
//!      ▼                               │
//!   Faults::fault ──► protocol ──► alias                 always open, to the protocol alone
//!                        │
//!                        └── set_access ──► view
//! ```
//!
//! The memory is mapped twice. The protocol reaches it by the *alias*, which is never closed, so that
//! it can bring a page, compare it with its twin, and change bytes of it, while the program is kept
//! from the page or is at work in it. How pages are closed is a [`Mechanism`], chosen at run time.
//!
//! Rules for the protocol, beside what each function says:
//! - To copy a page that the program may write: make it [`Access::Read`], then copy. A store that
//!   comes later faults and waits until the handler opens the page again.
//! - Never touch the program's side while holding a lock that [`FaultHandler::fault`] takes.
//! - A system call gets `EFAULT` for memory that is closed, and raises no fault. Calls that go through
//!   the C library are served all the same (`touch.rs`); for others programs touch what they hand over.
//!
//! A fault that the view can serve alone never reaches the protocol: when two threads fault on one
//! page, or when the kernel took an open page out of the page table, the handler puts it back by
//! what [`View::access`] says.

#![allow(unsafe_code)]

mod atomic_cell;
mod atomic_copy;
mod buffer_pool;
mod cache_warming;
mod fault_dispatch;
mod fill;
mod fixed_addresses;
mod handle;
mod masked_store;
#[cfg(all(target_os = "linux", not(miri)))]
mod prefault;
mod signal_stack;
mod twins;

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use plurix_wire::{HEAP_BYTES_MAX, PAGE_BYTES, PageBytes, PageNumber};

use crate::Error;
use crate::borrows::{BorrowKind, BorrowTable, BorrowedRange};
use crate::host_shared::HostMemory;
use crate::simd_compare::Comparer;
use crate::sys::{Backend, ViewMemory, ZeroedSlice};
use buffer_pool::BufferPool;
use fault_dispatch::Registration;
use fill::FilledPages;
use masked_store::Patcher;
use twins::Twins;

pub use plurix_protocol::team::Access;
pub use plurix_wire::message::PageRange;

pub use atomic_cell::{Cell, Number};
pub use fault_dispatch::FaultHandler;
pub use fixed_addresses::FixedAddresses;
pub use handle::ViewHandle;
pub use signal_stack::with_fault_stack;
#[cfg(all(target_os = "linux", not(miri)))]
pub(crate) use {fault_dispatch::is_any_view_registered, prefault::prefault};

/// Pages on either side of one that is put back that may be put back with it.
const REMAP_RADIUS_PAGES: usize = 4096;

/// How pages are closed to the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mechanism {
    /// By a userfaultfd: the fastest, and without a limit on how scattered open pages are.
    Userfault,
    /// By `mprotect`, where userfaultfd is forbidden or unknown to the kernel.
    Mprotect,
    /// Not at all: memory from the allocator, for simulation and Miri. Nothing faults; who uses it
    /// asks [`View::access`] first. Slices are lent of open pages alone, and as both sides are one
    /// mapping here, the protocol must not touch what is lent: it panics.
    Emulated,
}

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Userfault => "userfaultfd",
            Self::Mprotect => "mprotect",
            Self::Emulated => "emulation",
        })
    }
}

/// The protocol's side of a view; see the module's text. The program's is a [`ViewHandle`].
///
/// When it is dropped the view is [abandoned](Self::abandon); the memory goes with the last handle.
pub struct View {
    inner: Arc<Inner>,
    twins: Twins,
    filled: FilledPages,
    buffers: BufferPool,
    comparer: Comparer,
    patcher: Patcher,
    system_calls: u64,
    fallback_reason: Option<String>,
    /// What the kernel refused the protocol, which cannot do anything about it.
    pub(crate) failure: Option<Error>,
}

/// What both sides, and the handler of faults, share.
struct Inner {
    /// Where the handler finds the view. First, to go before the memory.
    registration: OnceLock<Registration>,
    memory: ViewMemory,
    mechanism: Mechanism,
    /// The access to each page, as a number.
    table: ZeroedSlice<AtomicU8>,
    /// Held while pages are opened or closed, and by the handler while it puts one back: never
    /// while anybody touches the program's side, nor while the protocol is asked.
    protection_lock: Mutex<()>,
    /// Everything is open for ever.
    is_abandoned: AtomicBool,
    borrows: BorrowTable,
    /// Others have the same memory.
    is_host_shared: AtomicBool,
}

impl View {
    /// Reserves a view of `bytes`, rounded up to whole pages and at most [`HEAP_BYTES_MAX`], all of
    /// it closed; memory is used only for pages that are filled. Without a `mechanism` it takes the
    /// best one that works here.
    pub fn reserve(bytes: u64, mechanism: Option<Mechanism>) -> Result<Self, Error> {
        Self::reserve_at(bytes, mechanism, None)
    }

    /// As [`reserve`](Self::reserve), with the program's side at given addresses.
    pub fn reserve_at(
        bytes: u64,
        mechanism: Option<Mechanism>,
        placement: Option<&FixedAddresses>,
    ) -> Result<Self, Error> {
        let bytes = bytes.clamp(1, HEAP_BYTES_MAX);
        let bytes = bytes.next_multiple_of(PAGE_BYTES as u64);
        let reserve_with = |mechanism| {
            Self::with_mechanism(bytes as usize, mechanism, placement).map_err(|source| {
                Error::View {
                    bytes,
                    mechanism,
                    source,
                }
            })
        };
        if let Some(mechanism) = mechanism {
            return reserve_with(mechanism);
        }
        if cfg!(not(all(target_os = "linux", not(miri)))) {
            return reserve_with(Mechanism::Emulated);
        }
        match Self::with_mechanism(bytes as usize, Mechanism::Userfault, placement) {
            Ok(view) => Ok(view),
            Err(error) => {
                let mut view = reserve_with(Mechanism::Mprotect)?;
                view.fallback_reason = Some(error.to_string());
                Ok(view)
            }
        }
    }

    fn with_mechanism(
        bytes: usize,
        mechanism: Mechanism,
        placement: Option<&FixedAddresses>,
    ) -> io::Result<Self> {
        let backend = match mechanism {
            Mechanism::Userfault | Mechanism::Mprotect => Backend::Native,
            Mechanism::Emulated => Backend::Emulated,
        };
        Self::from_memory(
            ViewMemory::new(bytes, mechanism, placement)?,
            mechanism,
            backend,
        )
    }

    /// An emulated view of memory that others have as well.
    pub fn emulated_on(host_memory: &HostMemory) -> io::Result<Self> {
        let memory = ViewMemory::emulated_on(host_memory.pages(), host_memory.page_bytes())?;
        let view = Self::from_memory(memory, Mechanism::Emulated, Backend::Emulated)?;
        view.inner.is_host_shared.store(true, Ordering::Relaxed);
        Ok(view)
    }

    fn from_memory(memory: ViewMemory, mechanism: Mechanism, backend: Backend) -> io::Result<Self> {
        let inner = Inner {
            registration: OnceLock::new(),
            table: ZeroedSlice::new(backend, memory.len() / PAGE_BYTES)?,
            memory,
            mechanism,
            protection_lock: Mutex::default(),
            is_abandoned: AtomicBool::new(false),
            borrows: BorrowTable::default(),
            is_host_shared: AtomicBool::new(false),
        };
        Ok(Self {
            filled: FilledPages::new(backend, inner.page_count())?,
            buffers: BufferPool::default(),
            inner: Arc::new(inner),
            twins: Twins::default(),
            comparer: Comparer::detect(),
            patcher: Patcher::detect(),
            system_calls: 0,
            fallback_reason: None,
            failure: None,
        })
    }

    /// Has this memory from now on, as others have: to be said before any page is filled or opened.
    ///
    /// # Errors
    /// [`Error::View`]; then the view is of no use any more.
    pub fn attach(&mut self, host_memory: &HostMemory) -> Result<(), Error> {
        let result = match host_memory.pages().descriptor() {
            Some(pages) if host_memory.page_bytes() == self.inner.memory.len() => {
                self.inner.memory.access_control().attach(pages)
            }
            _ => Err(io::ErrorKind::InvalidInput.into()),
        };
        self.inner.is_host_shared.store(true, Ordering::Relaxed);
        result.map_err(|source| Error::View {
            bytes: self.len(),
            mechanism: self.mechanism(),
            source,
        })
    }

    /// Length in bytes, whole pages.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a view has one page at least")]
    pub fn len(&self) -> u64 {
        self.inner.memory.len() as u64
    }

    /// How pages are closed here.
    #[must_use]
    pub fn mechanism(&self) -> Mechanism {
        self.inner.mechanism
    }

    /// Why this view does without userfaultfd, if it was free to choose.
    #[must_use]
    pub fn fallback_reason(&self) -> Option<&str> {
        self.fallback_reason.as_deref()
    }

    /// How often the kernel was asked to change what is open.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.system_calls
    }

    /// The program's side.
    #[must_use]
    pub fn handle(&self) -> ViewHandle {
        ViewHandle::new(Arc::clone(&self.inner))
    }

    /// Has `faults` asked from now on when the program touches what is closed; before that, such a
    /// fault ends the process. Emulated views never ask.
    ///
    /// # Errors
    /// [`Error::TooManyViews`], among which those count that only handles keep, or [`Error::FaultSetup`] if
    /// the signals cannot be caught.
    pub fn set_fault_handler(&mut self, handler: Arc<dyn FaultHandler>) -> Result<(), Error> {
        if self.mechanism() == Mechanism::Emulated {
            return Ok(());
        }
        let cell = &self.inner.registration;
        let registration = match cell.get() {
            Some(registration) => registration,
            None => {
                let registration = Registration::new(&self.inner)?;
                cell.get_or_init(|| registration)
            }
        };
        registration.set_handler(Some(handler));
        Ok(())
    }

    /// What the kernel refused the protocol since this was last asked: pages are closed that should be
    /// open, and the team cannot go on.
    pub fn take_failure(&mut self) -> Option<Error> {
        self.failure.take()
    }

    /// What the program may do with `page`.
    ///
    /// # Panics
    /// If the page lies beyond the view.
    #[must_use]
    pub fn access(&self, page: PageNumber) -> Access {
        self.inner.access(page)
    }

    /// Opens or closes a run of pages, by one system call (two, to let stores in by userfaultfd) where
    /// they were alike before, or where they are closed, or where stores are shut out and some of them
    /// were not let in. What was stored to a page remains, also while it is closed. Does nothing once the
    /// view is abandoned.
    ///
    /// # Errors
    /// [`Error::Access`], or [`Error::TooManyMappings`]: the pages before those named are changed, and
    /// those named are closed, with all that was stored to them.
    ///
    /// # Panics
    /// If the run leaves the view.
    pub fn set_access(&mut self, range: PageRange, access: Access) -> Result<(), Error> {
        let inner = &*self.inner;
        let mut rest = inner.page_indices(range);
        let _guard = inner.lock();
        if inner.is_abandoned() {
            return Ok(());
        }
        let any_old_access =
            access == Access::None || inner.memory.access_control().supports_mixed_access();
        while let Some(first) = rest.find(|&page| inner.access_at(page) != access) {
            let from = inner.access_at(first);
            // To protect what is protected already changes nothing, nor to open what is open.
            let can_skip_unchanged = any_old_access || from != Access::None;
            let mut end = first + 1;
            for page in rest.clone() {
                let old = inner.access_at(page);
                if old == from || (any_old_access && old != access) {
                    end = page + 1;
                } else if !(can_skip_unchanged && old == access) {
                    break;
                }
            }
            rest.start = end;
            self.system_calls += inner.change_access(first..end, from, access)?;
        }
        Ok(())
    }

    /// Copies a page out, while the program may be storing to it: bytes that are not being stored
    /// are right.
    ///
    /// # Panics
    /// If the page lies beyond the view.
    pub fn read_page(&self, page: PageNumber, into: &mut PageBytes) {
        self.inner.assert_not_borrowed(page, false);
        let words = self.inner.memory.page(page_offset(page));
        if self.inner.access(page) < Access::Write {
            // SAFETY: the program can store to pages with `Access::Write` alone, and the protocol
            // stores by `&mut View`, so nobody changes the page; `into` is elsewhere, for it is borrowed
            // exclusively.
            unsafe {
                words
                    .as_ptr()
                    .cast::<PageBytes>()
                    .copy_to_nonoverlapping(into, 1);
            }
            return;
        }
        for (word, bytes) in words.iter().zip(into.as_chunks_mut().0) {
            *bytes = word.load(Ordering::Relaxed).to_ne_bytes();
        }
    }

    /// Opens everything for ever: the program runs on, on whatever bytes there are, without faults,
    /// until it asks somebody who knows better. Threads that wait in a fault go on as soon as
    /// [`FaultHandler::fault`] returns.
    pub fn abandon(&mut self) -> Result<(), Error> {
        let inner = &*self.inner;
        let _guard = inner.lock();
        if inner.is_abandoned() {
            return Ok(());
        }
        self.system_calls += 1;
        let result = inner.memory.access_control().unprotect_all();
        result.map_err(|source| Error::Access {
            range: inner.all_pages(),
            source,
        })?;
        inner.is_abandoned.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether everything is open for ever.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.inner.is_abandoned()
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // Nobody will answer a fault any more. If the kernel refuses, the next one ends the process,
        // as it must.
        let _ = self.abandon();
        if let Some(registration) = self.inner.registration.get() {
            registration.set_handler(None);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.is_host_shared.load(Ordering::Relaxed) {
            return;
        }
        // To unmap what has memory behind it takes long, and nobody else of the process can map anything
        // meanwhile; the memory goes without that. If the kernel refuses, it goes with the mapping.
        let _ = self
            .memory
            .access_control()
            .discard(byte_range(0..self.page_count()));
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View")
            .field("len", &self.len())
            .field("mechanism", &self.mechanism())
            .field("twins", &self.twins.len())
            .field("is_abandoned", &self.is_abandoned())
            .finish_non_exhaustive()
    }
}

impl Inner {
    fn page_count(&self) -> usize {
        self.table.len()
    }

    fn all_pages(&self) -> PageRange {
        let count = u32::try_from(self.page_count()).unwrap_or(u32::MAX);
        PageRange::new(PageNumber(0), count)
    }

    /// The indices of the pages of `range`.
    ///
    /// # Panics
    /// If it leaves the view.
    fn page_indices(&self, range: PageRange) -> Range<usize> {
        let first = range.first.0 as usize;
        let pages = first..first + range.count as usize;
        assert!(pages.end <= self.page_count(), "{range} leave the view");
        pages
    }

    fn access(&self, page: PageNumber) -> Access {
        if self.is_abandoned() {
            return Access::Write;
        }
        self.access_at(page.0 as usize)
    }

    fn access_at(&self, page: usize) -> Access {
        match self.table[page].load(Ordering::Acquire) {
            0 => Access::None,
            1 => Access::Read,
            _ => Access::Write,
        }
    }

    fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.protection_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes pages from one access to another; returns the number of system calls. If the kernel
    /// refuses, it may have done a part, and all of them are closed.
    fn change_access(&self, pages: Range<usize>, from: Access, to: Access) -> Result<u64, Error> {
        let access_control = self.memory.access_control();
        let result = access_control.set_access(byte_range(pages.clone()), from, to);
        let revoked = result.is_err()
            && access_control
                .set_access(byte_range(pages.clone()), from, Access::None)
                .is_ok();
        if result.is_ok() || revoked {
            let access = if revoked { Access::None } else { to };
            for page in pages.clone() {
                self.table[page].store(access as u8, Ordering::Release);
            }
        }
        result.map_err(|source| {
            let range = PageRange::new(PageNumber(pages.start as u32), pages.len() as u32);
            let is_full = source.kind() == io::ErrorKind::OutOfMemory;
            if is_full && self.mechanism == Mechanism::Mprotect {
                Error::TooManyMappings { range, source }
            } else {
                Error::Access { range, source }
            }
        })
    }

    /// Puts `page` back where the access to it suffices for `required`, with neighbours of the same access
    /// where that costs nothing; returns whether that was so.
    fn try_remap(&self, page: usize, required: Access) -> bool {
        let _guard = self.lock();
        if self.is_abandoned() {
            return true;
        }
        let access = self.access_at(page);
        if access < required {
            return false;
        }
        let access_control = self.memory.access_control();
        let (mut first, mut end) = (page, page + 1);
        if access_control.supports_mixed_access() {
            let has_same_access = |page: &usize| self.access_at(*page) == access;
            let before = (page.saturating_sub(REMAP_RADIUS_PAGES)..page).rev();
            let after = end..self.page_count().min(end + REMAP_RADIUS_PAGES);
            first -= before.take_while(has_same_access).count();
            end += after.take_while(has_same_access).count();
        }
        access_control.remap(byte_range(first..end), access).is_ok()
    }

    /// Where both sides are one mapping, the protocol keeps away from what is lent.
    fn assert_not_borrowed(&self, page: PageNumber, for_write: bool) {
        if self.mechanism == Mechanism::Emulated {
            let requested = BorrowedRange {
                offset: page.offset(),
                length: PAGE_BYTES as u64,
                kind: match for_write {
                    true => BorrowKind::Write,
                    false => BorrowKind::Read,
                },
            };
            let conflict = self.borrows.find_conflict(requested);
            assert!(
                conflict.is_none(),
                "page {page} of an emulated view is lent"
            );
        }
    }
}

/// Position of the page's first byte in the view.
fn page_offset(page: PageNumber) -> usize {
    page.0 as usize * PAGE_BYTES
}

fn byte_range(pages: Range<usize>) -> Range<usize> {
    pages.start * PAGE_BYTES..pages.end * PAGE_BYTES
}

#[cfg(test)]
mod tests;
