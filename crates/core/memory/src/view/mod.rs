//! A station's view of page-based shared memory. The application uses ordinary loads and stores,
//! and the protocol detects first accesses through page faults.
//!
//! ```text
//!   application ──load, store──► application mapping ──┐      access per page:
//!      │                                 ▲             │      none, read or write
//!      │ page fault           set_access │             ├── one memfd
//!      ▼                                 │             │
//!   FaultHandler::fault ────────────► protocol ──► alias      always writable, protocol only
//! ```
//!
//! The memory is mapped twice. Through the *alias* mapping, which is never protected, the protocol
//! can fill a page, diff it against its twin or patch it, whether or not the application has access
//! to the page. The protection [`Mechanism`] is selected at run time.
//!
//! In addition to the preconditions of each function, the protocol must observe these rules:
//! - To take a consistent copy of a writable page, first downgrade it to [`Access::Read`]. A later
//!   store faults and blocks until the handler makes the page writable again.
//! - Never access the application mapping while holding a lock that [`FaultHandler::fault`] takes.
//! - A system call on protected memory fails with `EFAULT` and raises no signal. The application
//!   must copy the data through a private buffer.
//!
//! Spurious faults never reach the protocol. If two threads fault on the same page, or the kernel
//! has dropped the page table entry of an accessible page, the signal handler restores the access
//! recorded in [`View::access`].

#![allow(unsafe_code)]

mod atomic_cell;
mod atomic_copy;
mod buffer_pool;
mod cache_warming;
mod fault_dispatch;
mod fill;
mod handle;
mod masked_store;
mod recycle;
mod signal_stack;
mod twins;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::{fmt, io};

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use crate::borrows::{BorrowKind, BorrowTable, BorrowedRange};
use crate::simd_compare::Comparer;
use crate::sys::{Backend, ViewMemory, ZeroedSlice};
use crate::{Error, page_offset, round_to_pages};
use buffer_pool::BufferPool;
use fault_dispatch::Registration;
use fill::FilledPages;
use masked_store::Patcher;
use recycle::Leftovers;
use twins::Twins;

pub use plurix_protocol::team::Access;
pub use plurix_wire::message::PageRange;

pub use atomic_cell::{Cell, Number};
pub use fault_dispatch::FaultHandler;
pub use handle::ViewHandle;
pub use signal_stack::with_fault_stack;

/// Maximum number of neighbors on each side that are remapped together with a faulting page.
const REMAP_RADIUS_PAGES: usize = 4096;

/// The mechanism that enforces page protection in a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mechanism {
    /// userfaultfd. It is the fastest mechanism and has no limit on fragmentation.
    Userfault,
    /// `mprotect`, for systems where userfaultfd is forbidden or unsupported.
    Mprotect,
    /// No hardware protection, for simulation and Miri. The memory comes from the allocator and
    /// never faults, so callers check [`View::access`] first, and only accessible pages can be
    /// borrowed. There is no separate alias, so the protocol panics if it accesses a borrowed page.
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

/// The protocol's interface to page-based shared memory. The application uses a [`ViewHandle`].
///
/// Dropping the view [abandons](Self::abandon) it. The memory is freed with the last handle.
pub struct View {
    inner: Arc<Inner>,
    twins: Twins,
    filled: FilledPages,
    buffers: BufferPool,
    comparer: Comparer,
    patcher: Patcher,
    system_calls: u64,
    leftovers: Leftovers,
    /// The first failed protection change. The protocol has no way to handle such an error, so the
    /// driver collects it with [`take_failure`](Self::take_failure).
    pub(crate) failure: Option<Error>,
}

/// State shared by the [`View`], its handles and the fault handler.
struct Inner {
    /// This view's entry in the fault handler's table. Declared first so that it is dropped before
    /// the memory.
    registration: OnceLock<Registration>,
    memory: ViewMemory,
    mechanism: Mechanism,
    /// The [`Access`] level of each page, stored as its discriminant.
    table: ZeroedSlice<AtomicU8>,
    /// Serializes protection changes, including remapping by the fault handler. It is never held
    /// while accessing the application mapping or calling the protocol.
    protection_lock: Mutex<()>,
    /// Set once all pages have been made permanently accessible.
    is_abandoned: AtomicBool,
    borrows: BorrowTable,
}

impl View {
    /// Reserves a view of `bytes`, rounded up to whole pages and capped at
    /// [`plurix_wire::HEAP_BYTES_MAX`]. All pages start inaccessible, and only filled pages use
    /// memory. If `mechanism` is `None`, the best available one is selected.
    pub fn reserve(bytes: u64, mechanism: Option<Mechanism>) -> Result<Self, Error> {
        let bytes = round_to_pages(bytes);
        let reserve_with = |mechanism| {
            Self::with_mechanism(bytes as usize, mechanism).map_err(|source| Error::View {
                bytes,
                mechanism,
                source,
            })
        };
        if let Some(mechanism) = mechanism {
            return reserve_with(mechanism);
        }
        if cfg!(not(all(target_os = "linux", not(miri)))) {
            return reserve_with(Mechanism::Emulated);
        }
        reserve_with(Mechanism::Userfault).or_else(|_| reserve_with(Mechanism::Mprotect))
    }

    fn with_mechanism(bytes: usize, mechanism: Mechanism) -> io::Result<Self> {
        Self::with_memory(ViewMemory::new(bytes, mechanism)?, mechanism)
    }

