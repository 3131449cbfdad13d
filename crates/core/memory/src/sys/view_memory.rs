//! The doubly mapped memory of a view. The application mapping has per-page protection. The
//! protocol accesses the same pages through the alias mapping, which is always writable.

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::native;
use crate::view::{Access, Mechanism};

/// Number of 64-bit words in a cache line.
const LINE_WORDS: usize = CACHE_LINE_BYTES / size_of::<AtomicU64>();

/// A page protection backend, which owns both mappings of a view. All ranges are page-aligned byte
/// offsets from the start of the view.
pub(crate) trait AccessControl: Send + Sync {
    /// Returns the base addresses of the application mapping and the alias, in that order.
    fn bases(&self) -> [NonNull<u8>; 2];

    /// Returns whether [`set_access`](Self::set_access) accepts a range whose pages currently have
    /// different access levels.
    fn supports_mixed_access(&self) -> bool;

    /// Changes the access level of `range` and returns the number of system calls made. `from` is
    /// ignored when access is reduced.
    fn set_access(&self, range: Range<usize>, from: Access, to: Access) -> io::Result<u64>;

    /// Fills inaccessible pages that have no physical memory and maps them with `access`, in one
    /// operation. An empty `bytes` means zeros.
    ///
    /// Returns the number of bytes processed from the start of `range`, and the number of system
    /// calls. It stops at the first page that it cannot handle and leaves the rest unchanged.
    fn fill_and_map(&self, _range: Range<usize>, _bytes: &[u8], _access: Access) -> (usize, u64) {
        (0, 0)
    }

    /// Restores `access` to pages that should already have it. The kernel may have unmapped them,
    /// or the backend may have protected them to save resources.
    fn remap(&self, _range: Range<usize>, _access: Access) -> io::Result<()> {
        Ok(())
    }

    /// Makes all pages readable and writable, and ends the enforcement of access levels.
    fn unprotect_all(&self) -> io::Result<()>;

    /// Makes all pages inaccessible, also after [`unprotect_all`](Self::unprotect_all).
    fn protect_all(&self) -> io::Result<()>;

    /// Tries to release the physical memory of inaccessible pages, which zeroes them. Returns
    /// whether it succeeded.
    fn discard(&self, range: Range<usize>) -> bool;
}

/// The application mapping and the alias mapping of a view.
pub(crate) struct ViewMemory {
    app_base: NonNull<u8>,
    alias_base: NonNull<u8>,
    bytes: usize,
    access_control: Box<dyn AccessControl>,
}

// SAFETY: the pointers refer to memory owned by `access_control`, which is `Send`.
unsafe impl Send for ViewMemory {}

// SAFETY: a shared reference only exposes atomics and raw pointers, whose users are responsible for
// synchronization.
unsafe impl Sync for ViewMemory {}

impl Drop for ViewMemory {
    fn drop(&mut self) {
        // Release the pages before unmapping. Unmapping populated memory is slow and blocks every
        // `mmap` in the process. If this fails, the memory is released with the mapping.
        let _ = self.access_control.discard(0..self.bytes);
    }
}

impl ViewMemory {
    /// Creates zeroed memory that is inaccessible to the application. `bytes` must be a whole
    /// number of pages.
    pub(crate) fn new(bytes: usize, mechanism: Mechanism) -> io::Result<Self> {
        let access_control = native::view(bytes, mechanism)?;
        let [app_base, alias_base] = access_control.bases();
        Ok(Self {
            app_base,
            alias_base,
            bytes,
            access_control,
        })
    }

    /// Returns the address range that the application mapping spans.
    pub(crate) fn addresses(&self) -> Range<usize> {
        self.app_pointer(0).addr()..self.app_pointer(self.bytes).addr()
    }

    /// Converts an application address to a view offset. Returns `None` if it is not in this view.
    pub(crate) fn offset_of(&self, address: usize) -> Option<usize> {
        let at = address.wrapping_sub(self.app_base.as_ptr().addr());
        (at < self.bytes).then_some(at)
    }

    /// Returns the size of the view in bytes.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// Returns the page protection backend.
    #[inline]
    pub(crate) fn access_control(&self) -> &dyn AccessControl {
        &*self.access_control
    }

    /// Returns the application address of byte `at`. It may only be dereferenced below
    /// [`len`](Self::len).
    #[inline]
    pub(crate) fn app_pointer(&self, at: usize) -> *mut u8 {
        self.app_base.as_ptr().wrapping_add(at)
    }

    /// Returns the cache line at byte offset `at` as atomic words in the alias.
    ///
    /// # Panics
    /// If `at` is out of bounds or not aligned to a cache line.
    #[inline]
    pub(crate) fn cache_line(&self, at: usize) -> &[AtomicU64; LINE_WORDS] {
        self.words(at)
    }

    /// Returns the page at byte offset `at` as atomic words in the alias.
    ///
    /// # Panics
    /// If `at` is out of bounds or not page-aligned.
    #[inline]
    pub(crate) fn page(&self, at: usize) -> &[AtomicU64; PAGE_BYTES / size_of::<AtomicU64>()] {
        self.words(at)
    }

    #[inline]
    fn words<const N: usize>(&self, at: usize) -> &[AtomicU64; N] {
        let length = N * size_of::<AtomicU64>();
        assert!(
            at.is_multiple_of(length) && length <= self.bytes && at <= self.bytes - length,
            "offset {at} is misaligned or out of bounds in a view of {} bytes",
            self.bytes
        );
        // SAFETY: the words are in the alias, aligned, initialized, and mapped while `self` lives.
        // Every access through the alias is either atomic or justifies its exclusivity.
        unsafe { &*self.alias_base.as_ptr().wrapping_add(at).cast() }
    }
}
