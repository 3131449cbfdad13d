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
use crate::arch::{Registers, call_site, handler};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};
use mailbox::Mailbox;
use output_buffer::OutputBuffer;
pub(crate) use patch::free_page;
pub(super) use patch::{HotSites, disable, is_disabled, set_pid};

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
            call_site::leave_trampoline(tracee, registers)?;
        }
        return Ok(stop);
    }

    let position = Position::at(offset, stop);
    let current_result = registers.result();
    let frame = handler::unwind(tracee, &mut registers)?;
    let result = match position {
        Position::BeforeCall => None,
        Position::Buffered => Some(current_result),
        Position::AtCallExit | Position::AfterCall => {
            let [saved_result, length] =
                tracee.read(registers.stack_pointer() - handler::RESULT)?;
            let result = if position == Position::AfterCall {
                saved_result
            } else {
                current_result
            };
            let is_withdrawn = withdraw_failure(tracee, &registers, &frame, result, length);
            (!is_withdrawn).then_some(result)
        }
    };

    if let Some(shared) = shared {
        let result = result.unwrap_or(-i64::from(EINTR));
        shared.mailbox.abandon(|it| it == frame.owner, Some(result));
    }
    if let Some(result) = result {
        // If the call was interrupted, the kernel restarts it at the original instruction.
        handler::return_from_call(&mut registers, frame.site, result);
        if offset > handler::DONE {
            registers.cancel_syscall();
        }
    } else {
        registers.jump_to_syscall(frame.site, frame.number);
    }
    ptrace::set_registers(tracee.tid, registers)?;
    if let Some(shared) = shared {
        shared
            .grants
            .release(frame.lock.wrapping_sub(GRANTS), frame.owner);
        shared.output.release(|it| it == frame.owner);
    }

    // The original call reports an invalid buffer as `EFAULT`.
    let is_fault =
        matches!(stop, Stop::Signal(SIGSEGV | SIGBUS)) && ptrace::signal_info(tracee.tid)?.code > 0;
    Ok(if is_fault { Stop::Interrupted } else { stop })
}

/// How far the handler has got with a call when its thread stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// The call has had no effect yet.
    BeforeCall,
    /// The bytes are in the output buffer, and the result is in its register.
    Buffered,
    /// The kernel has executed the call, and the result is in its register.
    AtCallExit,
    /// The kernel has executed the call, and the handler has saved the result on the stack.
    AfterCall,
}

impl Position {
    /// Classifies a `stop` at `offset` in the handler's code.
    fn at(offset: u64, stop: Stop) -> Self {
        // A seccomp stop has the address after the instruction, but precedes the call.
        if offset == handler::DONE && stop != Stop::Seccomp {
            Self::AtCallExit
        } else if offset > handler::DONE {
            Self::AfterCall
        } else if offset == handler::BUFFERED {
            Self::Buffered
        } else {
            Self::BeforeCall
        }
    }
}

/// Takes back a granted call for `length` bytes if its `result` is a failure that the companion
/// can remedy: by freeing the space of backups, or by emulating `fchown`. Returns whether the
/// thread must repeat the call, which then stops.
fn withdraw_failure(
    tracee: Tracee,
    call: &Registers,
    frame: &handler::Frame,
    result: i64,
    length: i64,
) -> bool {
    let is_granted = (GRANTS..GRANTS + GrantTable::BYTES).contains(&frame.lock);
    if !is_granted {
        return false;
    }
    if result < 0 {
        return matches!(-result as c_int, ENOSPC | EDQUOT) || frame.number == SYS_fchown;
    }
    let is_short = (1..length).contains(&result) && frame.number != SYS_copy_file_range;
    is_short && withdraw_short_write(tracee, call, frame.lock, result).is_some()
}

/// Makes a write repeatable that was cut short after `count` bytes, under the slot at `grant`.
/// Returns `None` if that is impossible.
fn withdraw_short_write(
    mut tracee: Tracee,
    call: &Registers,
    grant: u64,
    count: i64,
) -> Option<()> {
    tracee.pid = crate::procfs::status(tracee.tid).ok()?.tgid;
    let mut file = tracee.descriptor(call.argument(0) as c_int).ok()?;
    let words: [u64; slot::WORDS] = tracee.read(grant).ok()?;
    let previous_size = words[slot::SIZE];
    let flags = rustix::fs::fcntl_getfl(&file).ok()?;
    if flags.contains(rustix::fs::OFlags::APPEND) {
        // Another process may have appended as well.
        if file.metadata().ok()?.len() != previous_size + count as u64 {
            return None;
        }
        file.set_len(previous_size).ok()?;
    }
    let has_moved_offset = call.next_syscall_number() != SYS_pwrite64;
    if has_moved_offset {
        file.seek_relative(-count).ok()?;
    }
    Some(())
}
