//! Linux memory backend. Heaps use a memfd, tables use anonymous memory, log segments use file
//! mappings, and memory shared between processes uses sealed memfds. The submodules implement page
//! protection for views and the page fault signal handler.

#![allow(unsafe_code)]

mod app_mapping;
mod libc_interpose;
mod mprotect;
mod signals;
mod trap_baseline;
mod userfault;

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::{self, NonNull};

use rustix::fs::{
    MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create,
};
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use rustix::process::{Resource, getrlimit};

use super::{AccessControl, Memory};
use crate::view::{FixedAddresses, Mechanism};
use app_mapping::AppMapping;

pub(crate) use signals::AlternateStack;
pub(super) use signals::install_fault_handler;
pub use trap_baseline::TrapBaseline;

/// The seals that prevent a memfd from shrinking or growing.
const LENGTH_SEALS: SealFlags = SealFlags::SHRINK.union(SealFlags::GROW);

/// One mapping, unmapped when dropped.
pub(super) struct Mapped {
    base: NonNull<c_void>,
    bytes: usize,
}

// SAFETY: a mapping is not tied to a thread.
unsafe impl Send for Mapped {}

// SAFETY: a shared reference only exposes the base address and `madvise` calls.
unsafe impl Sync for Mapped {}

/// Maps a new memfd and closes its descriptor, so that the mapping is the only way to access it.
pub(super) fn heap(bytes: usize) -> io::Result<Mapped> {
    let memory = create_memfd("plurix-heap", MemfdFlags::empty())?;
    ftruncate(&memory, bytes as u64)?;
    map_pages(&memory, bytes, read_write())
}

/// Creates a shared mapping of `memory` whose pages are allocated and released individually.
fn map_pages(memory: &OwnedFd, bytes: usize, protection: ProtFlags) -> io::Result<Mapped> {
    let flags = MapFlags::SHARED | MapFlags::NORESERVE;
    with_page_advice(map(memory, bytes, protection, flags)?)
}

fn with_page_advice(mapped: Mapped) -> io::Result<Mapped> {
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

/// Creates the memory of a view, with all pages inaccessible to the application.
pub(super) fn view(
    bytes: usize,
    mechanism: Mechanism,
    placement: Option<&FixedAddresses>,
) -> io::Result<Box<dyn AccessControl>> {
    if bytes as u64 > heap_bytes_max() {
        return Err(Errno::FBIG.into());
    }
    match mechanism {
        Mechanism::Userfault => Ok(Box::new(userfault::Userfault::new(bytes, placement)?)),
        Mechanism::Mprotect => Ok(Box::new(mprotect::Mprotect::new(bytes, placement)?)),
        Mechanism::Emulated => super::emulated::emulated_view(bytes),
    }
}

/// Creates a sealed memfd for pages that several views share.
pub(super) fn create_host_pages(bytes: usize) -> io::Result<OwnedFd> {
    if bytes as u64 > heap_bytes_max() {
        return Err(Errno::FBIG.into());
    }
    let memory = create_memfd("plurix-common", MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&memory, bytes as u64)?;
    fcntl_add_seals(&memory, LENGTH_SEALS | SealFlags::SEAL)?;
    Ok(memory)
}

/// Checks that `memory` is sealed against resizing and has size `bytes`.
pub(super) fn check_sealed_size(memory: &OwnedFd, bytes: usize) -> io::Result<()> {
    let is_sealed = fcntl_get_seals(memory)?.contains(LENGTH_SEALS);
    match is_sealed && fstat(memory)?.st_size == bytes as i64 {
        true => Ok(()),
        false => Err(Errno::INVAL.into()),
    }
}

/// Maps a new memfd twice: with `protection` for the application, and writable for the protocol.
fn map_twice(
    bytes: usize,
    protection: ProtFlags,
    placement: Option<&FixedAddresses>,
) -> io::Result<(AppMapping, Mapped)> {
    let memory = create_memfd("plurix-view", MemfdFlags::empty())?;
    ftruncate(&memory, bytes as u64)?;
    let app = AppMapping::map(&memory, bytes, protection, placement)?;
    Ok((app, map_pages(&memory, bytes, read_write())?))
}

/// Maps private, zeroed, lazily allocated memory.
pub(super) fn table(bytes: usize) -> io::Result<Mapped> {
    let mapped = anonymous(bytes, read_write(), MapFlags::empty())?;
    mapped.advise(Advice::LinuxDontFork)?;
    mapped.advise(Advice::LinuxDontDump)?;
    Ok(mapped)
}

/// A shared mapping of the first `bytes` of `file`.
pub(super) fn file(file: &File, bytes: usize) -> io::Result<Mapped> {
    let mapped = map(file, bytes, read_write(), MapFlags::SHARED)?;
    mapped.advise(Advice::LinuxDontFork)?;
    Ok(mapped)
}

/// Returns `RLIMIT_FSIZE`. Growing a memfd beyond it raises `SIGXFSZ`, which kills the process.
pub(super) fn heap_bytes_max() -> u64 {
    getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX)
}

