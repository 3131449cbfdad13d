//! Memory backend that uses the global allocator instead of mappings. It serves Miri, which has no
//! memfd, the simulator, which needs many small heaps, and unsupported platforms.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc};
#[cfg(not(all(target_os = "linux", not(miri))))]
use std::fs::File;
use std::io;
use std::ops::Range;
#[cfg(not(all(target_os = "linux", not(miri))))]
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::Arc;

use plurix_wire::PAGE_BYTES;

use super::{AccessControl, Memory};
use crate::view::Access;
#[cfg(not(all(target_os = "linux", not(miri))))]
use crate::view::{FixedAddresses, Mechanism};

/// Allocation alignment. At this alignment, `alloc_zeroed` uses `calloc`, which leaves large blocks
/// untouched. With page alignment, it would write zeros to the whole block.
const ALIGN: usize = 16;

/// One allocation, freed when dropped.
pub(crate) struct Allocation {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: an allocation is not tied to a thread.
unsafe impl Send for Allocation {}

// SAFETY: a shared reference only exposes the base address.
unsafe impl Sync for Allocation {}

/// Allocates zeroed memory for a heap.
pub(super) fn heap(bytes: usize) -> io::Result<Allocation> {
    allocate(bytes)
}

/// Allocates zeroed memory for a table.
pub(super) fn table(bytes: usize) -> io::Result<Allocation> {
    allocate(bytes)
}

/// Always fails: this backend cannot map files.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn file(_file: &File, _bytes: usize) -> io::Result<Allocation> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails: this backend cannot share memory between processes.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn shared(_bytes: usize) -> io::Result<(Allocation, OwnedFd)> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails: this backend cannot share memory between processes.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn open_shared(_descriptor: &OwnedFd, _bytes: usize) -> io::Result<Allocation> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Allocates memory with two owners. It emulates two processes, so that Miri can detect data races
/// between them.
#[cfg(test)]
pub(super) fn shared_pair(bytes: usize) -> io::Result<(SharedAllocation, SharedAllocation)> {
    let both = Arc::new(allocate(bytes)?);
    Ok((SharedAllocation(both.clone()), SharedAllocation(both)))
}

/// One of the two owners of an allocation from [`shared_pair`].
#[cfg(test)]
pub(super) struct SharedAllocation(Arc<Allocation>);

#[cfg(test)]
impl Memory for SharedAllocation {
    fn base(&self) -> NonNull<u8> {
        self.0.base()
    }

    fn release(&mut self, _range: Range<usize>) -> bool {
        false
    }
}

/// Allocates the memory of a view. Only [`Mechanism::Emulated`] is supported.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn view(
    bytes: usize,
    mechanism: Mechanism,
    _placement: Option<&FixedAddresses>,
) -> io::Result<Box<dyn AccessControl>> {
    match mechanism {
        Mechanism::Emulated => emulated_view(bytes),
        Mechanism::Userfault | Mechanism::Mprotect => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Allocates the memory of an emulated view, which has no hardware protection.
pub(super) fn emulated_view(bytes: usize) -> io::Result<Box<dyn AccessControl>> {
    Ok(Box::new(Arc::new(allocate(bytes)?)))
}

/// Uses an `Arc` so that several views in one process can share the allocation.
impl AccessControl for Arc<Allocation> {
    fn bases(&self) -> [NonNull<u8>; 2] {
        [self.base(); 2]
    }

    fn supports_mixed_access(&self) -> bool {
        true
    }

    fn set_access(&self, _range: Range<usize>, _from: Access, _to: Access) -> io::Result<u64> {
        Ok(0)
    }

    fn unprotect_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn discard(&self, _range: Range<usize>) -> bool {
        false
    }
}

/// Always fails: this backend cannot share pages between processes.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn create_host_pages(_bytes: usize) -> io::Result<OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails: this backend cannot share pages between processes.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn check_sealed_size(_pages: &OwnedFd, _bytes: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing: this backend causes no page faults.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn install_fault_handler(_callback: super::FaultCallback) -> io::Result<()> {
    Ok(())
}

/// Stub for the alternate signal stack, which this backend does not need.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(crate) struct AlternateStack;

#[cfg(not(all(target_os = "linux", not(miri))))]
impl AlternateStack {
    /// Does nothing.
    pub(crate) fn install(_bytes: usize) -> io::Result<Self> {
        Ok(Self)
    }
}

/// Stub for the page fault benchmark, which this platform does not support.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub struct TrapBaseline;

#[cfg(not(all(target_os = "linux", not(miri))))]
impl TrapBaseline {
    /// Always fails with [`io::ErrorKind::Unsupported`].
    pub fn new() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Does nothing.
    pub fn trap(&mut self) {}
}

/// There is no limit, because an oversized allocation fails with an error.
pub(super) fn heap_bytes_max() -> u64 {
    u64::MAX
}

fn allocate(bytes: usize) -> io::Result<Allocation> {
    let padded = bytes
        .checked_add(PAGE_BYTES)
        .ok_or(io::ErrorKind::OutOfMemory)?;
    let layout = Layout::from_size_align(padded, ALIGN).map_err(io::Error::other)?;
    // SAFETY: the layout has a nonzero size.
    let start = NonNull::new(unsafe { alloc_zeroed(layout) }).ok_or(io::ErrorKind::OutOfMemory)?;
    Ok(Allocation { start, layout })
}

impl Memory for Allocation {
    fn base(&self) -> NonNull<u8> {
        let padding = self.start.addr().get().wrapping_neg() % PAGE_BYTES;
        // SAFETY: the padding is less than one page, and the allocation has one extra page.
        unsafe { self.start.add(padding) }
    }

    fn release(&mut self, _range: Range<usize>) -> bool {
        false
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: the block was allocated with this layout and is freed only once. No reference
        // outlives its owner.
        unsafe { dealloc(self.start.as_ptr(), self.layout) }
    }
}
