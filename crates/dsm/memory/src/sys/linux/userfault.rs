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
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU8, Ordering};

use plurix_wire::PAGE_BYTES;
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use rustix::mm::{Advice, UserfaultfdFlags, madvise, userfaultfd};

use super::{Mapped, map_twice, read_write};
use crate::sys::AccessControl;
use crate::view::Access;

const USER_MODE_ONLY: UserfaultfdFlags = UserfaultfdFlags::from_bits_retain(1);

const API: u64 = 0xaa;
const FEATURE_MISSING_SHMEM: u64 = 1 << 5;
const FEATURE_SIGBUS: u64 = 1 << 7;
const FEATURE_MINOR_SHMEM: u64 = 1 << 10;
const FEATURE_WP_SHMEM: u64 = 1 << 12;

const REGISTER_MISSING: u64 = 1;
const REGISTER_WP: u64 = 1 << 1;
const REGISTER_MINOR: u64 = 1 << 2;
const CONTINUE_WP: u64 = 1 << 1;
const COPY_WP: u64 = 1 << 1;
const WRITEPROTECT_WP: u64 = 1;

const UFFDIO_API: Opcode = opcode::read_write::<Handshake>(0xaa, 0x3f);
const UFFDIO_REGISTER: Opcode = opcode::read_write::<Register>(0xaa, 0);
const UFFDIO_UNREGISTER: Opcode = opcode::read::<UffdRange>(0xaa, 1);
const UFFDIO_COPY: Opcode = opcode::read_write::<Copy>(0xaa, 3);
const UFFDIO_ZEROPAGE: Opcode = opcode::read_write::<Continue>(0xaa, 4);
const UFFDIO_WRITEPROTECT: Opcode = opcode::read_write::<WriteProtect>(0xaa, 6);
const UFFDIO_CONTINUE: Opcode = opcode::read_write::<Continue>(0xaa, 7);

/// `struct uffdio_api`.
#[repr(C)]
struct Handshake {
    api: u64,
    features: u64,
    ioctls: u64,
}

/// `struct uffdio_range`.
#[repr(C)]
#[derive(Clone, Copy)]
struct UffdRange {
    start: u64,
    length: u64,
}

/// `struct uffdio_register`.
#[repr(C)]
struct Register {
    range: UffdRange,
    mode: u64,
    ioctls: u64,
}

/// `struct uffdio_writeprotect`.
#[repr(C)]
struct WriteProtect {
    range: UffdRange,
    mode: u64,
}

/// `struct uffdio_copy`.
#[repr(C)]
struct Copy {
    target: u64,
    source: u64,
    length: u64,
    mode: u64,
    /// Output: the number of bytes copied, or a negated `errno`.
    copied: i64,
}

/// `struct uffdio_continue`, and `struct uffdio_zeropage`.
#[repr(C)]
struct Continue {
    range: UffdRange,
    mode: u64,
    /// Output: the number of bytes mapped, or a negated `errno`.
    mapped: i64,
}

