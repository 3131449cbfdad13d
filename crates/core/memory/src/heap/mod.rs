//! A station's local copy of the heap: tracks which pages are present, and lets the protocol
//! install, update and evict them. [`access`] implements transactional accesses, and [`write_set`]
//! the end of a transaction.
//!
//! ```text
//!            install, install_zero (also during a transaction)
//!   absent ──────────────────────────────────────────────► present
//!   all bytes zero ◄────────────────────────────────────── write, apply between transactions;
//!                        evict (between transactions)      read, open, overwrite within one
//! ```
//!
//! A transaction begins with its first access and ends with `finish`, `rollback` or
//! `finish_pending`. After `finish_pending`, its writes can still be undone (see [`pending`]).

#![allow(unsafe_code)]

mod access;
mod blind_writes;
mod eviction;
mod page_table;
mod pending;
mod slices;
mod undo_log;
mod write_set;

use std::collections::VecDeque;
use std::{fmt, io};

use plurix_wire::message::PageRange;
use plurix_wire::{
    ByteRanges, CacheLineMask, PAGE_BYTES, PageBytes, PageNumber, Section, WriteSetBuilder,
};

use crate::simd_compare::Comparer;
use crate::sys::{self, Backend, Mapping};
use crate::{Error, page_offset, round_to_pages};
use page_table::PageTable;
use pending::PendingWrites;
pub use slices::HeapSlices;
use undo_log::UndoLog;

/// Smallest size that [`HeapMemory::reserve`] falls back to, unless the caller requested less.
const RESERVE_BYTES_MIN: u64 = 64 << 20;

/// A station's local copy of the heap, with software access checks for transactions. The [crate
/// documentation](crate) explains why its references are sound.
///
/// The type is `Send` but not `Sync`:
///
/// ```compile_fail,E0277
/// fn shared<T: Sync>() {}
/// shared::<plurix_memory::HeapMemory>();
/// ```
pub struct HeapMemory {
    memory: Mapping,
    table: PageTable,
    undo: UndoLog,
    blind_writes: ByteRanges,
    pending: PendingWrites,
    comparer: Comparer,
    builder: WriteSetBuilder,
    /// The buffers of the latest large write sets. Reusing them avoids page faults.
    spare: VecDeque<bytes::Bytes>,
}

impl HeapMemory {
    /// Reserves address space for a heap of `bytes`, rounded up to whole pages and capped at
    /// [`plurix_wire::HEAP_BYTES_MAX`]. Only installed pages use memory. If the reservation fails,
    /// the size is halved until it succeeds, so check [`len`](Self::len) for the actual size.
    ///
    /// # Errors
    /// [`Error::Reserve`] if even 64 MiB, or the requested size if that is smaller, is unavailable.
    pub fn reserve(bytes: u64) -> Result<Self, Error> {
        let requested = round_to_pages(bytes);
        let min_size = requested.min(RESERVE_BYTES_MIN);
        let max_size = sys::heap_bytes_max(Backend::Native) / PAGE_BYTES as u64 * PAGE_BYTES as u64;
        let mut size = requested.min(max_size);
        let failure = |source| Error::Reserve {
            bytes: min_size,
            source,
        };
        if size < min_size {
            return Err(failure(io::ErrorKind::FileTooLarge.into()));
        }
        loop {
            match Self::with_backend(Backend::Native, size) {
                Ok(heap) => return Ok(heap),
                Err(source) if size == min_size => return Err(failure(source)),
                Err(_) => size = round_to_pages(size / 2).max(min_size),
            }
        }
    }

    /// Creates a heap backed by the global allocator, for simulation and Miri. `bytes` is rounded
    /// as in [`reserve`](Self::reserve). The heap differs from a reserved one only in performance.
    pub fn emulated(bytes: u64) -> Result<Self, Error> {
        let bytes = round_to_pages(bytes);
        Self::with_backend(Backend::Emulated, bytes)
            .map_err(|source| Error::Reserve { bytes, source })
    }

    fn with_backend(backend: Backend, bytes: u64) -> io::Result<Self> {
        // The cast is lossless: `sys` only compiles for 64-bit targets.
        let bytes = bytes as usize;
        Ok(Self {
            memory: Mapping::heap(backend, bytes)?,
            table: PageTable::new(backend, bytes / PAGE_BYTES)?,
            undo: UndoLog::default(),
            blind_writes: ByteRanges::default(),
            pending: PendingWrites::default(),
            comparer: Comparer::detect(),
            builder: WriteSetBuilder::new(),
            spare: VecDeque::new(),
        })
    }

    /// Returns the size of the heap in bytes, a multiple of the page size.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a heap is never empty")]
    pub fn len(&self) -> u64 {
        self.memory.len() as u64
    }

    /// Returns whether `page` is cached locally. Returns `false` for a page that is out of bounds.
    #[must_use]
    pub fn is_present(&self, page: PageNumber) -> bool {
        self.table.is_present(page)
    }

    /// Returns the number of locally cached pages.
    #[must_use]
    pub fn present_count(&self) -> usize {
        self.table.present_count()
    }

