//! Lets frequent writes run without a stop, like the system call buffer of rr (O'Callahan et al.,
//! "Engineering record and replay for deployability", USENIX ATC 2017).
//!
//! A call site that stops often is [patched](patch) to enter the [`handler`], whose calls the
//! seccomp filter permits. The handler performs writes to pipes, sockets and devices, and the
//! calls that the [`GrantTable`] covers. It copies relayed output to the [`output_buffer`], and
//! posts changes to directories to the [`mailbox`]. All other calls continue at the original
//! instruction, and stop as before.
//!
//! **Invariant**: no stopped thread is inside the handler or holds one of its locks. Such a thread
//! is moved to its call site, before or after the call. Signal handlers and checkpoints therefore
//! never see the handler.

pub(crate) mod mailbox;
pub(crate) mod output_buffer;
mod patch;

use std::io::{self, Seek as _};
use std::sync::Arc;

use libc::*;
use plurix_undo::{GrantTable, slot};

use super::{GRANTS, HANDLER, Tracee};
use crate::arch::{Registers, handler};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};
use mailbox::Mailbox;
use output_buffer::OutputBuffer;
pub(crate) use patch::free_page;
pub(super) use patch::{disable, is_disabled, set_pid};

/// The calls that the handler can perform.
pub(super) const CALLS: [c_long; 17] = [
    SYS_write,
    SYS_pwrite64,
    SYS_writev,
    SYS_readlink,
    SYS_fchmod,
    SYS_fchown,
    SYS_fsetxattr,
    SYS_utimensat,
    SYS_openat,
    SYS_unlink,
    SYS_unlinkat,
    SYS_rename,
    SYS_renameat,
    SYS_renameat2,
    SYS_link,
    SYS_linkat,
    SYS_copy_file_range,
];

/// The memory that the companion shares with the handlers of all processes.
#[derive(Debug)]
pub(super) struct FastPath {
    grants: Arc<GrantTable>,
    pub(super) output: OutputBuffer,
    pub(super) mailbox: Mailbox,
}

/// Establishes the invariant for a thread that has reported `stop`. Returns the stop to handle.
pub(super) fn on_event(shared: Option<&FastPath>, tid: Pid, stop: Stop) -> Stop {
    match stop {
        Stop::Spawned => stop,
        // A thread can end in the handler only with its process, whose own event comes last.
        // `execve` ends the main thread without a report.
        Stop::Exited(_) | Stop::Killed(_) | Stop::Executed => {
            if let Some(shared) = shared {
                shared.grants.release_all(tid);
                let is_owner = |it| it % (1 << slot::PID_BITS) == tid as u64;
                shared.output.release(is_owner);
                shared.mailbox.abandon(is_owner, None);
            }
            stop
        }
        // After an error, the thread's next event is its death.
        _ => leave_handler(shared, Tracee::main(tid), stop).unwrap_or(stop),
    }
}

/// Moves a thread that is in the handler to its call site. Returns the stop to handle.
fn leave_handler(shared: Option<&FastPath>, tracee: Tracee, stop: Stop) -> io::Result<Stop> {
    let mut registers = ptrace::registers(tracee.tid)?;
    let offset = registers.instruction_pointer().wrapping_sub(HANDLER);
    if offset >= handler::BYTES as u64 {
        // The handler of a signal may unwind the stack, which it cannot from a trampoline.
        if let Stop::Signal(_) = stop {
            patch::leave_trampoline(tracee, registers)?;
        }
        return Ok(stop);
    }
    let mut result = registers.result();
    let handler::Frame {
        number,
        site,
        owner,
        lock,
    } = handler::unwind(tracee, &mut registers)?;
    let mut is_done = offset == handler::BUFFERED;
    if offset > handler::DONE || (offset == handler::DONE && stop != Stop::Seccomp) {
        let [saved, length] =
            tracee.read::<[i64; 2]>(registers.stack_pointer() - handler::RESULT)?;
        if offset > handler::DONE {
            result = saved;
        }
        // The repeated call stops, which lets the companion free the space of backups, or deal with
        // an unmapped group.
        let is_short = (1..length).contains(&result) && number != SYS_copy_file_range;
        let is_withdrawn = (GRANTS..GRANTS + GrantTable::BYTES).contains(&lock)
            && ([ENOSPC, EDQUOT].map(i64::from).contains(&-result)
                || (number == SYS_fchown && result < 0)
                || (is_short && withdraw(tracee, &registers, lock, result).is_some()));
        is_done = !is_withdrawn;
    }
    if let Some(shared) = shared {
        let result = if is_done { result } else { -i64::from(EINTR) };
        shared.mailbox.abandon(|it| it == owner, Some(result));
    }
    if is_done {
        // If the call was interrupted, the kernel restarts it at the original instruction.
        handler::return_from_call(&mut registers, site, result);
        if offset > handler::DONE {
            registers.cancel_syscall();
        }
    } else {
        registers.jump_to_syscall(site, number);
    }
    ptrace::set_registers(tracee.tid, registers)?;
    if let Some(shared) = shared {
        shared.grants.release(lock.wrapping_sub(GRANTS), owner);
        shared.output.release(|it| it == owner);
    }
    // The original call reports an invalid buffer as `EFAULT`.
    let is_fault =
        matches!(stop, Stop::Signal(SIGSEGV | SIGBUS)) && ptrace::signal_info(tracee.tid)?.code > 0;
    Ok(if is_fault { Stop::Interrupted } else { stop })
}

/// Makes a write repeatable that was cut short after `count` bytes, under the slot at `grant`.
/// Returns `None` if that is impossible.
fn withdraw(mut tracee: Tracee, call: &Registers, grant: u64, count: i64) -> Option<()> {
    tracee.pid = crate::procfs::status(tracee.tid).ok()?.tgid;
    let mut file = tracee.descriptor(call.argument(0) as c_int).ok()?;
    let words: [u64; slot::WORDS] = tracee.read(grant).ok()?;
    let previous = words[slot::SIZE];
    let flags = rustix::fs::fcntl_getfl(&file).ok()?;
    if flags.contains(rustix::fs::OFlags::APPEND) {
        // Another process may have appended as well.
        let is_last = file.metadata().ok()?.len() == previous + count as u64;
        is_last.then(|| file.set_len(previous))?.ok()?;
    }
    file.seek_relative(if call.next_syscall_number() == SYS_pwrite64 {
        0
    } else {
        -count
    })
    .ok()
}