/// Creates and maps a memfd with a sealed size. Returns the mapping and the descriptor.
pub(super) fn shared(bytes: usize) -> io::Result<(Mapped, OwnedFd)> {
    if bytes as u64 > heap_bytes_max() {
        return Err(Errno::FBIG.into());
    }
    let memory = create_memfd("plurix-shared", MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&memory, bytes as u64)?;
    fcntl_add_seals(&memory, LENGTH_SEALS | SealFlags::SEAL)?;
    let mapped = open_shared(&memory, bytes)?;
    Ok((mapped, memory))
}

/// Maps a memfd that was created by [`shared`], after checking its seals and size.
pub(super) fn open_shared(memory: &OwnedFd, bytes: usize) -> io::Result<Mapped> {
    check_sealed_size(memory, bytes)?;
    let mapped = map(memory, bytes, read_write(), MapFlags::SHARED)?;
    mapped.advise(Advice::LinuxDontFork)?;
    mapped.advise(Advice::LinuxDontDump)?;
    Ok(mapped)
}

fn create_memfd(name: &str, flags: MemfdFlags) -> io::Result<OwnedFd> {
    let flags = flags | MemfdFlags::CLOEXEC;
    match memfd_create(name, flags | MemfdFlags::NOEXEC_SEAL) {
        // Kernels before 6.3 reject `NOEXEC_SEAL`, while some newer ones are configured to require
        // it.
        Err(Errno::INVAL) => Ok(memfd_create(name, flags)?),
        result => Ok(result?),
    }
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
fn anonymous(bytes: usize, protection: ProtFlags, flags: MapFlags) -> io::Result<Mapped> {
    let flags = flags | MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: the kernel chooses an unused range.
    let base = unsafe { mmap_anonymous(ptr::null_mut(), bytes, protection, flags) }?;
    Ok(Mapped::new(base, bytes))
}

fn read_write() -> ProtFlags {
    ProtFlags::READ | ProtFlags::WRITE
}

impl Mapped {
    fn new(base: *mut c_void, bytes: usize) -> Self {
        let base = NonNull::new(base).expect("mmap does not return address zero unless requested");
        Self { base, bytes }
    }

    /// Returns the address of byte `at`.
    fn pointer(&self, at: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_byte_add(at)
    }

    /// Remaps this address range to `memory` at offset `start`, discarding the previous mapping.
    fn replace(&self, memory: &OwnedFd, start: usize, protection: ProtFlags) -> io::Result<()> {
        let flags = MapFlags::SHARED | MapFlags::NORESERVE | MapFlags::FIXED;
        let (base, bytes) = (self.base.as_ptr(), self.bytes);
        // SAFETY: this mapping owns the range, and its owner no longer needs the old contents.
        unsafe { mmap(base, bytes, protection, flags, memory, start as u64) }?;
        advise_pages(self)
    }

    /// Releases the physical memory of `range`.
    ///
    /// # Safety
    /// The range must be within this mapping, and its contents must no longer be needed.
    unsafe fn remove(&self, range: Range<usize>) -> Result<(), Errno> {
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
        self.base.cast()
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
