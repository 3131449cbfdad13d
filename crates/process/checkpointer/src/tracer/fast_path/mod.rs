//! Lets frequent writes run without a stop, like the system call buffer of rr (O'Callahan et al.,
//! "Engineering record and replay for deployability", USENIX ATC 2017).
//!
//! A call site that stops often is [patched](patch) to enter the [`handler`], whose calls the
//! seccomp filter permits. The handler performs writes to pipes, sockets and devices, and the
//! calls that the [`GrantTable`] covers. It copies relayed output to the [`output_buffer`], and
//! posts changes to directories to the [`mailbox`]. All other calls continue at the original
//! instruction, and stop as before. The most frequently written descriptors are [pinned](pin).
//!
//! The handler also performs `mprotect`, with which glibc extends the heap of a thread by one page
//! at a time, unless the job has a read-only mapping of a file that this call could make writable.
//!
//! A *grant* is an entry of that table, which permits changing one file without a stop. `HANDLER`
//! and `GRANTS` are the addresses of the handler and of the table in each process.
//!
//! Each grant, the output buffer and the mailbox have a *lock*: a shared word in which the handler
//! stores a value that identifies its thread (the *owner*). A `handler::Frame` describes the call
//! of a thread in the handler: its number, its call site, the owner value, and the lock's address.
//!
//! **Invariant**: no stopped thread is inside the handler or holds one of its locks. Such a thread
//! is moved to its call site, before or after the call. Signal handlers and checkpoints therefore
//! never see the handler.

pub(crate) mod mailbox;
pub(crate) mod output_buffer;
mod patch;
mod pin;

use std::io::{self, Seek as _};
use std::sync::Arc;

use libc::*;
use plurix_undo::{GrantTable, Recorder, slot};

use super::{GRANTS, HANDLER, RelayedStreams, Tracee};
use crate::arch::{Registers, call_site, handler};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};
use mailbox::Mailbox;
use output_buffer::OutputBuffer;
pub(crate) use patch::free_page;
pub(super) use patch::{HotSites, Patcher, disable, is_disabled, set_cached_pid};
pub(crate) use pin::unpin_all;

/// The memory that the companion shares with the handlers of all processes.
#[derive(Debug)]
pub(super) struct FastPath {
    grants: Arc<GrantTable>,
    pub(super) output: OutputBuffer,
    pub(super) mailbox: Mailbox,
}

impl FastPath {
    /// Creates the output buffer for `streams`, and the mailbox for changes to directories. The
    /// undo log's `recorder` owns the table of grants, and records those changes.
    fn new(recorder: &Arc<Recorder>, streams: &RelayedStreams) -> io::Result<Self> {
        let output = OutputBuffer::new(streams.outputs())?;
        // The mailbox occupies a part of the output buffer's file.
        let mailbox = Mailbox::new(&output.file, Arc::clone(recorder))?;
        Ok(Self {
            grants: Arc::clone(recorder.grant_table()),
            output,
            mailbox,
        })
    }

    /// Releases the locks that the dead threads of process `pid` hold.
    fn release_locks_of_process(&self, pid: Pid) {
        self.grants.release_all(pid);
        // The low bits of an owner value are the id of the process.
        let is_of_process = |owner: u64| owner % (1 << slot::PID_BITS) == pid as u64;
        self.output.release(is_of_process);
        let no_result = None;
        self.mailbox.abandon(is_of_process, no_result);
    }
}

/// Ensures that a thread which has reported `stop` is not inside the fast path's handler (the
/// injected code that makes frequent calls without a stop), and holds none of its locks in the
/// `shared` memory. Returns the stop that the tracer must handle, which is usually `stop`.
pub(super) fn leave_handler(shared: Option<&FastPath>, tid: Pid, stop: Stop) -> Stop {
    match stop {
        // The handler never creates threads or processes, so this thread is outside it.
        Stop::Spawned => stop,
        // If `tid` is not a main thread, no lock matches. That suffices, because a thread dies in
        // the handler only if its process ends or calls `execve`, and both are reported under the
        // process's id.
        Stop::Exited(_) | Stop::Killed(_) | Stop::Executed => {
            if let Some(shared) = shared {
                shared.release_locks_of_process(tid);
            }
            stop
        }
        // The thread is alive and stopped, so move it to its call site. An error means that it is
        // being killed, and its next event then releases the locks.
        _ => leave_handler_while_stopped(shared, Tracee::main(tid), stop).unwrap_or(stop),
    }
}

