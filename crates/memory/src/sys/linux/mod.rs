//! Mappings on Linux: one memfd for a heap, anonymous memory for tables, files for log segments,
//! sealed memfds for what two processes share. In modules of their own: the memory of a view, and
//! the signals by which page faults reach this process.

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

/// Nobody can shorten or lengthen what bears these.
const LENGTH_SEALS: SealFlags = SealFlags::SHRINK.union(SealFlags::GROW);

/// One mapping, unmapped when dropped.
pub(super) struct Mapped {
    base: NonNull<c_void>,
    bytes: usize,
}

// SAFETY: a mapping belongs to the process, not to a thread.
unsafe impl Send for Mapped {}

// SAFETY: a shared reference only tells where it begins, or advises the kernel.
unsafe impl Sync for Mapped {}

/// A shared mapping of a memfd that nobody else holds: the descriptor is closed on return.
pub(super) fn heap(bytes: usize) -> io::Result<Mapped> {
    let memory = create_memfd("plurix-heap", MemfdFlags::empty())?;
    ftruncate(&memory, bytes as u64)?;
    map_pages(&memory, bytes, read_write())
}

/// A shared mapping of pages that come and go one by one.
fn map_pages(memory: &OwnedFd, bytes: usize, protection: ProtFlags) -> io::Result<Mapped> {
    let flags = MapFlags::SHARED | MapFlags::NORESERVE;
    with_page_advice(map(memory, bytes, protection, flags)?)
}

fn with_page_advice(mapped: Mapped) -> io::Result<Mapped> {
    advise_pages(&mapped)?;
    Ok(mapped)
}

/// Tells the kernel that pages of a mapping come and go one by one, and that no child process has them.
fn advise_pages(mapped: &Mapped) -> io::Result<()> {
    mapped.advise(Advice::LinuxDontFork)?;
    mapped.advise(Advice::LinuxDontDump)?;
    match mapped.advise(Advice::LinuxNoHugepage) {
        // The kernel was built without huge pages, which is what is wanted.
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A view's memory, all of it closed to the program.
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

/// A memfd for pages that several views have.
pub(super) fn create_host_pages(bytes: usize) -> io::Result<OwnedFd> {
    if bytes as u64 > heap_bytes_max() {
        return Err(Errno::FBIG.into());
    }
    let memory = create_memfd("plurix-common", MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&memory, bytes as u64)?;
    fcntl_add_seals(&memory, LENGTH_SEALS | SealFlags::SEAL)?;
    Ok(memory)
}

/// Refuses what could be shortened, or has another length.
pub(super) fn check_sealed_size(memory: &OwnedFd, bytes: usize) -> io::Result<()> {
    let is_sealed = fcntl_get_seals(memory)?.contains(LENGTH_SEALS);
    match is_sealed && fstat(memory)?.st_size == bytes as i64 {
        true => Ok(()),
        false => Err(Errno::INVAL.into()),
    }
}

/// One memfd mapped twice: for the program with `protection`, and for the protocol.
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

/// Private zeroed memory that costs nothing until touched.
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

/// To truncate a file beyond RLIMIT_FSIZE raises SIGXFSZ, which ends the process: a memfd is a file.
pub(super) fn heap_bytes_max() -> u64 {
    getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX)
}

/// A shared mapping of a memfd whose length is sealed, and its descriptor.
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

/// A shared mapping of such a memfd.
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
        // Kernels before 6.3 do not know the flag; some later ones are set up to insist on it.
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

/// Private zeroed memory, with further `flags`.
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
        let base = NonNull::new(base).expect("the kernel maps nothing at address zero unasked");
        Self { base, bytes }
    }

    /// Address of byte `at`.
    fn pointer(&self, at: usize) -> *mut c_void {
        self.base.as_ptr().wrapping_byte_add(at)
    }

    /// Has the pages of `memory` from `start` on in the place of those that it had.
    fn replace(&self, memory: &OwnedFd, start: usize, protection: ProtFlags) -> io::Result<()> {
        let flags = MapFlags::SHARED | MapFlags::NORESERVE | MapFlags::FIXED;
        let (base, bytes) = (self.base.as_ptr(), self.bytes);
        // SAFETY: the range is this mapping's own, and its owner gives up what it had.
        unsafe { mmap(base, bytes, protection, flags, memory, start as u64) }?;
        advise_pages(self)
    }

    /// Returns the memory behind `range` to the system.
    ///
    /// # Safety
    /// The range lies in this mapping, and nobody relies on its contents.
    unsafe fn remove(&self, range: Range<usize>) -> Result<(), Errno> {
        // SAFETY: by the caller's promise.
        unsafe { madvise(self.pointer(range.start), range.len(), Advice::LinuxRemove) }
    }

    /// Advice that leaves the contents as they are.
    fn advise(&self, advice: Advice) -> Result<(), Errno> {
        // SAFETY: the range is this mapping's own, and the advice leaves its contents alone.
        unsafe { madvise(self.base.as_ptr(), self.bytes, advice) }
    }
}

impl Memory for Mapped {
    fn base(&self) -> NonNull<u8> {
        self.base.cast()
    }

    fn release(&mut self, range: Range<usize>) -> bool {
        // SAFETY: the caller's range lies in this mapping, and `&mut self` stands for its contents.
        unsafe { self.remove(range) }.is_ok()
    }

    fn populate(&self, range: Range<usize>) -> bool {
        let advice = Advice::LinuxPopulateWrite;
        // SAFETY: the caller's range lies in this mapping, and the advice leaves its contents alone.
        unsafe { madvise(self.pointer(range.start), range.len(), advice) }.is_ok()
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: the range is this mapping's own, and no reference into it outlives its owner.
        let result = unsafe { munmap(self.base.as_ptr(), self.bytes) };
        debug_assert!(result.is_ok(), "unmapping a whole mapping cannot fail");
    }
}
