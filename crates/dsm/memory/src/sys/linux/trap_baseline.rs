//! Benchmark baseline for user-level page fault handling: the cost of a trap, an empty signal
//! handler and the return.

#![allow(unsafe_code)]

#[cfg(target_arch = "x86_64")]
use std::arch::asm;
use std::ffi::{c_int, c_void};
use std::io;

use libc::{sigaction, siginfo_t};
use plurix_wire::PAGE_BYTES;
use rustix::mm::{MapFlags, ProtFlags};

use super::signals::{action_for, swap_action};
use super::{Mapped, anonymous};

/// Length of the faulting instruction in [`TrapBaseline::trap`].
const INSTRUCTION_BYTES: i64 = 2;

/// Triggers page faults whose handler only skips the faulting instruction, for benchmarks. It
/// replaces the `SIGSEGV` handler until it is dropped, so nothing else in the process may fault.
pub struct TrapBaseline {
    protected_page: Mapped,
    previous_action: sigaction,
}

impl TrapBaseline {
    /// Installs the signal handler. Fails on architectures other than x86-64.
    pub fn new() -> io::Result<Self> {
        if !cfg!(target_arch = "x86_64") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Self {
            protected_page: anonymous(PAGE_BYTES, ProtFlags::empty(), MapFlags::empty())?,
            previous_action: swap_action(libc::SIGSEGV, Some(&action_for(skip)))?,
        })
    }

    /// Triggers one page fault and returns from it.
    #[inline]
    pub fn trap(&mut self) {
        let protected_page = self.protected_page.pointer(0);
        #[cfg(target_arch = "x86_64")]
        // SAFETY: `mov al, [rdi]` faults on the protected page, and the handler skips its two
        // bytes.
        unsafe {
            asm!(".byte 0x8a, 0x07", in("rdi") protected_page, out("al") _, options(nostack));
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = protected_page;
    }
}

impl Drop for TrapBaseline {
    fn drop(&mut self) {
        // Restoring the previous action cannot fail.
        let _ = swap_action(libc::SIGSEGV, Some(&self.previous_action));
    }
}

extern "C" fn skip(_signal: c_int, _info: *mut siginfo_t, context: *mut c_void) {
    #[cfg(target_arch = "x86_64")]
    {
        let context = context.cast::<libc::ucontext_t>();
        // SAFETY: the kernel passes the thread's saved registers, and restores them on return.
        let registers = unsafe { &mut (*context).uc_mcontext.gregs };
        registers[libc::REG_RIP as usize] += INSTRUCTION_BYTES;
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (context, INSTRUCTION_BYTES);
}
