//! Page protection with userfaultfd, configured to deliver faults to the faulting thread as
//! `SIGBUS`.
//!
//! ```text
//!            CONTINUE with WP                 WRITEPROTECT, mode 0
//!   unmapped ─────────────────────► readable ─────────────────────► writable
//!     │ ▲                             │   ▲                           │
//!     │ └────────── DONTNEED ─────────┘   └──── WRITEPROTECT, WP ─────┘
//!     └──────────────────────── CONTINUE ─────────────────────────────▲
//! ```
//!
//! `COPY` and `ZEROPAGE` fill and map a page that does not exist in the memfd yet.
//!
//! An inaccessible page has no page table entry in the application mapping. Its contents stay in
//! the memfd, so an access raises a `MINOR` fault, or a `MISSING` fault if the page was never
//! filled. `CONTINUE` only maps pages that exist in the memfd, so a missing page is first touched
//! through the alias.
//!
//! The descriptor handles only user-mode faults (`UFFD_USER_MODE_ONLY`), which requires no
//! privileges. A system call that accesses a protected page fails with `EFAULT`. See the kernel's
//! `Documentation/admin-guide/mm/userfaultfd.rst` and `include/uapi/linux/userfaultfd.h`.

#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU8, Ordering};

use linux_raw_sys::general::*;
use plurix_sys::userfault::{self, Fill};
use plurix_wire::PAGE_BYTES;
use rustix::io::Errno;
use rustix::mm::{Advice, UserfaultfdFlags, madvise, userfaultfd};

use super::{Mapped, map_twice, read_write};
use crate::sys::AccessControl;
use crate::view::Access;

const FEATURES: u32 = UFFD_FEATURE_SIGBUS
    | UFFD_FEATURE_MISSING_SHMEM
    | UFFD_FEATURE_MINOR_SHMEM
    | UFFD_FEATURE_WP_HUGETLBFS_SHMEM;
const MODES: u32 =
    UFFDIO_REGISTER_MODE_MISSING | UFFDIO_REGISTER_MODE_WP | UFFDIO_REGISTER_MODE_MINOR;

/// The userfaultfd page protection backend.
pub(super) struct Userfault {
    descriptor: userfault::Userfault,
    app: Mapped,
    alias: Mapped,
    bytes: usize,
}

impl Userfault {
    /// Fails unless the kernel performs every change of access. The feature flags do not show that:
    /// Linux 5.19 to 6.3 accept all of them, but reject `CONTINUE` with write protection.
    pub(super) fn new(bytes: usize) -> io::Result<Self> {
        use Access::{None, Read, Write};
        let probe = Self::map(PAGE_BYTES)?;
        for change in [None, Read, Write, Read, None, Write].windows(2) {
            probe.set_access(0..PAGE_BYTES, change[0], change[1])?;
        }
        probe.unprotect_all()?;
        Self::map(bytes)
    }

    fn map(bytes: usize) -> io::Result<Self> {
        let flags = UserfaultfdFlags::from_bits_retain(userfault::FLAGS);
        // SAFETY: the descriptor is private to this type and is only used on its own mapping.
        let descriptor = unsafe { userfaultfd(flags) }.map_err(with_call_name("userfaultfd"))?;
        // SAFETY: as above. A missing page is inaccessible until its contents are supplied.
        let descriptor = unsafe { userfault::Userfault::new(descriptor, FEATURES) }
            .map_err(with_call_name("UFFDIO_API"))?;
        let (app, alias) = map_twice(bytes, read_write())?;
        let backend = Self {
            descriptor,
            app,
            alias,
            bytes,
        };
        backend.register()?;
        Ok(backend)
    }

    fn register(&self) -> io::Result<()> {
        let result = self
            .descriptor
            .register(&self.addresses(0..self.bytes), MODES);
        result.map_err(with_call_name("UFFDIO_REGISTER"))
    }

    fn addresses(&self, range: Range<usize>) -> Range<u64> {
        let start = self.app.pointer(range.start).addr() as u64;
        start..start + range.len() as u64
    }

    /// Maps the unmapped pages of `range` with `UFFDIO_CONTINUE`. If `skip_mapped` is set, pages
    /// that are already mapped are left unchanged. Returns the number of system calls.
    fn map_existing(
        &self,
        range: Range<usize>,
        is_protected: bool,
        skip_mapped: bool,
    ) -> io::Result<u64> {
        let (mut at, mut calls, mut touched) = (range.start, 0, None);
        while at < range.end {
            let rest = self.addresses(at..range.end);
            calls += 1;
            match self.descriptor.fill(&rest, Fill::Existing, is_protected) {
                Ok(mapped) => at += mapped,
                Err(Errno::EXIST) if skip_mapped => at += PAGE_BYTES,
                // The page does not exist in the memfd yet. Touching it allocates a zeroed page.
                Err(Errno::FAULT) if touched != Some(at) => {
                    self.touch(at);
                    touched = Some(at);
                }
                Err(error) => return Err(with_call_name("UFFDIO_CONTINUE")(error)),
            }
        }
        Ok(calls)
    }