/// Moves a stopped thread out of the fast path's handler, the injected code that makes system calls
/// for the program, so that signal handlers and checkpoints see only the program's code. Returns
/// the stop that the tracer must handle.
fn leave_handler_while_stopped(
    shared: Option<&FastPath>,
    tracee: Tracee,
    stop: Stop,
) -> io::Result<Stop> {
    let registers = ptrace::registers(tracee.tid)?;
    let offset = registers.instruction_pointer().wrapping_sub(HANDLER);
    let is_in_handler = offset < handler::BYTES as u64;
    if !is_in_handler {
        // The thread may be in a trampoline that leads to the handler. A signal handler could not
        // unwind the stack from there, so leave that too. Trampolines make no system calls.
        let may_be_in_trampoline = registers.syscall_number() < 0;
        // A single step would never get past the jump if it were moved back.
        let is_signaled = matches!(stop, Stop::Signal(signal) if signal != SIGTRAP);
        if is_signaled && may_be_in_trampoline {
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
/// `shared` is `None` until a process needs that memory.
fn return_to_call_site(
    shared: Option<&FastPath>,
    tracee: Tracee,
    mut registers: Registers,
    offset: u64,
    stop: Stop,
) -> io::Result<()> {
    // Determine whether the call has a result, or must be repeated (`None`). `unwind` resets the
    // registers to their values at the handler's entry, so read the result register first.
    let position = Position::at(offset, stop);
    let result_register = registers.result();
    let frame = handler::unwind(tracee, &mut registers)?;
    let result = final_result(tracee, &registers, &frame, position, result_register)?;

    let is_this_thread = |lock_owner: u64| lock_owner == frame.owner;
    if let Some(shared) = shared {
        // If the thread has posted its call in the mailbox, the server may be waiting for the
        // result. To the server, a call that will be repeated has failed.
        let result_for_server = result.unwrap_or(-i64::from(EINTR));
        shared
            .mailbox
            .abandon(is_this_thread, Some(result_for_server));
    }

    point_to_call_site(&mut registers, &frame, position, result);
    ptrace::set_registers(tracee.tid, registers)?;

    // Release the lock of a grant or of the output buffer, if this thread holds it.
    if let Some(shared) = shared {
        let lock_offset = frame.lock.wrapping_sub(GRANTS);
        shared.grants.release(lock_offset, frame.owner);
        shared.output.release(is_this_thread);
    }
    Ok(())
}

/// Changes the `registers` of a thread that has stopped at `position` in the handler, so that it
/// continues in the program's own code: after its `syscall` instruction with `result`, or before
/// that instruction if there is no result.
fn point_to_call_site(
    registers: &mut Registers,
    frame: &handler::Frame,
    position: Position,
    result: Option<i64>,
) {
    let Some(result) = result else {
        registers.jump_to_syscall(frame.site, frame.number);
        return;
    };
    // If the call was interrupted, the kernel restarts it at the original instruction.
    handler::return_from_call(registers, frame.site, result);
    // Once the program's call is done, any call in progress is one of the handler's own. The kernel
    // must not execute or restart that one at the program's call site.
    if position == Position::AfterCall {
        registers.cancel_syscall();
    }
}

/// Returns the result that the program gets for the system call that the fast path's injected
/// handler was making when its thread stopped at `position`. Returns `None` if the thread must
/// repeat the call.
///
/// `entry_registers` are those with which the thread has entered the handler, and
/// `result_register` is the value of the result register at the stop.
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
            // The handler keeps these two values `RESULT` bytes below the stack pointer. Right at
            // the call's exit, it has not saved the result yet.
            let [saved_result, requested_bytes] =
                tracee.read(entry_registers.stack_pointer() - handler::RESULT)?;
            let result = if position == Position::AfterCall {
                saved_result
            } else {
                result_register
            };
            let must_repeat = match RemediableFailure::of(frame, result, requested_bytes) {
                None => false,
                Some(RemediableFailure::Error) => true,
                // If the write cannot be reverted, the program gets the short count.
                Some(RemediableFailure::ShortWrite) => {
                    revert_short_write(tracee, entry_registers, frame.lock, result).is_some()
                }
            };
            Ok(if must_repeat { None } else { Some(result) })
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
    /// The handler makes the call near its end: `DONE` is the offset just after that `syscall`
    /// instruction, and the code beyond it only cleans up. The one earlier offset at which the call
    /// has taken effect is `BUFFERED`, where its bytes have just been added to the output buffer.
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

/// A failure of a call under a grant that the tracer can remedy, if the thread repeats the call
/// with a stop. On a full disk, the tracer can delete backups. It can also emulate an `fchown` that
/// fails only because of the job's user namespace.
#[derive(Debug, Clone, Copy)]
enum RemediableFailure {
    /// The call has returned an error, and has changed nothing.
    Error,
    /// The call has written only a part of its bytes, which must be reverted first.
    ShortWrite,
}

impl RemediableFailure {
    /// Classifies the `result` of the call in `frame`. Returns `None` if the result is final.
    fn of(frame: &handler::Frame, result: i64, requested_bytes: i64) -> Option<Self> {
        // `frame.lock` is the address of the thread's lock. A grant begins with its lock.
        let is_granted = (GRANTS..GRANTS + GrantTable::BYTES).contains(&frame.lock);
        if !is_granted {
            return None;
        }
        if result < 0 {
            let is_disk_full = matches!(-result as c_int, ENOSPC | EDQUOT);
            return (is_disk_full || frame.number == SYS_fchown).then_some(Self::Error);
        }
        // A short write suggests a full disk, except for `copy_file_range`, where it is normal.
        let is_short = (1..requested_bytes).contains(&result);
        (is_short && frame.number != SYS_copy_file_range).then_some(Self::ShortWrite)
    }
}

/// Reverts the effects of a short write of `count` bytes on the file's size and offset, so that the
/// thread can repeat the whole call. Returns `None` if that is impossible.
///
/// `entry_registers` have the number and the arguments of the call. `grant` is the address, in the
/// program, of the grant that has permitted the write. The grant stores the file's previous size.
fn revert_short_write(
    mut tracee: Tracee,
    entry_registers: &Registers,
    grant: u64,
    count: i64,
) -> Option<()> {
    // The caller knows only the thread's id, but fetching a descriptor needs the process's.
    tracee.pid = crate::procfs::status(tracee.tid).ok()?.tgid;
    // This duplicate shares its offset with the program's descriptor.
    let descriptor = entry_registers.argument(0) as c_int;
    let mut file = tracee.descriptor(descriptor).ok()?;
    let grant_words: [u64; slot::WORDS] = tracee.read(grant).ok()?;
    let previous_size = grant_words[slot::SIZE];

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

    // At the handler's entry, the write has not started, so it is the thread's next call.
    let has_moved_offset = entry_registers.next_syscall_number() != SYS_pwrite64;
    if has_moved_offset {
        file.seek_relative(-count).ok()?;
    }
    Some(())
}