/// The userfaultfd page protection backend.
pub(super) struct Userfault {
    descriptor: OwnedFd,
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
        let flags = USER_MODE_ONLY | UserfaultfdFlags::CLOEXEC | UserfaultfdFlags::NONBLOCK;
        // SAFETY: the descriptor is private to this type and is only used on its own mapping.
        let descriptor = unsafe { userfaultfd(flags) }.map_err(with_call_name("userfaultfd"))?;
        let mut handshake = Handshake {
            api: API,
            features: FEATURE_SIGBUS
                | FEATURE_MISSING_SHMEM
                | FEATURE_MINOR_SHMEM
                | FEATURE_WP_SHMEM,
            ioctls: 0,
        };
        // SAFETY: the argument has the type that this ioctl reads and writes.
        let argument = unsafe { Updater::<UFFDIO_API, _>::new(&mut handshake) };
        // SAFETY: this ioctl only negotiates features.
        unsafe { ioctl(&descriptor, argument) }.map_err(with_call_name("UFFDIO_API"))?;
        let (app, alias) = map_twice(bytes, read_write())?;
        let backend = Self {
            descriptor,
            app,
            alias,
            bytes,
        };
        backend
            .register()
            .map_err(with_call_name("UFFDIO_REGISTER"))?;
        Ok(backend)
    }

    fn register(&self) -> Result<(), Errno> {
        let mut register = Register {
            range: self.addresses(0..self.bytes),
            mode: REGISTER_MISSING | REGISTER_WP | REGISTER_MINOR,
            ioctls: 0,
        };
        // SAFETY: the argument has the type that this ioctl reads and writes.
        let argument = unsafe { Updater::<UFFDIO_REGISTER, _>::new(&mut register) };
        // SAFETY: the range is this type's own mapping, which is not yet in use.
        unsafe { ioctl(&self.descriptor, argument) }
    }

    fn addresses(&self, range: Range<usize>) -> UffdRange {
        UffdRange {
            start: self.app.pointer(range.start).addr() as u64,
            length: range.len() as u64,
        }
    }

    /// Maps the unmapped pages of `range` with `UFFDIO_CONTINUE`. If `skip_mapped` is set, pages
    /// that are already mapped are left unchanged. Returns the number of system calls.
    fn map_existing(&self, range: Range<usize>, mode: u64, skip_mapped: bool) -> io::Result<u64> {
        let (mut at, mut calls, mut touched) = (range.start, 0, None);
        while at < range.end {
            let mut page = Continue {
                range: self.addresses(at..range.end),
                mode,
                mapped: 0,
            };
            // SAFETY: the argument has the type that this ioctl reads and writes.
            let argument = unsafe { Updater::<UFFDIO_CONTINUE, _>::new(&mut page) };
            // SAFETY: the range is within our mapping, and the ioctl maps existing memfd contents.
            let result = unsafe { ioctl(&self.descriptor, argument) };
            calls += 1;
            match result {
                Ok(()) => break,
                // Partial progress, or none because the mapping was being changed concurrently.
                Err(Errno::AGAIN) => at += usize::try_from(page.mapped).unwrap_or(0),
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

    /// Maps writable zeroed pages. Returns the number of bytes mapped and the result of the ioctl.
    fn map_zeros(&self, range: Range<usize>) -> (i64, Result<(), Errno>) {
        let mut pages = Continue {
            range: self.addresses(range),
            mode: 0,
            mapped: 0,
        };
        // SAFETY: the argument has the type that this ioctl reads and writes.
        let argument = unsafe { Updater::<UFFDIO_ZEROPAGE, _>::new(&mut pages) };
        // SAFETY: the range is within our mapping, and the kernel refuses to replace existing
        // pages.
        let result = unsafe { ioctl(&self.descriptor, argument) };
        (pages.mapped, result)
    }

    /// Maps pages filled with `bytes`. Returns the number of bytes mapped and the result of the
    /// ioctl.
    fn map_copies(&self, range: Range<usize>, bytes: &[u8], mode: u64) -> (i64, Result<(), Errno>) {
        let UffdRange { start, length } = self.addresses(range);
        let mut pages = Copy {
            target: start,
            source: bytes.as_ptr().addr() as u64,
            length: length.min(bytes.len() as u64),
            mode,
            copied: 0,
        };
        // SAFETY: the argument has the type that this ioctl reads and writes.
        let argument = unsafe { Updater::<UFFDIO_COPY, _>::new(&mut pages) };
        // SAFETY: the range is within our mapping, and the kernel refuses to replace existing
        // pages. It reads no more than `bytes`.
        let result = unsafe { ioctl(&self.descriptor, argument) };
        (pages.copied, result)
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

    fn write_protect(&self, range: Range<usize>, mode: u64) -> io::Result<u64> {
        let mut calls = 0;
        loop {
            let mut pages = WriteProtect {
                range: self.addresses(range.clone()),
                mode,
            };
            // SAFETY: the argument has the type that this ioctl reads.
            let argument = unsafe { Updater::<UFFDIO_WRITEPROTECT, _>::new(&mut pages) };
            // SAFETY: the range is within our mapping, and changing protection changes no data.
            let result = unsafe { ioctl(&self.descriptor, argument) };
            calls += 1;
            match result {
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
            (Access::None, Access::Read) => self.map_existing(range, CONTINUE_WP, false),
            (Access::None, Access::Write) => self.map_existing(range, 0, false),
            (_, Access::Read) => self.write_protect(range, WRITEPROTECT_WP),
            (_, Access::Write) => {
                let calls = self.write_protect(range.clone(), 0)?;
                self.make_writable(range);
                Ok(calls + 1)
            }
        }
    }

    fn fill_and_map(&self, range: Range<usize>, bytes: &[u8], access: Access) -> (usize, u64) {
        let (mut done, mut calls) = (0, 0);
        while done < range.len() {
            let rest = range.start + done..range.end;
            let (mapped, result) = match (access, bytes.is_empty()) {
                (Access::Write, true) => self.map_zeros(rest),
                (Access::Write, false) => self.map_copies(rest, &bytes[done..], 0),
                (Access::Read, false) => self.map_copies(rest, &bytes[done..], COPY_WP),
                // No single ioctl maps read-only zero pages or fills inaccessible pages, so leave
                // these cases to the caller.
                (Access::Read, true) | (Access::None, _) => break,
            };
            calls += 1;
            match result {
                Ok(()) => done = range.len(),
                // Partial progress, or none because the mapping was being changed concurrently.
                Err(Errno::AGAIN) => done += usize::try_from(mapped).unwrap_or(0),
                // The page exists, or memory ran out. The caller's slow path handles both.
                Err(_) => break,
            }
        }
        (done, calls)
    }

    fn remap(&self, range: Range<usize>, access: Access) -> io::Result<()> {
        match access {
            Access::None => Ok(()),
            Access::Read => self.map_existing(range, CONTINUE_WP, true).map(drop),
            Access::Write => {
                self.map_existing(range.clone(), 0, true)?;
                // Also remove write protection, which an already mapped page may still have if an
                // earlier call failed partway.
                self.write_protect(range, 0).map(drop)
            }
        }
    }

    fn unprotect_all(&self) -> io::Result<()> {
        let mut range = self.addresses(0..self.bytes);
        // SAFETY: the argument has the type that this ioctl reads.
        let argument = unsafe { Updater::<UFFDIO_UNREGISTER, _>::new(&mut range) };
        // SAFETY: the range is our own mapping, which becomes an ordinary shared mapping.
        unsafe { ioctl(&self.descriptor, argument) }.map_err(with_call_name("UFFDIO_UNREGISTER"))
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
