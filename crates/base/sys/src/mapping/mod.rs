//! Raw memory from the operating system.
//!
//! [`Mapping`] owns a page-aligned range of initialized bytes, obtained from the kernel or, when
//! emulated, from the allocator. It does not track references, so code that turns its pointer into
//! a reference must justify that.

#![allow(unsafe_code)]

mod emulated;
#[cfg(all(target_os = "linux", not(miri)))]
pub mod linux;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

use rustix::process::{Resource, getrlimit};

#[cfg(not(all(target_os = "linux", not(miri))))]
use emulated::native;
#[cfg(all(target_os = "linux", not(miri)))]
use linux as native;

pub use emulated::Allocation;

#[cfg(not(target_pointer_width = "64"))]
compile_error!("heap offsets are used as addresses: Plurix needs a 64-bit target");

/// The source of a mapping's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// Kernel mappings. Falls back to the allocator on unsupported platforms and under Miri.
    Native,
    /// The global allocator.
    Emulated,
}

/// Owns one range of memory and releases it when dropped.
trait Memory: Send {
    /// Returns the page-aligned base address. All bytes are initialized.
    fn base(&self) -> NonNull<u8>;

    /// Tries to release the physical memory of the page-aligned `range`, which zeroes it. Returns
    /// whether it succeeded.
    fn release(&mut self, _range: Range<usize>) -> bool {
        false
    }

    /// Tries to allocate physical memory for the page-aligned `range` without changing its
    /// contents. Returns whether it succeeded.
    fn populate(&self, _range: Range<usize>) -> bool {
        false
    }
}

/// A page-aligned range of initialized bytes.
pub struct Mapping {
    base: NonNull<u8>,
    bytes: usize,
    memory: Box<dyn Memory>,
}

// SAFETY: `base` points into `memory`, which is owned and `Send`. No state is thread-bound.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Reserves zeroed, lazily allocated memory for a heap. `bytes` must be a whole number of
    /// pages.
    pub fn heap(backend: Backend, bytes: usize) -> io::Result<Self> {
        match backend {
            Backend::Native => Ok(Self::new(native::heap(bytes)?, bytes)),
            Backend::Emulated => Ok(Self::new(Allocation::new(bytes)?, bytes)),
        }
    }

    /// Reserves `bytes` of zeroed, lazily allocated memory for a table.
    pub fn table(backend: Backend, bytes: usize) -> io::Result<Self> {
        match backend {
            Backend::Native => Ok(Self::new(native::table(bytes)?, bytes)),
            Backend::Emulated => Ok(Self::new(Allocation::new(bytes)?, bytes)),
        }
    }

    /// Creates a shared mapping of the first `bytes` of `file`, so that stores modify the file.
    pub(crate) fn file(file: &File, bytes: usize) -> io::Result<Self> {
        Ok(Self::new(native::file(file, bytes)?, bytes))
    }

    /// Creates zeroed shared memory, and the descriptor through which another process maps it. The
    /// memory is sealed against shrinking.
    pub fn shared(bytes: usize) -> io::Result<(Self, OwnedFd)> {
        let descriptor = native::sealed_memfd("plurix-shared", bytes)?;
        Ok((Self::open_shared(&descriptor, bytes)?, descriptor))
    }

    /// Maps memory that another process created with [`shared`](Self::shared) and the same length.
    /// Rejects unsealed memory, because accessing a truncated page would kill this process.
    pub fn open_shared(descriptor: &OwnedFd, bytes: usize) -> io::Result<Self> {
        Ok(Self::new(native::open_shared(descriptor, bytes)?, bytes))
    }

    /// Allocates zeroed memory that is shared by two mappings within this process.
    #[cfg(all(test, not(loom)))]
    pub(crate) fn shared_pair(bytes: usize) -> io::Result<(Self, Self)> {
        let both = std::sync::Arc::new(Allocation::new(bytes)?);
        Ok((Self::new(both.clone(), bytes), Self::new(both, bytes)))
    }

    fn new(memory: impl Memory + 'static, bytes: usize) -> Self {
        Self {
            base: memory.base(),
            bytes,
            memory: Box::new(memory),
        }
    }

    /// Returns the size of the mapping in bytes.
    #[inline]
    #[allow(clippy::len_without_is_empty, reason = "a mapping is never empty")]
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Returns the address of byte `at`. It may only be dereferenced below [`len`](Self::len).
    #[inline]
    pub fn pointer(&self, at: usize) -> *mut u8 {
        self.base.as_ptr().wrapping_add(at)
    }

    /// Copies `bytes` to offset `at`.
    ///
    /// # Safety
    /// There must be no live reference into `at..at + bytes.len()`, and `bytes` must not overlap
    /// it.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[inline]
    pub unsafe fn store(&self, at: usize, bytes: &[u8]) {
        let is_inside = self.contains(at, bytes.len());
        assert!(is_inside, "store is out of bounds of the mapping");
        let to = self.pointer(at);
        // SAFETY: the assertion checked the bounds. The caller guarantees that the range is not
        // referenced and does not overlap `bytes`.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) }
    }

    /// Returns a reference to the `N` bytes at offset `at`.
    ///
    /// # Safety
    /// The bytes must not be written while the reference is live.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[inline]
    pub unsafe fn array<const N: usize>(&self, at: usize) -> &[u8; N] {
        assert!(self.contains(at, N), "load is out of bounds of the mapping");
        // SAFETY: the range is in bounds and initialized, a byte array has alignment 1, and the
        // caller excludes writers.
        unsafe { &*self.pointer(at).cast() }
    }

    /// Returns whether `at..at + length` is in bounds.
    #[inline]
    pub fn contains(&self, at: usize, length: usize) -> bool {
        length <= self.bytes && at <= self.bytes - length
    }

    /// Tries to allocate physical memory for the page-aligned `range` without changing its
    /// contents. Returns whether it succeeded.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn populate(&self, range: Range<usize>) -> bool {
        assert!(range.start <= range.end && range.end <= self.bytes);
        self.memory.populate(range)
    }

    /// Tries to release the physical memory of the page-aligned `range`, which zeroes it. Returns
    /// whether it succeeded.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn release(&mut self, range: Range<usize>) -> bool {
        assert!(range.start <= range.end && range.end <= self.bytes);
        self.memory.release(range)
    }
}

/// Returns an empty vector with `capacity` bytes, which the kernel should back with huge pages.
#[must_use]
pub fn large_buffer(capacity: usize) -> Vec<u8> {
    let buffer = Vec::with_capacity(capacity);
    #[cfg(all(target_os = "linux", not(miri)))]
    linux::prefer_huge_pages(&buffer);
    buffer
}

/// Like [`large_buffer`], but the vector has `length` zeros. They use no memory until they are
/// touched, unless the allocator reuses it.
#[must_use]
pub fn large_zeroed_buffer(length: usize) -> Vec<u8> {
    let buffer = vec![0; length];
    #[cfg(all(target_os = "linux", not(miri)))]
    linux::prefer_huge_pages(&buffer);
    buffer
}

/// Returns the largest size that can be passed to [`Mapping::heap`] without killing the process.
pub fn heap_bytes_max(backend: Backend) -> u64 {
    match backend {
        // Growing a memfd beyond `RLIMIT_FSIZE` raises `SIGXFSZ`.
        Backend::Native if cfg!(not(miri)) => {
            getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX)
        }
        // The allocator needs no limit, because an oversized allocation just returns an error.
        _ => u64::MAX,
    }
}
