//! Memory backend that uses the global allocator instead of mappings. It serves Miri, which has no
//! memfd, the simulator, which needs many small heaps, and unsupported platforms.

use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::io;
use std::ptr::NonNull;

use super::Memory;

const PAGE_BYTES: usize = 4096;
/// Allocation alignment. At this alignment, `alloc_zeroed` uses `calloc`, which leaves large blocks
/// untouched. With page alignment, it would write zeros to the whole block.
const ALIGN: usize = 16;

/// One allocation, freed when dropped.
pub struct Allocation {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: an allocation is not tied to a thread.
unsafe impl Send for Allocation {}

// SAFETY: a shared reference only exposes the base address.
unsafe impl Sync for Allocation {}

impl Allocation {
    /// Allocates `bytes` of zeroed, page-aligned memory.
    pub fn new(bytes: usize) -> io::Result<Self> {
        let padded = bytes
            .checked_add(PAGE_BYTES)
            .ok_or(io::ErrorKind::OutOfMemory)?;
        let layout = Layout::from_size_align(padded, ALIGN).map_err(io::Error::other)?;
        // SAFETY: the layout has a nonzero size.
        let start =
            NonNull::new(unsafe { alloc_zeroed(layout) }).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, layout })
    }

    /// Returns the page-aligned base address.
    pub fn base(&self) -> NonNull<u8> {
        let padding = self.start.addr().get().wrapping_neg() % PAGE_BYTES;
        // SAFETY: the padding is less than one page, and the allocation has one extra page.
        unsafe { self.start.add(padding) }
    }
}

impl Memory for Allocation {
    fn base(&self) -> NonNull<u8> {
        Self::base(self)
    }
}

/// Two owners of one allocation emulate two processes, so that Miri can detect their data races.
#[cfg(test)]
impl Memory for std::sync::Arc<Allocation> {
    fn base(&self) -> NonNull<u8> {
        Allocation::base(self)
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: the block was allocated with this layout and is freed only once. No reference
        // outlives its owner.
        unsafe { dealloc(self.start.as_ptr(), self.layout) }
    }
}

/// Replaces the Linux backend where it is unavailable. Files and shared memory are unsupported.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) mod native {
    use std::fs::File;
    use std::io::{self, ErrorKind::Unsupported};
    use std::os::fd::OwnedFd;

    use super::Allocation;

    pub(crate) fn heap(bytes: usize) -> io::Result<Allocation> {
        Allocation::new(bytes)
    }

    pub(crate) use heap as table;

    pub(crate) fn file(_file: &File, _bytes: usize) -> io::Result<Allocation> {
        Err(Unsupported.into())
    }

    pub(crate) fn open_shared(_memory: &OwnedFd, _bytes: usize) -> io::Result<Allocation> {
        Err(Unsupported.into())
    }

    /// Always fails on this platform.
    pub(crate) fn sealed_memfd(_name: &str, _bytes: usize) -> io::Result<OwnedFd> {
        Err(Unsupported.into())
    }
}
