//! Lets frequent writes run without a stop, like the system call buffer of rr (O'Callahan et al.,
//! "Engineering record and replay for deployability", USENIX ATC 2017).
//!
//! A call site that stops often is [patched](patch) to enter the [`handler`], whose calls the
//! seccomp filter permits. The handler performs writes to pipes, sockets and devices, and those
//! that the [`GrantTable`] covers. It copies the standard streams to the [`output_buffer`]. All
//! other calls continue at the original instruction, and stop as before.
//!
//! **Invariant**: no stopped thread is inside the handler or holds one of its locks. Such a thread
//! is moved to its call site, before or after the call. Signal handlers and checkpoints therefore
//! never see the handler.

pub(crate) mod output_buffer;
mod patch;

use std::io;
use std::sync::Arc;

use libc::*;
use plurix_undo::GrantTable;

use super::syscalls::SYSCALL_BYTES;
use super::{HANDLER, Tracee};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{Pid, handler};
use output_buffer::OutputBuffer;
pub(super) use patch::disable;

/// The calls that the handler can perform. The last two must concern a new file.
pub(super) const CALLS: [c_long; 5] = [
    SYS_write,
    SYS_pwrite64,
    SYS_writev,
    SYS_fchmod,
    SYS_utimensat,
];

/// The memory that the companion shares with the handlers of all processes.
#[derive(Debug)]
pub(super) struct FastPath {
    grants: Arc<GrantTable>,
    pub(super) output: OutputBuffer,
}

/// Establishes the invariant for a thread that has reported `stop`. Returns the stop to handle.
pub(super) fn on_event(shared: Option<&FastPath>, tid: Pid, stop: Stop) -> Stop {
    let rewound = match stop {
        Stop::Seccomp | Stop::Spawned => None,
        // `execve` ends the main thread without a report.
        Stop::Exited(_) | Stop::Killed(_) | Stop::Executed => Some(stop),
        // After an error, the thread's next event is its death.
        _ => leave_handler(Tracee::main(tid), stop).unwrap_or(None),
    };
    if let (Some(shared), Some(_)) = (shared, rewound) {
        shared.grants.release(tid);
        shared.output.release(tid);
    }
    rewound.unwrap_or(stop)
}

/// Moves a thread to its call site. Returns `None` if it is not in the handler.
fn leave_handler(tracee: Tracee, stop: Stop) -> io::Result<Option<Stop>> {
    let mut registers = ptrace::registers(tracee.tid)?;
    let offset = registers.rip.wrapping_sub(HANDLER);
    if offset >= handler::BYTES as u64 {
        // The handler of a signal may unwind the stack, which it cannot from a trampoline.
        if let Stop::Signal(_) = stop {
            patch::leave_trampoline(tracee, registers)?;
        }
        return Ok(None);
    }
    let (result, r) = (registers.rax, &mut registers);
    if offset >= handler::SAVED {
        let [number, saved @ .., r8, r9]: [u64; 8] = tracee.read(r.rsp - handler::FRAME)?;
        (r.rax, r.r9_r8) = (number as i64, [r9, r8]);
        [r.rcx, r.rdi, r.rsi, r.rdx, r.r10] = saved;
    }
    if offset == handler::BUFFERED || offset >= handler::DONE {
        // If the call was interrupted, the kernel restarts it at the original instruction.
        (r.rax, r.rcx) = (result, r.rcx + SYSCALL_BYTES);
    } else {
        r.orig_rax = -1;
    }
    r.rip = r.rcx;
    ptrace::set_registers(tracee.tid, registers)?;
    // The original call reports an invalid buffer as `EFAULT`.
    let is_fault =
        matches!(stop, Stop::Signal(SIGSEGV | SIGBUS)) && ptrace::signal_info(tracee.tid)?.code > 0;
    Ok(Some(if is_fault { Stop::Interrupted } else { stop }))
}
