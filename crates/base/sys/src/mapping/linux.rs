//! Linux memory backend. Heaps and tables use anonymous memory, log segments use file mappings, and
//! memory shared between processes uses sealed memfds.

use std::ffi::c_void;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::{self, NonNull};

use rustix::fs::{
    MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create,
};
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};

use super::{Backend, Memory, heap_bytes_max};

/// The seals that prevent a memfd from shrinking or growing.
const LENGTH_SEALS: SealFlags = SealFlags::SHRINK.union(SealFlags::GROW);
/// Size of a transparent huge page.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// One mapping, unmapped when dropped.
pub struct Mapped {
    base: NonNull<c_void>,
    bytes: usize,
}

// SAFETY: a mapping is not tied to a thread.
unsafe impl Send for Mapped {}

// SAFETY: a shared reference only exposes the base address and `madvise` calls.
unsafe impl Sync for Mapped {}

/// The memory of a heap.
pub(super) struct Heap {
    mapped: Mapped,
    is_anonymous: bool,
}

/// Maps anonymous memory, which is the fastest to allocate. Strict overcommit accounting charges
/// such a reservation in full, so the fallback is a memfd, whose descriptor is closed.
pub(super) fn heap(bytes: usize) -> io::Result<Heap> {
    let is_strict = std::fs::read("/proc/sys/vm/overcommit_memory").is_ok_and(|it| it == b"2\n");
    let private = (!is_strict).then(|| anonymous(bytes, read_write(), MapFlags::empty()).ok());
    let private = private.flatten();
    let is_anonymous = private.is_some();
    let mapped = match private {
        Some(mapped) => advise_pages(&mapped).map(|()| mapped)?,
        None => map_pages(&memfd("plurix-heap", bytes)?, bytes, read_write())?,
    };
    Ok(Heap {
        mapped,
        is_anonymous,
    })
}

impl Memory for Heap {
    fn base(&self) -> NonNull<u8> {
        self.mapped.base()
    }

    fn release(&mut self, range: Range<usize>) -> bool {
        if !self.is_anonymous {
            return self.mapped.release(range);
        }
        let start = self.mapped.pointer(range.start);
        // SAFETY: the caller checked the bounds, and `&mut self` grants exclusive access.
        unsafe { madvise(start, range.len(), Advice::LinuxDontNeed) }.is_ok()
    }

    /// A large range is likely to be followed by the next one, so the huge pages that start in it
    /// are allocated in full. That is several times faster per byte.
    fn populate(&self, range: Range<usize>) -> bool {
        let base = self.base().addr().get();
        let aligned = |at: usize| (base + at).next_multiple_of(HUGE_PAGE_BYTES) - base;
        let huge = aligned(range.start)..aligned(range.end).min(self.mapped.bytes);
        if self.is_anonymous && range.len() >= HUGE_PAGE_BYTES / 2 && !huge.is_empty() {
            // The advice is withdrawn afterward. Otherwise the kernel would refill evicted pages.
            for advice in [
                Advice::LinuxHugepage,
                Advice::LinuxPopulateWrite,
                Advice::LinuxNoHugepage,
            ] {
                // SAFETY: the range is in bounds, and the advice does not change the contents. A
                // failure only costs speed.
                let _ = unsafe { madvise(self.mapped.pointer(huge.start), huge.len(), advice) };
            }
        }
        self.mapped.populate(range)
    }
}

pub(super) fn prefer_huge_pages(buffer: &Vec<u8>) {
    let skipped = buffer.as_ptr().align_offset(HUGE_PAGE_BYTES);
    let bytes = buffer.capacity().saturating_sub(skipped) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    let start = buffer.as_ptr().wrapping_add(skipped).cast_mut().cast();
    // SAFETY: the range is empty or within the buffer, and the advice does not change its contents.
    // A failure only costs speed.
    let _ = unsafe { madvise(start, bytes, Advice::LinuxHugepage) };
}

/// Creates a shared mapping of `memory` whose pages are allocated and released individually.
pub fn map_pages(memory: &OwnedFd, bytes: usize, protection: ProtFlags) -> io::Result<Mapped> {
    let flags = MapFlags::SHARED | MapFlags::NORESERVE;
    let mapped = map(memory, bytes, protection, flags)?;
    advise_pages(&mapped)?;
    Ok(mapped)
}

