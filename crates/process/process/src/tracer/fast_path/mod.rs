//! Lets frequent writes run without a stop, like the system call buffer of rr (O'Callahan et al.,
//! "Engineering record and replay for deployability", USENIX ATC 2017).
//!
//! A call site that stops often is [patched](patch) to enter the [`handler`], whose calls the
//! seccomp filter permits. The handler performs writes to pipes, sockets and devices, and the
//! calls that the [`GrantTable`] covers. It copies the standard streams to the [`output_buffer`].
//! All other calls continue at the original instruction, and stop as before.
//!
//! **Invariant**: no stopped thread is inside the handler or holds one of its locks. Such a thread
//! is moved to its call site, before or after the call. Signal handlers and checkpoints therefore
//! never see the handler.

pub(crate) mod output_buffer;
mod patch;
mod writer;

use std::io::{self, Seek as _};
use std::sync::Arc;

use libc::*;
use plurix_undo::{GrantTable, slot};

use super::syscalls::SYSCALL_BYTES;
use super::{GRANTS, HANDLER, Tracee};
use crate::sys::ptrace::{self, Registers, Stop};
use crate::sys::{Pid, handler};
use output_buffer::OutputBuffer;
pub(crate) use patch::free_page;
pub(super) use patch::{disable, is_disabled, set_pid};

/// The calls that the handler can perform. Changes other than writes must concern a new file.
pub(super) const CALLS: [c_long; 9] = [
    SYS_readlink,
    SYS_openat,
    SYS_unlink,
    SYS_unlinkat,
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
        Stop::Spawned => None,
        // `execve` ends the main thread without a report.
        Stop::Exited(_) | Stop::Killed(_) | Stop::Executed => Some((stop, None)),
        // After an error, the thread's next event is its death.
        _ => match leave_handler(Tracee::main(tid), stop) {
            Ok(Some((stop, owner))) => Some((stop, Some(owner))),
            _ => None,
        },
    };
    if let (Some(shared), Some((_, owner))) = (shared, rewound) {
        // A thread can end in the handler only with its process, whose own event comes last.
        let is_abandoned = |it| match owner {
            Some(owner) => it == owner,
            None => it % (1 << slot::PID_BITS) == tid as u64,
        };
        shared.grants.release(is_abandoned);
        shared.output.release(is_abandoned);
        // The handler may have created a file.
        (shared.grants).forget_only_file(owner.unwrap_or(tid as u64));
    }
    rewound.map_or(stop, |it| it.0)
}

/// Moves a thread to its call site. Returns the stop to handle and the thread's value for locks, or
/// `None` if it is not in the handler.
fn leave_handler(tracee: Tracee, stop: Stop) -> io::Result<Option<(Stop, u64)>> {
    let mut registers = ptrace::registers(tracee.tid)?;
    let offset = registers.rip.wrapping_sub(HANDLER);
    if offset >= handler::BYTES as u64 {
        // The handler of a signal may unwind the stack, which it cannot from a trampoline.
        if let Stop::Signal(_) = stop {
            patch::leave_trampoline(tracee, registers)?;
        }
        return Ok(None);
    }
    let (mut result, [lock, _], r) = (registers.rax, registers.r9_r8, &mut registers);
    let mut owner = 0;
    if offset >= handler::SAVED {
        let [number, saved @ .., r8, r9, last]: [u64; 9] = tracee.read(r.rsp - handler::FRAME)?;
        (r.rax, r.r9_r8, owner) = (number as i64, [r9, r8], last);
        [r.rcx, r.rdi, r.rsi, r.rdx, r.r10] = saved;
    }
    let mut is_done = offset == handler::BUFFERED;
    if offset > handler::DONE || (offset == handler::DONE && stop != Stop::Seccomp) {
        let [saved, length] = tracee.read::<[i64; 2]>(r.rsp - handler::RESULT)?;
        if offset > handler::DONE {
            result = saved;
        }
        // The repeated call stops, which lets the companion free the space of backups.
        let is_withdrawn = (GRANTS..GRANTS + GrantTable::BYTES).contains(&lock)
            && ([ENOSPC, EDQUOT].map(i64::from).contains(&-result)
                || ((1..length).contains(&result) && withdraw(tracee, r, lock, result).is_some()));
        is_done = !is_withdrawn;
    }
    if is_done {
        // If the call was interrupted, the kernel restarts it at the original instruction.
        (r.rax, r.rcx) = (result, r.rcx + SYSCALL_BYTES);
    }
    if !is_done || offset > handler::DONE {
        r.orig_rax = -1;
    }
    r.rip = r.rcx;
    ptrace::set_registers(tracee.tid, registers)?;
    // The original call reports an invalid buffer as `EFAULT`.
    let is_fault =
        matches!(stop, Stop::Signal(SIGSEGV | SIGBUS)) && ptrace::signal_info(tracee.tid)?.code > 0;
    let stop = if is_fault { Stop::Interrupted } else { stop };
    Ok(Some((stop, owner)))
}

/// Makes a write repeatable that was cut short after `count` bytes, under the slot at `grant`.
/// Returns `None` if that is impossible.
fn withdraw(mut tracee: Tracee, call: &Registers, grant: u64, count: i64) -> Option<()> {
    tracee.pid = crate::procfs::status(tracee.tid).ok()?.tgid;
    let mut file = tracee.descriptor(call.rdi as c_int).ok()?;
    let words: [u64; slot::WORDS] = tracee.read(grant).ok()?;
    let previous = words[slot::PREVIOUS_SIZE];
    let flags = rustix::fs::fcntl_getfl(&file).ok()?;
    if flags.contains(rustix::fs::OFlags::APPEND) {
        // Another process may have appended as well.
        let is_last = file.metadata().ok()?.len() == previous + count as u64;
        is_last.then(|| file.set_len(previous))?.ok()?;
    }
    file.seek_relative(if call.rax == SYS_pwrite64 { 0 } else { -count })
        .ok()
}