    /// Iterates over the present pages in ascending order, by scanning the whole presence bitmap.
    pub fn present_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.table.present_pages()
    }

    /// Installs `page` with the contents `bytes`. May be called during a transaction.
    ///
    /// # Panics
    /// If the page is out of bounds, or is already present and may therefore be referenced.
    pub fn install(&self, page: PageNumber, bytes: &PageBytes) {
        self.assert_absent(page);
        // SAFETY: the page is absent, and references only point into present pages, so no reference
        // (including `bytes`) overlaps it.
        unsafe { self.memory.store(page_offset(page), bytes) };
        self.table.set_present(page);
    }

    /// Allocates physical memory for `range` to speed up a later [`install`](Self::install). Call
    /// this while waiting for the pages to arrive. Prefaulting a range costs a quarter less than
    /// faulting its pages individually.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn prefault(&self, range: PageRange) {
        let start = page_offset(range.first);
        let bytes = start..start + range.count as usize * PAGE_BYTES;
        if range.count > 1 && self.memory.populate(bytes) {
            return;
        }
        for page in range.pages().filter(|page| !self.is_present(*page)) {
            // SAFETY: the page is absent, and references only point into present pages. Storing a
            // zero preserves the invariant that absent pages are zeroed.
            unsafe { self.memory.store(page_offset(page), &[0]) };
        }
    }

    /// Installs `page` as all zeros, without touching its memory. May be called during a
    /// transaction.
    ///
    /// # Panics
    /// If the page is out of bounds, or is already present and may therefore be referenced.
    pub fn install_zero(&self, page: PageNumber) {
        self.assert_absent(page);
        // An absent page is already zeroed: it was either never written or cleared on eviction.
        self.table.set_present(page);
        self.table.set_zero(page, true);
    }

    /// Evicts `page` and releases its memory. Does nothing if the page is absent.
    ///
    /// # Panics
    /// If a transaction is in progress, because its undo log and access masks would outlive the
    /// page.
    pub fn evict(&mut self, page: PageNumber) {
        self.assert_idle();
        if self.is_present(page) {
            self.evict_range(PageRange::new(page, 1));
        }
    }

    /// Evicts the pages in `range` and releases their memory with one system call.
    ///
    /// # Panics
    /// If a transaction is in progress or the range is out of bounds.
    pub fn evict_range(&mut self, range: PageRange) {
        self.assert_idle();
        let start = page_offset(range.first);
        let bytes = start..start + range.count as usize * PAGE_BYTES;
        let released = self.memory.release(bytes);
        for page in range.pages() {
            if !self.is_present(page) {
                continue;
            }
            if !released {
                // SAFETY: `&mut self` excludes every reference into the heap.
                unsafe { self.memory.store(page_offset(page), &[0; PAGE_BYTES]) };
            }
            self.table.set_absent(page);
            self.pending.remove_page(page);
            self.forget_image(page);
        }
    }

    /// Writes `bytes` at byte `offset` of a present page.
    ///
    /// # Panics
    /// If a transaction is in progress (it would observe two snapshots), if the page is absent, or
    /// if the write crosses the end of the page.
    pub fn write(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        self.assert_idle();
        self.write_present(page, offset, bytes);
    }

    /// Applies the changes in `section` to its page. Bytes written by in-flight commits stay
    /// visible on top of these changes.
    ///
    /// # Panics
    /// If a transaction is in progress or the page is absent.
    pub fn apply(&mut self, section: &Section<'_>) {
        self.assert_idle();
        if !self.pending.is_empty() {
            return self.apply_to_base(section);
        }
        for extent in section.extents() {
            self.write_present(section.page(), usize::from(extent.offset), extent.bytes);
        }
    }

    /// Returns the contents of `page` if it is present, including uncommitted writes. The access is
    /// not added to the read set, so it is intended for the protocol and not for applications.
    #[must_use]
    pub fn page_bytes(&self, page: PageNumber) -> Option<&PageBytes> {
        // SAFETY: the page is present, so nothing writes to it through `&self`.
        self.is_present(page)
            .then(|| unsafe { self.memory.array(page_offset(page)) })
    }

    /// Returns the cache lines of `page` that the current transaction opened or overwrote.
    #[must_use]
    pub fn saved_lines(&self, page: PageNumber) -> CacheLineMask {
        let saved = || self.table.saved(page.0 as usize);
        CacheLineMask(if self.is_present(page) { saved() } else { 0 })
    }

    /// Returns whether no transaction is in progress, meaning that nothing was accessed since the
    /// last one ended.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.table.is_idle()
    }

    fn write_present(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        let (is_present, length) = (self.is_present(page), bytes.len());
        assert!(is_present, "page {page} must be present to be written");
        let fits = offset <= PAGE_BYTES && length <= PAGE_BYTES - offset;
        assert!(fits, "{length} bytes at {offset} overrun page {page}");
        self.forget_image(page);
        // SAFETY: `&mut self` excludes every reference into the heap, so `bytes` cannot overlap it.
        unsafe { self.memory.store(page_offset(page) + offset, bytes) };
    }

    /// Records that the committed contents of `page` change, so the undo log must copy them again.
    fn forget_image(&mut self, page: PageNumber) {
        self.table.set_zero(page, false);
        self.undo.images.remove(page);
    }

    fn assert_idle(&self) {
        assert!(
            self.is_idle(),
            "a transaction is in progress: finish it or roll it back first"
        );
    }

    fn assert_absent(&self, page: PageNumber) {
        assert!(
            !self.is_present(page),
            "page {page} is present: references into it may exist"
        );
    }
}

impl fmt::Debug for HeapMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeapMemory")
            .field("len", &self.len())
            .field("present", &self.present_count())
            .field("idle", &self.is_idle())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
