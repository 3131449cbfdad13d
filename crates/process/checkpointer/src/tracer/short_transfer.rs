//! Completes blocking transfers on pipes, sockets and terminals that a stop has cut short.
//!
//! The kernel does not restart a call that has already moved some bytes. Programs without signal
//! handlers rarely expect a short count, so the thread transfers the rest before the call returns.
//!
//! **Invariant**: at every stop that the rest of the companion sees, the registers show the
//! program's own call with the count so far. A checkpoint therefore needs no further state.
//! The *companion* is the Plurix process that runs the tracer.

use std::fs::File;
use std::mem::offset_of;

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::net::{SocketType, sockopt};

use super::Tracee;
use crate::arch::Registers;
use crate::error::{Context as _, Result};
use crate::sys::abi::Buffer;
use crate::sys::ptrace::{self, ERESTARTNOHAND, Syscall};

const ACTION: &str = "continue an interrupted transfer";

/// The program's registers, while its thread makes an *extra call* for the next part of the data.
#[derive(Debug)]
pub(super) struct Transfer {
    original: Registers,
}

impl Transfer {
    /// Makes a thread that is stopped in signal delivery continue its transfer, if it has one.
    pub(super) fn set_up_continuation(tracee: Tracee) -> Result<Option<Self>> {
        let original = ptrace::registers(tracee.tid).context(ACTION)?;
        let Some(next) = continuation_registers(tracee, original) else {
            return Ok(None);
        };
        ptrace::set_registers(tracee.tid, next).context(ACTION)?;
        Ok(Some(Self { original }))
    }

    /// Returns whether `exit` reports a result. A call that the companion makes the thread repeat
    /// also has an exit, at its own instruction, and with its number instead of the result.
    pub(super) fn is_result(&self, exit: &Syscall) -> bool {
        exit.instruction == self.original.instruction_pointer()
    }

    /// Gives the thread its `original` registers back before it has made the extra call. They show
    /// the program's call with its short count, so a later resumption can continue the transfer.
    pub(super) fn cancel(self, tracee: Tracee) -> Result<()> {
        ptrace::set_registers(tracee.tid, self.original).context(ACTION)
    }

    /// Gives the thread its `original` registers back after the extra call has returned `result`,
    /// and adds the bytes of that call to the program's count.
    pub(super) fn on_result(mut self, tracee: Tracee, result: i64) -> Result<()> {
        match result {
            // More bytes may remain. Force another stop, at which the tracer continues with them.
            bytes @ 1.. => {
                self.original.set_result(self.original.result() + bytes);
                ptrace::interrupt(tracee.tid).context(ACTION)?;
            }
            // The extra call has moved nothing yet. Force another stop to try again.
            error if is_interruption(error) => {
                ptrace::interrupt(tracee.tid).context(ACTION)?;
            }
            // After an error or the end of the data, the short count is final. Clear the call's
            // number, so that no later stop tries to continue it.
            _ => self.original.cancel_syscall(),
        }
        ptrace::set_registers(tracee.tid, self.original).context(ACTION)
    }
}

/// Returns whether the stopped `tracee`, which has these `registers`, would continue a transfer if
/// the tracer resumed it.
pub(crate) fn is_unfinished(tracee: Tracee, registers: Registers) -> bool {
    continuation_registers(tracee, registers).is_some()
}

/// Returns whether the `result` of a system call shows that a signal or a stop has interrupted it.
fn is_interruption(result: i64) -> bool {
    // Results from `-ERESTARTSYS` down are the kernel's internal requests for a restart.
    result == -i64::from(EINTR) || result <= -ptrace::ERESTARTSYS
}

/// The system call that transfers the next part of the data.
struct ExtraCall {
    /// `write`, `sendto` or `recvfrom`. A vectored call continues with a single buffer.
    number: c_long,
    /// The `MSG_*` flags of the program's call, or zero if it takes none.
    flags: c_int,
    /// The rest of the buffer in which the program's call has stopped.
    buffer: Buffer,
}

