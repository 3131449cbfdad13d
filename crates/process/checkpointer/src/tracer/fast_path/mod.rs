//! Lets frequent writes run without a stop, like the system call buffer of rr (O'Callahan et al.,
//! "Engineering record and replay for deployability", USENIX ATC 2017).
//!
//! A call site that stops often is [patched](patch) to enter the [`handler`], whose calls the
//! seccomp filter permits. The handler performs writes to pipes, sockets and devices, and the
//! calls that the [`GrantTable`] covers. It copies relayed output to the [`output_buffer`], and
//! posts changes to directories to the [`mailbox`]. All other calls continue at the original
//! instruction, and stop as before.
//!
//! A *grant* is an entry of that table, which permits changing one file without a stop. `HANDLER`
//! and `GRANTS` are the addresses of the handler and of the table in each process.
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
pub(super) use patch::{HotSites, disable, is_disabled, set_cached_pid};

/// The memory that the companion shares with the handlers of all processes.
#[derive(Debug)]
pub(super) struct FastPath {
    grants: Arc<GrantTable>,
    pub(super) output: OutputBuffer,
    pub(super) mailbox: Mailbox,
}

/// Ensures that a thread which has reported `stop` is not inside the fast path's handler (the
/// injected code that makes frequent calls without a stop), and holds none of its locks in the
/// `shared` memory. Returns the stop that the tracer must handle, which is usually `stop`.
pub(super) fn on_event(shared: Option<&FastPath>, tid: Pid, stop: Stop) -> Stop {
    match stop {
        // The handler never creates threads or processes, so this thread is outside it.
        Stop::Spawned => stop,
        // Locks are released for a whole process, when `tid` is the process's id. That suffices,
        // because a thread dies in the handler only if its process ends or calls `execve`.
        Stop::Exited(_) | Stop::Killed(_) | Stop::Executed => {
            if let Some(shared) = shared {
                shared.grants.release_all(tid);
                // The low bits of a lock's value are the id of the owning process.
                let is_of_process = |lock| lock % (1 << slot::PID_BITS) == tid as u64;
                shared.output.release(is_of_process);
                shared.mailbox.abandon(is_of_process, None);
            }
            stop
        }
        // An error means that the thread is being killed. Its next event releases the locks.
        _ => leave_handler(shared, Tracee::main(tid), stop).unwrap_or(stop),
    }
}

/// Moves a stopped thread out of the fast path's handler, the injected code that makes system calls
/// for the program, so that signal handlers and checkpoints see only the program's code. Returns
/// the stop that the tracer must handle.
fn leave_handler(shared: Option<&FastPath>, tracee: Tracee, stop: Stop) -> io::Result<Stop> {
    let registers = ptrace::registers(tracee.tid)?;
    let offset = registers.instruction_pointer().wrapping_sub(HANDLER);
    let is_in_handler = offset < handler::BYTES as u64;
    if !is_in_handler {
        // The thread may be in a trampoline that leads to the handler. A signal handler could not
        // unwind the stack from there, so leave that too.
        if let Stop::Signal(_) = stop {
            call_site::leave_trampoline(tracee, registers)?;
        }
        return Ok(stop);
    }
    return_to_call_site(shared, tracee, registers, offset, stop)?;

    // The handler faults (a positive code) if the program has passed an invalid buffer. Drop that
    // signal, so that the repeated call fails with `EFAULT`, as it would natively.
    let is_fault =
        matches!(stop, Stop::Signal(SIGSEGV | SIGBUS)) && ptrace::signal_info(tracee.tid)?.code > 0;
    Ok(if is_fault { Stop::Interrupted } else { stop })
}

/// Moves a thread that has stopped at `offset` in the fast path's injected handler back to the
/// program's own `syscall` instruction: after it if the call has taken effect, and otherwise before
/// it. Releases the locks that the thread holds in the memory that is `shared` with the tracer.
fn return_to_call_site(
    shared: Option<&FastPath>,
    tracee: Tracee,
    mut registers: Registers,
    offset: u64,
    stop: Stop,
) -> io::Result<()> {
    let position = Position::at(offset, stop);
    let result_register = registers.result();
    let frame = handler::unwind(tracee, &mut registers)?;
    let result = final_result(tracee, &registers, &frame, position, result_register)?;

    let is_this_thread = |lock_owner: u64| lock_owner == frame.owner;
    if let Some(shared) = shared {
        // The tracer's mailbox thread may be waiting for this result. To that thread, a call that
        // will be repeated has failed.
        let result = result.unwrap_or(-i64::from(EINTR));
        shared.mailbox.abandon(is_this_thread, Some(result));
    }
    if let Some(result) = result {
        // If the call was interrupted, the kernel restarts it at the original instruction.
        handler::return_from_call(&mut registers, frame.site, result);
        // Once the program's call is done, any call in progress is one of the handler's own. The
        // kernel must not execute or restart that one at the program's call site.
        if position == Position::AfterCall {
            registers.cancel_syscall();
        }
    } else {
        registers.jump_to_syscall(frame.site, frame.number);
    }
    ptrace::set_registers(tracee.tid, registers)?;

    if let Some(shared) = shared {
        let lock_offset = frame.lock.wrapping_sub(GRANTS);
        shared.grants.release(lock_offset, frame.owner);
        shared.output.release(is_this_thread);
    }
    Ok(())
}

