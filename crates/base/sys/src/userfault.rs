//! `userfaultfd(2)`, for the memory of this process or of a traced one. No method allocates, so all
//! may be called in a signal handler.

#![allow(unsafe_code)]

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use linux_raw_sys::general::*;
use linux_raw_sys::ioctl::*;
use rustix::io::{Errno, Result};
use rustix::ioctl::{Opcode, Updater, ioctl};

/// Flags for `userfaultfd(2)`. Handling only user-mode faults requires no privileges.
pub const FLAGS: u32 = O_CLOEXEC | O_NONBLOCK | UFFD_USER_MODE_ONLY;

/// A userfaultfd. Addresses refer to the process that has created it.
#[derive(Debug)]
pub struct Userfault(OwnedFd);

/// The contents with which missing pages are mapped.
#[derive(Debug, Clone, Copy)]
pub enum Fill<'a> {
    /// Zeros. The pages cannot be write-protected.
    Zeros,
    /// A copy of these bytes.
    Bytes(&'a [u8]),
    /// The pages that the mapped file already has.
    Existing,
}

/// A page fault that a thread waits for.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// The id of the thread, given `UFFD_FEATURE_THREAD_ID`.
    pub thread: i32,
    /// The address of the page, or of the byte given `UFFD_FEATURE_EXACT_ADDRESS`.
    pub address: u64,
    /// Whether the access is a store.
    pub is_write: bool,
}

impl Userfault {
    /// Enables the `UFFD_FEATURE_*` flags `features` on a new userfaultfd.
    ///
    /// # Safety
    /// Another process has created `descriptor`, or the caller uses it only on mappings whose
    /// missing pages may be given any contents.
    pub unsafe fn new(descriptor: OwnedFd, features: u32) -> Result<Self> {
        let (this, api, features) = (Self(descriptor), UFFD_API.into(), features.into());
        this.request::<{ UFFDIO_API as Opcode }, _>(&mut uffdio_api {
            api,
            features,
            ioctls: 0,
        })?;
        Ok(this)
    }

    fn request<const OPCODE: Opcode, T>(&self, argument: &mut T) -> Result<()> {
        // SAFETY: each method passes the structure that its request reads and writes.
        let argument = unsafe { Updater::<OPCODE, T>::new(argument) };
        // SAFETY: no request replaces an existing page, and the contract of `new` covers the
        // others.
        unsafe { ioctl(&self.0, argument) }
    }

    /// Intercepts the faults in `range` that the `UFFDIO_REGISTER_MODE_*` flags `mode` select.
    pub fn register(&self, range: &Range<u64>, mode: u32) -> Result<()> {
        let (range, mode) = (span(range), mode.into());
        self.request::<{ UFFDIO_REGISTER as Opcode }, _>(&mut uffdio_register {
            range,
            mode,
            ioctls: 0,
        })
    }

    /// Stops intercepting the faults in `range`.
    pub fn unregister(&self, range: &Range<u64>) -> Result<()> {
        self.request::<{ UFFDIO_UNREGISTER as Opcode }, _>(&mut span(range))
    }

    /// Write-protects pages, or removes the protection and wakes the threads that wait for them.
    pub fn protect(&self, range: &Range<u64>, is_protected: bool) -> Result<()> {
        let (range, mode) = (span(range), is_protected.into());
        let mut argument = uffdio_writeprotect { range, mode };
        self.request::<{ UFFDIO_WRITEPROTECT as Opcode }, _>(&mut argument)
    }

    /// Maps missing pages at the start of `range` with one system call, and wakes the threads that
    /// wait for them. Returns their size in bytes, which is zero if the mapping is being changed.
    pub fn fill(&self, range: &Range<u64>, fill: Fill<'_>, is_protected: bool) -> Result<usize> {
        // `UFFDIO_CONTINUE_MODE_WP` has the same value.
        let mode = u64::from(UFFDIO_COPY_MODE_WP) * u64::from(is_protected);
        let range = span(range);
        let (result, mapped) = match fill {
            Fill::Zeros => {
                let mut it = uffdio_zeropage {
                    range,
                    mode,
                    zeropage: 0,
                };
                let result = self.request::<{ UFFDIO_ZEROPAGE as Opcode }, _>(&mut it);
                (result, it.zeropage)
            }
            Fill::Bytes(bytes) => {
                let mut it = uffdio_copy {
                    dst: range.start,
                    src: bytes.as_ptr() as u64,
                    len: range.len.min(bytes.len() as u64),
                    mode,
                    copy: 0,
                };
                let result = self.request::<{ UFFDIO_COPY as Opcode }, _>(&mut it);
                (result, it.copy)
            }
            Fill::Existing => {
                let mut it = uffdio_continue {
                    range,
                    mode,
                    mapped: 0,
                };
                let result = self.request::<{ UFFDIO_CONTINUE as Opcode }, _>(&mut it);
                (result, it.mapped)
            }
        };
        match result {
            Ok(()) | Err(Errno::AGAIN) => Ok(usize::try_from(mapped).unwrap_or(0)),
            Err(error) => Err(error),
        }
    }

    /// Repeats [`fill`](Self::fill) until all of `range` is mapped. An existing page is an error.
    pub fn fill_all(
        &self,
        mut range: Range<u64>,
        mut fill: Fill<'_>,
        is_protected: bool,
    ) -> Result<()> {
        while !range.is_empty() {
            let mapped = self.fill(&range, fill, is_protected)?;
            range.start += mapped as u64;
            if let Fill::Bytes(bytes) = &mut fill {
                *bytes = &bytes[mapped..];
            }
        }
        Ok(())
    }

    /// Returns some of the faults that have not been returned yet.
    pub fn faults(&self) -> Result<impl Iterator<Item = Fault> + use<>> {
        let mut messages = [[0_u8; size_of::<uffd_msg>()]; 16];
        let count = match rustix::io::read(&self.0, messages.as_flattened_mut()) {
            Err(Errno::AGAIN) => 0,
            read => read? / size_of::<uffd_msg>(),
        };
        Ok(messages.into_iter().take(count).map(|bytes| {
            // SAFETY: a message and all variants of its unions consist of integers.
            let message: uffd_msg = unsafe { std::mem::transmute(bytes) };
            // SAFETY: as above.
            let fault = unsafe { message.arg.pagefault };
            Fault {
                // SAFETY: as above.
                thread: unsafe { fault.feat.ptid } as i32,
                address: fault.address,
                is_write: fault.flags & u64::from(UFFD_PAGEFAULT_FLAG_WRITE) != 0,
            }
        }))
    }
}

impl AsFd for Userfault {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn span(range: &Range<u64>) -> uffdio_range {
    let (start, len) = (range.start, range.end - range.start);
    uffdio_range { start, len }
}