    fn touch(&self, at: usize) {
        // SAFETY: the byte is within the alias, which is accessed atomically.
        let byte = unsafe { AtomicU8::from_ptr(self.alias.pointer(at).cast()) };
        byte.load(Ordering::Relaxed);
    }

    /// Makes the page table entries of `range` writable with one call. Removing write protection
    /// leaves them read-only, so the first store to each page would otherwise take a kernel fault.
    fn make_writable(&self, range: Range<usize>) {
        let start = self.app.pointer(range.start);
        // SAFETY: the range is within our mapping, and no data changes. Errors are ignored: on
        // kernels before 5.14, and for pages that were unmapped, the first store faults instead.
        let _ = unsafe { madvise(start, range.len(), Advice::LinuxPopulateWrite) };
    }

    fn write_protect(&self, range: Range<usize>, is_protected: bool) -> io::Result<u64> {
        let (range, mut calls) = (self.addresses(range), 0);
        loop {
            calls += 1;
            match self.descriptor.protect(&range, is_protected) {
                Ok(()) => return Ok(calls),
                // The mapping was being changed concurrently, and the call had no effect.
                Err(Errno::AGAIN) => {}
                Err(error) => return Err(with_call_name("UFFDIO_WRITEPROTECT")(error)),
            }
        }
    }
}

impl AccessControl for Userfault {
    fn bases(&self) -> [NonNull<u8>; 2] {
        [self.app.base(), self.alias.base()]
    }

    fn supports_mixed_access(&self) -> bool {
        false
    }

    fn set_access(&self, range: Range<usize>, from: Access, to: Access) -> io::Result<u64> {
        match (from, to) {
            (_, Access::None) => {
                let start = self.app.pointer(range.start);
                // SAFETY: the range is within our mapping. For a shared mapping, this only drops
                // the page table entries, and the contents stay in the memfd.
                unsafe { madvise(start, range.len(), Advice::LinuxDontNeed) }?;
                Ok(1)
            }
            (Access::None, Access::Read) => self.map_existing(range, true, false),
            (Access::None, Access::Write) => self.map_existing(range, false, false),
            (_, Access::Read) => self.write_protect(range, true),
            (_, Access::Write) => {
                let calls = self.write_protect(range.clone(), false)?;
                self.make_writable(range);
                Ok(calls + 1)
            }
        }
    }

    fn fill_and_map(&self, range: Range<usize>, bytes: &[u8], access: Access) -> (usize, u64) {
        let (mut done, mut calls) = (0, 0);
        while done < range.len() {
            let rest = self.addresses(range.start + done..range.end);
            let fill = match (access, bytes.is_empty()) {
                (Access::Write, true) => Fill::Zeros,
                (Access::Read | Access::Write, false) => Fill::Bytes(&bytes[done..]),
                // No single ioctl maps read-only zero pages or fills inaccessible pages, so leave
                // these cases to the caller.
                (Access::Read, true) | (Access::None, _) => break,
            };
            calls += 1;
            match self.descriptor.fill(&rest, fill, access == Access::Read) {
                Ok(mapped) => done += mapped,
                // The page exists, or memory ran out. The caller's slow path handles both.
                Err(_) => break,
            }
        }
        (done, calls)
    }

    fn remap(&self, range: Range<usize>, access: Access) -> io::Result<()> {
        match access {
            Access::None => Ok(()),
            Access::Read => self.map_existing(range, true, true).map(drop),
            Access::Write => {
                self.map_existing(range.clone(), false, true)?;
                // Also remove write protection, which an already mapped page may still have if an
                // earlier call failed partway.
                self.write_protect(range, false).map(drop)
            }
        }
    }

    fn unprotect_all(&self) -> io::Result<()> {
        let result = self.descriptor.unregister(&self.addresses(0..self.bytes));
        result.map_err(with_call_name("UFFDIO_UNREGISTER"))
    }

    fn protect_all(&self) -> io::Result<()> {
        self.register()?;
        self.set_access(0..self.bytes, Access::Write, Access::None)
            .map(drop)
    }

    fn discard(&self, range: Range<usize>) -> bool {
        // SAFETY: the range is within the mapping, and the caller no longer needs its contents.
        unsafe { self.alias.remove(range) }.is_ok()
    }
}

/// Returns a function that prefixes an error with the name of the failed call, keeping its kind.
fn with_call_name(call: &'static str) -> impl Fn(Errno) -> io::Error {
    move |error| {
        let error = io::Error::from(error);
        io::Error::new(error.kind(), format!("{call}: {error}"))
    }
}