/// Prepares the continuation of a blocking read or write that a ptrace stop has cut short. Returns
/// the registers with which the thread transfers the rest of its current buffer. Any further
/// buffers of a vectored call follow at later stops, one at a time.
///
/// Returns `None` unless `registers` show a call that has just returned a partial count, and that
/// would have kept blocking without the stop.
fn continuation_registers(tracee: Tracee, mut registers: Registers) -> Option<Registers> {
    // The thread must have moved some bytes, and still be right after its `syscall` instruction.
    if registers.result() <= 0 || !registers.is_at_syscall_return() {
        return None;
    }
    let done = registers.result() as u64;

    let next = extra_call(tracee, &registers, done)?;
    let descriptor = registers.argument(0);
    let file = tracee.descriptor(descriptor as c_int).ok()?;
    if !blocks_until_complete(&file, next.number, next.flags) {
        return None;
    }

    // On a broken socket, the original call would return its partial count without a SIGPIPE.
    // If the next call is `write`, it ignores this fourth argument.
    let flags = (next.flags | MSG_NOSIGNAL) as u64;
    registers.set_syscall_number(next.number);
    let Buffer { address, length } = next.buffer;
    registers.set_arguments([descriptor, address, length, flags, 0, 0]);
    // This result makes the kernel "restart" the call, with the new number and arguments.
    registers.set_result(-ERESTARTNOHAND);
    Some(registers)
}

/// Returns the call that continues the read or write in `registers` after its first `done` bytes.
/// Returns `None` if nothing remains, or for any other call.
fn extra_call(tracee: Tracee, registers: &Registers, done: u64) -> Option<ExtraCall> {
    let in_buffer = |address, length| rest_of_current_buffer([Buffer { address, length }], done);
    let in_iovecs =
        |address, count| rest_of_current_buffer(tracee.read_buffers(address, count), done);
    let in_message = |header: u64| {
        let iovecs_field = header + offset_of!(msghdr, msg_iov) as u64;
        let [address, count]: [u64; 2] = tracee.read(iovecs_field).ok()?;
        in_iovecs(address, count)
    };
    let original_number = registers.syscall_number();
    let (number, flags, buffer) = match (original_number, registers.arguments()) {
        (SYS_write, [_, address, length, ..]) => (SYS_write, 0, in_buffer(address, length)?),
        (SYS_writev, [_, address, count, ..]) => (SYS_write, 0, in_iovecs(address, count)?),
        (SYS_sendto | SYS_recvfrom, [_, address, length, flags, ..]) => {
            (original_number, flags as c_int, in_buffer(address, length)?)
        }
        (SYS_sendmsg, [_, header, flags, ..]) => (SYS_sendto, flags as c_int, in_message(header)?),
        (SYS_recvmsg, [_, header, flags, ..]) => {
            (SYS_recvfrom, flags as c_int, in_message(header)?)
        }
        _ => return None,
    };
    Some(ExtraCall {
        number,
        flags,
        buffer,
    })
}

/// Skips the first `done` bytes of `buffers`, and returns the rest of the buffer in which that
/// position lies. Returns `None` if `done` covers all buffers.
fn rest_of_current_buffer(
    buffers: impl IntoIterator<Item = Buffer>,
    mut done: u64,
) -> Option<Buffer> {
    for Buffer { address, length } in buffers {
        if done < length {
            return Some(Buffer {
                address: address + done,
                length: length - done,
            });
        }
        done -= length;
    }
    None
}

/// Returns whether system call `number` (`recvfrom`, `write` or `sendto`) with `flags` normally
/// blocks until it has moved all its bytes through `file`. If so, a short count is the effect of an
/// interruption, and the tracer should continue the call.
fn blocks_until_complete(file: &File, number: c_long, flags: c_int) -> bool {
    let wants_all = match number {
        SYS_recvfrom => {
            flags & MSG_WAITALL != 0 && sockopt::socket_type(file) == Ok(SocketType::STREAM)
        }
        // A short write to a regular file has another cause, such as a full disk.
        _ => file.metadata().is_ok_and(|it| !it.is_file()),
    };
    wants_all
        && flags & (MSG_DONTWAIT | MSG_PEEK) == 0
        && fcntl_getfl(file).is_ok_and(|it| !it.contains(OFlags::NONBLOCK))
}
