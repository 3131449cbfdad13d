//! Completes blocking transfers on pipes, sockets and terminals that a stop has cut short.
//!
//! The kernel does not restart a call that has already moved some bytes. Programs without signal
//! handlers rarely expect a short count, so the thread transfers the rest before the call returns.
//!
//! **Invariant**: at every stop that the rest of the companion sees, the registers show the
//! program's own call with the count so far. A checkpoint therefore needs no further state.

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::net::{SocketType, sockopt};

use super::Tracee;
use crate::arch::Registers;
use crate::error::{Context as _, Result};
use crate::sys::ptrace::{self, ERESTARTNOHAND, Syscall};

const ACTION: &str = "continue an interrupted transfer";

/// The program's registers, while its thread makes another call for the next part of the data.
#[derive(Debug)]
pub(super) struct Transfer(Registers);

impl Transfer {
    /// Makes a thread that is stopped in signal delivery continue its transfer, if it has one.
    pub(super) fn resume(tracee: Tracee) -> Result<Option<Self>> {
        let original = ptrace::registers(tracee.tid).context(ACTION)?;
        let Some(next) = next_call(tracee, original) else {
            return Ok(None);
        };
        ptrace::set_registers(tracee.tid, next).context(ACTION)?;
        Ok(Some(Self(original)))
    }

    /// Returns whether `exit` reports a result. A call that the companion makes the thread repeat
    /// also has an exit, at its own instruction, and with its number in place of the result.
    pub(super) fn is_result(&self, exit: &Syscall) -> bool {
        exit.instruction == self.0.instruction_pointer()
    }

    /// Gives the thread its registers back. `result` is that of the other call, if it was made.
    pub(super) fn end(mut self, tracee: Tracee, result: Option<i64>) -> Result<()> {
        self.0
            .set_result(self.0.result() + result.unwrap_or(0).max(0));
        match result {
            None => {}
            // The transfer resumes at the next stop.
            Some(it) if it > 0 || it == -i64::from(EINTR) || it <= -ptrace::ERESTARTSYS => {
                ptrace::interrupt(tracee.tid).context(ACTION)?;
            }
            // After an error or the end of the data, the short count is final.
            Some(_) => self.0.cancel_syscall(),
        }
        ptrace::set_registers(tracee.tid, self.0).context(ACTION)
    }
}

/// Returns the registers with which the kernel restarts a short call for its next buffer.
fn next_call(tracee: Tracee, mut registers: Registers) -> Option<Registers> {
    if registers.result() <= 0 || !registers.is_at_syscall_return() {
        return None;
    }
    let [number, second, third, fourth, ..] = registers.arguments();
    let of_message = || tracee.read::<[u64; 2]>(second + 16).ok();
    let (call, flags, vector) = match registers.syscall_number() {
        SYS_write => (SYS_write, 0, None),
        SYS_writev => (SYS_write, 0, Some([second, third])),
        call @ (SYS_sendto | SYS_recvfrom) => (call, fourth as c_int, None),
        SYS_sendmsg => (SYS_sendto, third as c_int, Some(of_message()?)),
        SYS_recvmsg => (SYS_recvfrom, third as c_int, Some(of_message()?)),
        _ => return None,
    };
    let mut done = registers.result() as u64;
    let mut rest_of = |[start, length]: [u64; 2]| {
        let skipped = done.min(length);
        done -= skipped;
        (skipped < length).then_some([start + skipped, length - skipped])
    };
    let [address, length] = match vector {
        None => rest_of([second, third]),
        Some([at, count]) => (0..count).find_map(|it| rest_of(tracee.read(at + 16 * it).ok()?)),
    }?;
    let file = tracee.descriptor(number as c_int).ok()?;
    let waits_for_all = match call {
        SYS_recvfrom => {
            flags & MSG_WAITALL != 0 && sockopt::socket_type(&file) == Ok(SocketType::STREAM)
        }
        _ => !file.metadata().ok()?.is_file(),
    };
    let is_blocking = flags & (MSG_DONTWAIT | MSG_PEEK) == 0
        && !fcntl_getfl(&file).ok()?.contains(OFlags::NONBLOCK);
    registers.set_syscall_number(call);
    registers.set_result(-ERESTARTNOHAND);
    registers.set_arguments([number, address, length, (flags | MSG_NOSIGNAL) as u64, 0, 0]);
    (waits_for_all && is_blocking).then_some(registers)
}
