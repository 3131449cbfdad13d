//! Platform-specific parts of views: page protection and the page fault handler. Porting Plurix
//! means reimplementing this module and [`plurix_sys::mapping`].
//!
//! [`ZeroedSlice`] is a safe wrapper for tables of plain cells.

#![allow(unsafe_code)]

mod emulated;
#[cfg(all(target_os = "linux", not(miri)))]
mod linux;
mod view_memory;
mod zeroed;

use std::os::fd::BorrowedFd;

#[cfg(not(all(target_os = "linux", not(miri))))]
use emulated as native;
#[cfg(all(target_os = "linux", not(miri)))]
use linux as native;

pub(crate) use native::{AlternateStack, install_fault_handler};
pub(crate) use plurix_sys::mapping::{Backend, Mapping, heap_bytes_max};
pub(crate) use view_memory::{AccessControl, ViewMemory};
pub(crate) use zeroed::ZeroedSlice;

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

/// Prints `message` and aborts, for contexts in which no unwinding or foreign code may run.
pub(crate) fn abort(message: &str) -> ! {
    // SAFETY: if standard error is closed, the write fails harmlessly.
    let standard_error = unsafe { BorrowedFd::borrow_raw(2) };
    // Abort even if the message cannot be written.
    let _ = rustix::io::write(standard_error, message.as_bytes());
    std::process::abort()
}