/// Returns the result that the program gets for the system call that the fast path's injected
/// handler was making when its thread stopped at `position`. Returns `None` if the thread must
/// repeat the call. `entry_registers` are those with which the thread has entered the handler.
fn final_result(
    tracee: Tracee,
    entry_registers: &Registers,
    frame: &handler::Frame,
    position: Position,
    result_register: i64,
) -> io::Result<Option<i64>> {
    match position {
        Position::BeforeCall => Ok(None),
        // The handler has copied the bytes to the output buffer instead of making the call.
        Position::Buffered => Ok(Some(result_register)),
        Position::AtCallExit | Position::AfterCall => {
            // The handler keeps these two values below the stack pointer.
            let [saved_result, requested_bytes] =
                tracee.read(entry_registers.stack_pointer() - handler::RESULT)?;
            let result = if position == Position::AfterCall {
                saved_result
            } else {
                result_register
            };
            // The tracer can remedy some failures, such as a full disk, if the call is repeated.
            let must_repeat =
                withdraw_failure(tracee, entry_registers, frame, result, requested_bytes);
            Ok((!must_repeat).then_some(result))
        }
    }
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
    /// Determines how far the injected handler has got with the program's system call, for a thread
    /// that has reported `stop` at `offset` in the handler's code.
    ///
    /// `DONE` is the offset just after the instruction that makes the call. At `BUFFERED`, the
    /// handler has copied output to shared memory instead of making the call.
    fn at(offset: u64, stop: Stop) -> Self {
        // A seccomp stop also has the address after the instruction, but precedes the call.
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

/// Takes back a call that the fast path has made under a *grant* (a permission to change one file
/// without a stop), if the tracer can remedy its failure: by deleting backups on a full disk, or by
/// emulating `fchown`.
///
/// Returns `true` if the thread must repeat the call, this time with a stop.
fn withdraw_failure(
    tracee: Tracee,
    registers: &Registers,
    frame: &handler::Frame,
    result: i64,
    requested_bytes: i64,
) -> bool {
    // The lock that the thread holds is in the grant table only if the call has used a grant.
    let is_granted = (GRANTS..GRANTS + GrantTable::BYTES).contains(&frame.lock);
    if !is_granted {
        return false;
    }
    if result < 0 {
        return matches!(-result as c_int, ENOSPC | EDQUOT) || frame.number == SYS_fchown;
    }

    // A short write suggests a full disk, except for `copy_file_range`, where it is normal.
    let is_short = (1..requested_bytes).contains(&result) && frame.number != SYS_copy_file_range;
    is_short && withdraw_short_write(tracee, registers, frame.lock, result).is_some()
}

/// Reverts the effects of a short write of `count` bytes on the file's size and offset, so that the
/// thread can repeat the whole `call`. Returns `None` if that is impossible.
///
/// `grant` is the address, in the program, of the shared entry that has permitted the write without
/// a stop. The entry has the size of the file before the write.
fn withdraw_short_write(
    mut tracee: Tracee,
    call: &Registers,
    grant: u64,
    count: i64,
) -> Option<()> {
    // The caller knows only the thread's id, but fetching a descriptor needs the process's.
    tracee.pid = crate::procfs::status(tracee.tid).ok()?.tgid;
    let mut file = tracee.descriptor(call.argument(0) as c_int).ok()?;
    let words: [u64; slot::WORDS] = tracee.read(grant).ok()?;
    let previous_size = words[slot::SIZE];

    // A repeated append would duplicate the bytes, so cut them off. Any other write simply
    // overwrites them when it is repeated.
    let flags = rustix::fs::fcntl_getfl(&file).ok()?;
    if flags.contains(rustix::fs::OFlags::APPEND) {
        // If another process has appended as well, truncating would destroy its bytes.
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
