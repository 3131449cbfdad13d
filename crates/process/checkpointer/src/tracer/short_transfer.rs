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

/// The program's registers, while its thread makes another call for the next part of the data.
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

    /// Ends the extra system call with which a thread continues a read or write that a ptrace stop
    /// has cut short. The thread gets its `original` registers back, with the bytes of the
    /// extra call added to the result.
    ///
    /// `result` is that of the extra call, or `None` if the thread has not made it.
    pub(super) fn end(mut self, tracee: Tracee, result: Option<i64>) -> Result<()> {
        match result {
            // The registers still show the program's call with its short count, so the transfer can
            // continue when the thread is resumed.
            None => {}
            // More bytes may remain. Force another stop, at which the tracer continues with them.
            Some(bytes @ 1..) => {
                self.original.set_result(self.original.result() + bytes);
                ptrace::interrupt(tracee.tid).context(ACTION)?;
            }
            // The extra call has moved nothing yet. Force another stop to try again.
            Some(error) if is_interruption(error) => {
                ptrace::interrupt(tracee.tid).context(ACTION)?;
            }
            // After an error or the end of the data, the short count is final. Clear the call's
            // number, so that no later stop tries to continue it.
            Some(_) => self.original.cancel_syscall(),
        }
        ptrace::set_registers(tracee.tid, self.original).context(ACTION)
    }
}

/// Returns whether the `result` of a system call shows that a signal or a stop has interrupted it.
fn is_interruption(result: i64) -> bool {
    // Results from `-ERESTARTSYS` down are the kernel's internal requests for a restart.
    result == -i64::from(EINTR) || result <= -ptrace::ERESTARTSYS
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

    let (number, flags, rest) = remaining_part(tracee, &registers, done)?;
    let descriptor = registers.argument(0);
    let file = tracee.descriptor(descriptor as c_int).ok()?;
    if !blocks_until_complete(&file, number, flags) {
        return None;
    }

    // On a broken socket, the original call would return its partial count without a SIGPIPE.
    // If the next call is `write`, it ignores this fourth argument.
    let next_flags = (flags | MSG_NOSIGNAL) as u64;
    registers.set_syscall_number(number);
    registers.set_arguments([descriptor, rest.address, rest.length, next_flags, 0, 0]);
    // This result makes the kernel "restart" the call, with the new number and arguments.
    registers.set_result(-ERESTARTNOHAND);
    Some(registers)
}

/// Determines what remains of the read or write in `registers` after its first `done` bytes.
///
/// Returns the number and the flags of a call that continues it, and the rest of the buffer in
/// which it has stopped. A vectored call thus continues as its counterpart for a single buffer.
/// Returns `None` if nothing remains, or for any other call.
fn remaining_part(
    tracee: Tracee,
    registers: &Registers,
    done: u64,
) -> Option<(c_long, c_int, Buffer)> {
    let in_buffer = |address, length| rest_of_current_buffer([Buffer { address, length }], done);
    let in_iovecs =
        |address, count| rest_of_current_buffer(tracee.read_buffers(address, count), done);
    let in_message = |header: u64| {
        let iovecs_field = header + offset_of!(msghdr, msg_iov) as u64;
        let [address, count]: [u64; 2] = tracee.read(iovecs_field).ok()?;
        in_iovecs(address, count)
    };
    let number = registers.syscall_number();
    Some(match (number, registers.arguments()) {
        (SYS_write, [_, address, length, ..]) => (SYS_write, 0, in_buffer(address, length)?),
        (SYS_writev, [_, address, count, ..]) => (SYS_write, 0, in_iovecs(address, count)?),
        (SYS_sendto | SYS_recvfrom, [_, address, length, flags, ..]) => {
            (number, flags as c_int, in_buffer(address, length)?)
        }
        (SYS_sendmsg, [_, header, flags, ..]) => (SYS_sendto, flags as c_int, in_message(header)?),
        (SYS_recvmsg, [_, header, flags, ..]) => {
            (SYS_recvfrom, flags as c_int, in_message(header)?)
        }
        _ => return None,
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