    fn with_memory(memory: ViewMemory, mechanism: Mechanism) -> io::Result<Self> {
        let backend = match mechanism {
            Mechanism::Userfault | Mechanism::Mprotect => Backend::Native,
            Mechanism::Emulated => Backend::Emulated,
        };
        let inner = Inner {
            registration: OnceLock::new(),
            table: ZeroedSlice::new(backend, memory.len() / PAGE_BYTES)?,
            memory,
            mechanism,
            protection_lock: Mutex::default(),
            is_abandoned: AtomicBool::new(false),
            borrows: BorrowTable::default(),
        };
        Ok(Self {
            filled: FilledPages::new(backend, inner.page_count())?,
            buffers: BufferPool::default(),
            inner: Arc::new(inner),
            twins: Twins::default(),
            comparer: Comparer::detect(),
            patcher: Patcher::detect(),
            system_calls: 0,
            leftovers: Leftovers::default(),
            failure: None,
        })
    }

    /// Returns the size of the view in bytes, a multiple of the page size.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a view is never empty")]
    pub fn len(&self) -> u64 {
        self.inner.memory.len() as u64
    }

    /// Returns the page protection mechanism in use.
    #[must_use]
    pub fn mechanism(&self) -> Mechanism {
        self.inner.mechanism
    }

    /// Returns the number of system calls made to change page protection.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.system_calls
    }

    /// Returns a handle through which the application accesses the view.
    #[must_use]
    pub fn handle(&self) -> ViewHandle {
        ViewHandle::new(Arc::clone(&self.inner))
    }

    /// Sets the handler for application accesses to protected pages. Without a handler, such an
    /// access kills the process. Emulated views never call the handler.
    ///
    /// # Errors
    /// [`Error::TooManyViews`] if the process has too many views, including those kept alive only
    /// by handles. [`Error::FaultSetup`] if the signal handler cannot be installed.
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

    /// Takes the first error from a protection change that the protocol requested since the last
    /// call. After such an error, required pages are inaccessible and the team cannot continue.
    pub fn take_failure(&mut self) -> Option<Error> {
        self.failure.take()
    }

    /// Returns the application's current access level for `page`.
    ///
    /// # Panics
    /// If the page is out of bounds.
    #[must_use]
    pub fn access(&self, page: PageNumber) -> Access {
        self.inner.access(page)
    }

    /// Sets the access level of a range of pages. Page contents are preserved, even while a page is
    /// inaccessible. Does nothing if the view is abandoned.
    ///
    /// One system call suffices if the pages had the same level, if all access is revoked, or if a
    /// mix of readable and writable pages is write-protected. With userfaultfd, upgrading from read
    /// to write access takes two.
    ///
    /// # Errors
    /// [`Error::Access`] or [`Error::TooManyMappings`]. The pages before the reported range have
    /// been changed. The reported pages are inaccessible but keep their contents.
    ///
    /// # Panics
    /// If the range is out of bounds.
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
            // Pages that already have the target level can be included in the call harmlessly.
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

    /// Copies `page` into `into`. The application may write concurrently, in which case only the
    /// bytes that it is not writing are guaranteed to be correct.
    ///
    /// # Panics
    /// If the page is out of bounds.
    pub fn read_page(&self, page: PageNumber, into: &mut PageBytes) {
        self.inner.assert_not_borrowed(page, false);
        let words = self.inner.memory.page(page_offset(page));
        if self.inner.access(page) < Access::Write {
            let source = words.as_ptr().cast::<PageBytes>();

            // SAFETY: the page cannot change, because the application needs `Access::Write` and the
            // protocol needs `&mut View` to write it. `into` is borrowed exclusively, so it cannot
            // overlap the page.
            unsafe { source.copy_to_nonoverlapping(into, 1) };
            return;
        }
        for (word, bytes) in words.iter().zip(into.as_chunks_mut().0) {
            *bytes = word.load(Ordering::Relaxed).to_ne_bytes();
        }
    }

    /// Makes all pages permanently accessible. The application keeps running without faults, on
    /// arbitrary contents, until it next calls into the runtime. Threads that are blocked in a
    /// fault resume as soon as [`FaultHandler::fault`] returns.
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

    /// Returns whether the view has been [abandoned](Self::abandon).
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.inner.is_abandoned()
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // A dropped view can no longer resolve faults, so unprotect all pages. If that fails, the
        // next fault kills the process, which is the only safe outcome.
        let _ = self.abandon();
        if let Some(registration) = self.inner.registration.get() {
            registration.set_handler(None);
        }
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

    /// Returns the page indices of `range`.
    ///
    /// # Panics
    /// If the range is out of bounds.
    fn page_indices(&self, range: PageRange) -> Range<usize> {
        let first = range.first.0 as usize;
        let pages = first..first + range.count as usize;
        assert!(pages.end <= self.page_count(), "out of bounds: {range}");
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
        crate::lock(&self.protection_lock)
    }

    /// Changes the access level of `pages` and returns the number of system calls. A failed call
    /// may have been applied partially, so all the pages are then made inaccessible.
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

    /// Resolves a spurious fault by remapping `page` if its recorded access level satisfies
    /// `required`. Neighbors with the same level are remapped too if the backend can do so in the
    /// same call. Returns whether the fault was resolved.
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

    /// Asserts that the protocol does not access borrowed bytes of an emulated view, which has no
    /// separate alias.
    fn assert_not_borrowed(&self, page: PageNumber, for_write: bool) {
        if self.mechanism == Mechanism::Emulated {
            let kind = match for_write {
                true => BorrowKind::Write,
                false => BorrowKind::Read,
            };
            let requested = BorrowedRange::new(page.offset(), PAGE_BYTES as u64, kind);
            let conflict = self.borrows.find_conflict(requested);
            assert!(conflict.is_none(), "emulated page {page} is borrowed");
        }
    }
}

fn byte_range(pages: Range<usize>) -> Range<usize> {
    pages.start * PAGE_BYTES..pages.end * PAGE_BYTES
}

#[cfg(test)]
mod tests;
