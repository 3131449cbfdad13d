//! Raw memory from the operating system. Porting Plurix means reimplementing this module.
//!
//! [`Mapping`] owns a page-aligned range of initialized bytes, obtained from the kernel or, when
//! emulated, from the allocator. It does not track references, so code that turns its pointer into
//! a reference must justify that. [`ZeroedSlice`] is a safe wrapper for tables of plain cells.

#![allow(unsafe_code)]
#![cfg_attr(
    loom,
    allow(
        dead_code,
        reason = "loom builds replace the shared memory of the rings"
    )
)]

mod emulated;
mod host_pages;
#[cfg(all(target_os = "linux", not(miri)))]
mod linux;
mod view_memory;
mod zeroed;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr::NonNull;

#[cfg(not(all(target_os = "linux", not(miri))))]
use emulated as native;
#[cfg(all(target_os = "linux", not(miri)))]
use linux as native;

pub(crate) use host_pages::{HostPages, open_descriptor};
pub(crate) use native::AlternateStack;
pub use native::TrapBaseline;
pub(crate) use view_memory::{AccessControl, ViewMemory};
pub(crate) use zeroed::ZeroedSlice;

#[cfg(not(target_pointer_width = "64"))]
compile_error!("heap offsets are used as addresses: Plurix needs a 64-bit target");

/// The source of a mapping's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backend {
    /// Kernel mappings. Falls back to the allocator on unsupported platforms and under Miri.
    Native,
    /// The global allocator.
    Emulated,
}

/// The signal by which the kernel delivers a page fault to the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trap {
    /// `SIGSEGV`: the page protection forbids the access.
    Segv,
    /// `SIGBUS`: the fault is in a range registered with userfaultfd.
    Bus,
}

/// Page fault callback. It receives the signal, the faulting address and, if the CPU reports it,
/// whether the access was a store. Returning `true` retries the instruction. Returning `false`
/// forwards the signal to the previous handler.
pub(crate) type FaultCallback = fn(Trap, usize, Option<bool>) -> bool;

/// Installs `callback` for all page faults that this process receives as signals. Call it once.
pub(crate) fn install_fault_handler(callback: FaultCallback) -> io::Result<()> {
    native::install_fault_handler(callback)
}

/// Returns the CPU that this thread runs on, if known. The thread may migrate at any time.
pub(crate) fn current_cpu() -> Option<u32> {
    #[cfg(all(target_os = "linux", not(miri)))]
    // SAFETY: `sched_getcpu` has no preconditions. The libc version is used because it reads a
    // kernel-maintained word instead of calling into the kernel.
    return u32::try_from(unsafe { libc::sched_getcpu() }).ok();
    #[cfg(not(all(target_os = "linux", not(miri))))]
    None
}

/// Prints `message` and aborts, for contexts in which no unwinding or foreign code may run.
pub(crate) fn abort(message: &str) -> ! {
    // SAFETY: if standard error is closed, the write fails harmlessly.
    let standard_error = unsafe { BorrowedFd::borrow_raw(2) };
    // Abort even if the message cannot be written.
    let _ = rustix::io::write(standard_error, message.as_bytes());
    std::process::abort()
}

/// Owns one range of memory and releases it when dropped.
trait Memory: Send {
    /// Returns the page-aligned base address. All bytes are initialized.
    fn base(&self) -> NonNull<u8>;

    /// Tries to release the physical memory of the page-aligned `range`, which zeroes it. Returns
    /// whether it succeeded.
    fn release(&mut self, range: Range<usize>) -> bool;

    /// Tries to allocate physical memory for the page-aligned `range` without changing its
    /// contents. Returns whether it succeeded.
    fn populate(&self, _range: Range<usize>) -> bool {
        false
    }
}

/// A page-aligned range of initialized bytes.
pub(crate) struct Mapping {
    base: NonNull<u8>,
    bytes: usize,
    memory: Box<dyn Memory>,
}