/// Excludes a mapping from child processes and core dumps, and disables huge pages because its
/// pages are managed individually.
fn advise_pages(mapped: &Mapped) -> io::Result<()> {
    mapped.advise(Advice::LinuxDontFork)?;
    mapped.advise(Advice::LinuxDontDump)?;
    match mapped.advise(Advice::LinuxNoHugepage) {
        // `EINVAL` means that the kernel was built without huge pages, which has the same effect.
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Creates a zeroed memfd of size `bytes`.
pub fn memfd(name: &str, bytes: usize) -> io::Result<OwnedFd> {
    create_memfd(name, bytes, MemfdFlags::empty())
}

/// Creates a zeroed memfd that is sealed against resizing, so that other processes can map it.
pub(super) fn sealed_memfd(name: &str, bytes: usize) -> io::Result<OwnedFd> {
    let memory = create_memfd(name, bytes, MemfdFlags::ALLOW_SEALING)?;
    fcntl_add_seals(&memory, LENGTH_SEALS | SealFlags::SEAL)?;
    Ok(memory)
}

/// Checks that `memory` is sealed against resizing and has size `bytes`.
fn check_sealed_size(memory: &OwnedFd, bytes: usize) -> io::Result<()> {
    let is_sealed = fcntl_get_seals(memory)?.contains(LENGTH_SEALS);
    match is_sealed && fstat(memory)?.st_size == bytes as i64 {
        true => Ok(()),
        false => Err(Errno::INVAL.into()),
    }
}

/// Maps private, zeroed, lazily allocated memory.
pub(super) fn table(bytes: usize) -> io::Result<Mapped> {
    let mapped = anonymous(bytes, read_write(), MapFlags::empty())?;
    mapped.advise(Advice::LinuxDontFork)?;
    mapped.advise(Advice::LinuxDontDump)?;
    Ok(mapped)
}

/// Creates a shared mapping of the first `bytes` of `file`.
pub(super) fn file(file: impl AsFd, bytes: usize) -> io::Result<Mapped> {
    let mapped = map(file, bytes, read_write(), MapFlags::SHARED)?;
    mapped.advise(Advice::LinuxDontFork)?;
    Ok(mapped)
}

/// Maps a memfd that was created by [`sealed_memfd`], after checking its seals and size.
pub(super) fn open_shared(memory: &OwnedFd, bytes: usize) -> io::Result<Mapped> {
    check_sealed_size(memory, bytes)?;
    let mapped = file(memory, bytes)?;
    mapped.advise(Advice::LinuxDontDump)?;
    Ok(mapped)
}

fn create_memfd(name: &str, bytes: usize, flags: MemfdFlags) -> io::Result<OwnedFd> {
    if bytes as u64 > heap_bytes_max(Backend::Native) {
        return Err(Errno::FBIG.into());
    }
    let flags = flags | MemfdFlags::CLOEXEC;
    let memory = match memfd_create(name, flags | MemfdFlags::NOEXEC_SEAL) {
        // Kernels before 6.3 reject `NOEXEC_SEAL`, while some newer ones are configured to require
        // it.
        Err(Errno::INVAL) => memfd_create(name, flags)?,
        result => result?,
    };
    ftruncate(&memory, bytes as u64)?;
    Ok(memory)
}

fn map(
    file: impl AsFd,
    bytes: usize,
    protection: ProtFlags,
    flags: MapFlags,
) -> io::Result<Mapped> {
    // SAFETY: the kernel chooses an unused range.
    let base = unsafe { mmap(ptr::null_mut(), bytes, protection, flags, file, 0) }?;
    Ok(Mapped::new(base, bytes))
}

/// Maps private zeroed memory, with additional `flags`.
pub fn anonymous(bytes: usize, protection: ProtFlags, flags: MapFlags) -> io::Result<Mapped> {
    let flags = flags | MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: the kernel chooses an unused range.
    let base = unsafe { mmap_anonymous(ptr::null_mut(), bytes, protection, flags) }?;
    Ok(Mapped::new(base, bytes))
}

/// Returns the protection that permits loads and stores.
pub fn read_write() -> ProtFlags {
    ProtFlags::READ | ProtFlags::WRITE
}

impl Mapped {
    fn new(base: *mut c_void, bytes: usize) -> Self {
        let base = NonNull::new(base).expect("mmap does not return address zero unless requested");
        Self { base, bytes }
    }

    /// Returns the page-aligned base address.
    #[inline]
    pub fn base(&self) -> NonNull<u8> {
        self.base.cast()
    }

    /// Returns the address of byte `at`.
    #[inline]
    pub fn pointer(&self, at: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_byte_add(at)
    }

    /// Releases the physical memory of `range`.
    ///
    /// # Safety
    /// The range must be within this mapping, and its contents must no longer be needed.
    pub unsafe fn remove(&self, range: Range<usize>) -> Result<(), Errno> {
        // SAFETY: guaranteed by the caller.
        unsafe { madvise(self.pointer(range.start), range.len(), Advice::LinuxRemove) }
    }

    /// Calls `madvise` on the whole mapping. `advice` must not change the contents.
    fn advise(&self, advice: Advice) -> Result<(), Errno> {
        // SAFETY: this mapping owns the range, and the advice does not change its contents.
        unsafe { madvise(self.base.as_ptr(), self.bytes, advice) }
    }
}

impl Memory for Mapped {
    fn base(&self) -> NonNull<u8> {
        Self::base(self)
    }

    fn release(&mut self, range: Range<usize>) -> bool {
        // SAFETY: the caller checked the bounds, and `&mut self` grants exclusive access.
        unsafe { self.remove(range) }.is_ok()
    }

    fn populate(&self, range: Range<usize>) -> bool {
        let advice = Advice::LinuxPopulateWrite;
        // SAFETY: the caller checked the bounds, and the advice does not change the contents.
        unsafe { madvise(self.pointer(range.start), range.len(), advice) }.is_ok()
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: this mapping owns the range, and no reference into it outlives its owner.
        let result = unsafe { munmap(self.base.as_ptr(), self.bytes) };
        debug_assert!(result.is_ok(), "unmapping a whole mapping cannot fail");
    }
}
