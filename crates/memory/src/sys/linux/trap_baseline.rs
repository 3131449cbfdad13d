//! The floor under every page fault that a program serves itself: a trap, a handler that does
//! nothing, and the return. For the laboratory.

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

/// Length of the one instruction that faults here.
const INSTRUCTION_BYTES: i64 = 2;

/// A trap on a closed page, a handler that only returns behind the instruction, and the return. For
/// the laboratory: while it exists it has `SIGSEGV` for itself, and nothing else may fault in the process.
pub struct TrapBaseline {
    protected_page: Mapped,
    previous_action: sigaction,
}

impl TrapBaseline {
    /// Refuses where the processor's instruction is not known.
    pub fn new() -> io::Result<Self> {
        if !cfg!(target_arch = "x86_64") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Self {
            protected_page: anonymous(PAGE_BYTES, ProtFlags::empty(), MapFlags::empty())?,
            previous_action: swap_action(libc::SIGSEGV, Some(&action_for(skip)))?,
        })
    }

    /// One trap and its return.
    #[inline]
    pub fn trap(&mut self) {
        let protected_page = self.protected_page.pointer(0);
        #[cfg(target_arch = "x86_64")]
        // SAFETY: `mov al, [rdi]` of a closed page faults, and the handler skips its two bytes.
        unsafe {
            asm!(".byte 0x8a, 0x07", in("rdi") protected_page, out("al") _, options(nostack));
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = protected_page;
    }
}

impl Drop for TrapBaseline {
    fn drop(&mut self) {
        // What was there before is never refused.
        let _ = swap_action(libc::SIGSEGV, Some(&self.previous_action));
    }
}

extern "C" fn skip(_signal: c_int, _info: *mut siginfo_t, context: *mut c_void) {
    #[cfg(target_arch = "x86_64")]
    {
        let context = context.cast::<libc::ucontext_t>();
        // SAFETY: the kernel passes the thread's registers, and takes them back on return.
        let registers = unsafe { &mut (*context).uc_mcontext.gregs };
        registers[libc::REG_RIP as usize] += INSTRUCTION_BYTES;
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (context, INSTRUCTION_BYTES);
}