// SAFETY: `base` points into `memory`, which is owned and `Send`. No state is thread-bound.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Reserves zeroed, lazily allocated memory for a heap. `bytes` must be a whole number of
    /// pages.
    pub(crate) fn heap(backend: Backend, bytes: usize) -> io::Result<Self> {
        match backend {
            Backend::Native => Ok(Self::new(native::heap(bytes)?, bytes)),
            Backend::Emulated => Ok(Self::new(emulated::heap(bytes)?, bytes)),
        }
    }

    /// Reserves `bytes` of zeroed, lazily allocated memory for a table.
    fn table(backend: Backend, bytes: usize) -> io::Result<Self> {
        match backend {
            Backend::Native => Ok(Self::new(native::table(bytes)?, bytes)),
            Backend::Emulated => Ok(Self::new(emulated::table(bytes)?, bytes)),
        }
    }

    /// Creates a shared mapping of the first `bytes` of `file`, so that stores modify the file.
    pub(crate) fn file(file: &File, bytes: usize) -> io::Result<Self> {
        Ok(Self::new(native::file(file, bytes)?, bytes))
    }

    /// Creates zeroed shared memory, and the descriptor through which another process maps it. The
    /// memory is sealed against shrinking.
    pub(crate) fn shared(bytes: usize) -> io::Result<(Self, OwnedFd)> {
        let (memory, descriptor) = native::shared(bytes)?;
        Ok((Self::new(memory, bytes), descriptor))
    }

    /// Maps memory that another process created with [`shared`](Self::shared) and the same length.
    /// Rejects unsealed memory, because accessing a truncated page would kill this process.
    pub(crate) fn open_shared(descriptor: &OwnedFd, bytes: usize) -> io::Result<Self> {
        Ok(Self::new(native::open_shared(descriptor, bytes)?, bytes))
    }

    /// Allocates zeroed memory that is shared by two mappings within this process.
    #[cfg(test)]
    pub(crate) fn shared_pair(bytes: usize) -> io::Result<(Self, Self)> {
        let (one, other) = emulated::shared_pair(bytes)?;
        Ok((Self::new(one, bytes), Self::new(other, bytes)))
    }

    fn new(memory: impl Memory + 'static, bytes: usize) -> Self {
        Self {
            base: memory.base(),
            bytes,
            memory: Box::new(memory),
        }
    }

    /// Length in bytes.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// Returns the address of byte `at`. It may only be dereferenced below [`len`](Self::len).
    #[inline]
    pub(crate) fn pointer(&self, at: usize) -> *mut u8 {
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
    pub(crate) unsafe fn store(&self, at: usize, bytes: &[u8]) {
        assert!(
            self.contains(at, bytes.len()),
            "store is out of bounds of the mapping"
        );
        // SAFETY: the assertion checked the bounds. The caller guarantees that the range is not
        // referenced and does not overlap `bytes`.
        unsafe {
            self.pointer(at)
                .copy_from_nonoverlapping(bytes.as_ptr(), bytes.len())
        }
    }

    /// Returns a reference to the `N` bytes at offset `at`.
    ///
    /// # Safety
    /// The bytes must not be written while the reference is live.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[inline]
    pub(crate) unsafe fn array<const N: usize>(&self, at: usize) -> &[u8; N] {
        assert!(self.contains(at, N), "load is out of bounds of the mapping");
        // SAFETY: the range is in bounds and initialized, a byte array has alignment 1, and the
        // caller excludes writers.
        unsafe { &*self.pointer(at).cast() }
    }

    /// Returns whether `at..at + length` is in bounds.
    #[inline]
    pub(crate) fn contains(&self, at: usize, length: usize) -> bool {
        length <= self.bytes && at <= self.bytes - length
    }

    /// Tries to allocate physical memory for the page-aligned `range` without changing its
    /// contents. Returns whether it succeeded.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub(crate) fn populate(&self, range: Range<usize>) -> bool {
        assert!(range.start <= range.end && range.end <= self.bytes);
        self.memory.populate(range)
    }

    /// Tries to release the physical memory of the page-aligned `range`, which zeroes it. Returns
    /// whether it succeeded.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub(crate) fn release(&mut self, range: Range<usize>) -> bool {
        assert!(range.start <= range.end && range.end <= self.bytes);
        self.memory.release(range)
    }
}

/// Returns the largest size that can be passed to [`Mapping::heap`] without killing the process.
pub(crate) fn heap_bytes_max(backend: Backend) -> u64 {
    match backend {
        Backend::Native => native::heap_bytes_max(),
        Backend::Emulated => emulated::heap_bytes_max(),
    }
}
