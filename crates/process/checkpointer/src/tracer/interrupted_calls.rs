//! Restarts the blocking system calls that the tracer's stops have interrupted, so that the program
//! notices neither `EINTR` nor a longer timeout.

use std::time::{Duration, Instant};

use libc::*;
use rustix::net::AddressFamily;
use rustix::net::sockopt::{Timeout, socket_domain, socket_timeout};

use super::Tracee;
use super::task::Task;
use crate::arch::{self, Registers, SYSCALL_BYTES};
use crate::error::{Context as _, Result};
use crate::sys::abi::Time;
use crate::sys::ptrace::{self, ERESTARTNOHAND, ERESTARTSYS, Syscall};

impl Task {
    /// Records the current system call if the kernel will continue it with `restart_syscall`.
    pub(crate) fn note_interruption(&mut self, registers: Registers) {
        if registers.needs_restart_block() && registers.syscall_number() != SYS_restart_syscall {
            self.interrupted_call = Some(registers);
        }
    }

    /// Rewrites the `registers` of a thread for a checkpoint, so that they show the interrupted
    /// system call instead of the `restart_syscall` that continues it. `restart_syscall` relies on
    /// state in the kernel, which a restored thread does not have.
    ///
    /// The original call is unknown if the kernel has restarted it without a ptrace stop, as the
    /// cgroup freezer does. It then fails with `EINTR`, as in CRIU.
    pub(crate) fn resolve_restart(&self, registers: &mut Registers) {
        let is_about_to_restart = registers.next_syscall_number() == SYS_restart_syscall;
        let is_restart_interrupted =
            registers.needs_restart_block() && registers.syscall_number() == SYS_restart_syscall;
        if is_about_to_restart {
            // The kernel has moved the thread back to its `syscall` instruction. If the original is
            // unknown, nothing needs to change: after a restore, the kernel has nothing to restart,
            // and fails the call with `EINTR` itself.
            let return_address = registers.instruction_pointer() + SYSCALL_BYTES;
            self.show_original_call(registers, return_address);
        } else if is_restart_interrupted {
            let return_address = registers.instruction_pointer();
            let is_original_known = self.show_original_call(registers, return_address);
            if !is_original_known {
                registers.finish_syscall(-i64::from(EINTR));
            }
        }
    }

    /// Rewrites the `registers` of a thread for a checkpoint, so that an interrupted `connect` has
    /// succeeded if its handshake is complete. The kernel remembers that the call has yet to report
    /// this, but a restored socket would fail the repeated call with `EISCONN`.
    pub(crate) fn resolve_connect(&self, registers: &mut Registers) {
        let will_restart = [-ERESTARTSYS, -ERESTARTNOHAND].contains(&registers.result());
        let is_connected = || {
            let socket = self.id.descriptor(registers.argument(0) as c_int);
            socket.is_ok_and(|socket| rustix::net::getpeername(socket).is_ok())
        };
        if registers.syscall_number() == SYS_connect && will_restart && is_connected() {
            registers.finish_syscall(0);
        }
    }

    /// Rewrites `registers` so that they show the call that a `restart_syscall` continues, as just
    /// interrupted. `return_address` is the address after its `syscall` instruction. Returns
    /// `false`, and changes nothing, if the tracer has not seen that call.
    fn show_original_call(&self, registers: &mut Registers, return_address: u64) -> bool {
        // `interrupted_call` has the registers of the latest interruption that the tracer has seen.
        // That may be an older call, so it must match in address and arguments.
        let original = self.interrupted_call.filter(|call| {
            call.instruction_pointer() == return_address
                && call.arguments() == registers.arguments()
        });
        let Some(original) = original else {
            return false;
        };
        registers.set_syscall_number(original.syscall_number());
        // This result is `ERESTART_RESTARTBLOCK`.
        registers.set_result(original.result());
        registers.set_instruction_pointer(return_address);
        true
    }

    /// Makes the thread continue a blocking system call that a ptrace stop has ended with `EINTR`,
    /// so that the program does not notice the stop. If a signal handler runs next, the call still
    /// fails with `EINTR`, as it would natively. If the call's timeout has passed meanwhile, it
    /// returns its result for a timeout instead.
    ///
    /// A call that the kernel itself continues with `restart_syscall` is only recorded.
    pub(super) fn restart_blocking_call(&mut self) -> Result<()> {
        const ACTION: &str = "restart a system call";
        let mut registers = ptrace::registers(self.id.tid).context(ACTION)?;
        // A checkpoint cannot save `restart_syscall`, so it needs the original call.
        self.note_interruption(registers);

        if registers.result() != -i64::from(EINTR) {
            return Ok(());
        }
        let call = Syscall::new(registers.syscall_number(), registers.arguments());
        // Only the calls that have a `TimeLimit` fail merely because of a stop.
        let Some(limit) = TimeLimit::of(self.id, &call) else {
            return Ok(());
        };

        // Measure the timeout from the first interruption, across all restarts. `timed_wait` lasts
        // until a later system call stop shows that the call is over.
        let wait = self.timed_wait.get_or_insert(TimedWait {
            number: call.number,
            since: Instant::now(),
        });
        if wait.since.elapsed() < limit.timeout {
            // This result makes the kernel restart the call, unless a signal handler runs.
            registers.set_result(-ERESTARTNOHAND);
        } else {
            // Each restart begins the timeout again, so with frequent checkpoints it would never
            // expire. Report the expiry here instead.
            registers.set_result(limit.result_on_timeout);
            self.timed_wait = None;
        }
        ptrace::set_registers(self.id.tid, registers).context(ACTION)
    }
}

/// A blocking system call that the kernel does not restart after a stop, or would restart with its
/// whole timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedWait {
    number: i64,
    /// When the call was first interrupted.
    since: Instant,
}

impl TimedWait {
    /// Returns whether the wait has ended, given the thread's next system call stop. An exit with
    /// `EINTR` and a new entry of the same call are the two steps of a restart.
    pub(super) fn is_over(&self, call: &Syscall) -> bool {
        if call.has_returned() {
            let result = call.result();
            result != -i64::from(EINTR)
        } else {
            call.number != self.number
        }
    }
}

/// The timeout of a blocking call.
struct TimeLimit {
    /// [`Duration::MAX`] if the call waits forever.
    timeout: Duration,
    /// The result of the call when the timeout expires.
    result_on_timeout: i64,
}

impl TimeLimit {
    /// Returns the timeout of a blocking `call`, and its result when that timeout expires.
    /// `Duration::MAX` means that it waits forever.
    ///
    /// Returns `None` unless the call is one that fails with `EINTR` after a ptrace stop. See
    /// "Interruption of system calls and library functions by stop signals" in `signal(7)`.
    fn of(tracee: Tracee, call: &Syscall) -> Option<Self> {
        let Syscall {
            number, arguments, ..
        } = arch::to_portable(call);
        let timespec_argument = |index: usize| match tracee.read::<Time>(arguments[index]) {
            Ok(time) => Duration::new(time.seconds as u64, time.fraction as u32),
            // A null pointer, which cannot be read, means no timeout.
            Err(_) => Duration::MAX,
        };
        // This is `None` unless the descriptor is a socket with a timeout.
        let timeout_of_socket = |direction| {
            let socket = tracee.descriptor(arguments[0] as c_int).ok()?;
            socket_timeout(socket, direction).ok()?
        };
        let timeout = match number {
            SYS_read | SYS_readv | SYS_recvfrom | SYS_recvmsg | SYS_recvmmsg | SYS_accept
            | SYS_accept4 => timeout_of_socket(Timeout::Recv)?,
            SYS_write | SYS_writev | SYS_sendto | SYS_sendmsg | SYS_sendmmsg | SYS_connect => {
                timeout_of_socket(Timeout::Send)?
            }
            // A negative number of milliseconds means no timeout.
            SYS_epoll_pwait => match u64::try_from(arguments[3] as c_int) {
                Ok(milliseconds) => Duration::from_millis(milliseconds),
                Err(_) => Duration::MAX,
            },
            SYS_epoll_pwait2 | SYS_semtimedop => timespec_argument(3),
            SYS_rt_sigtimedwait => timespec_argument(2),
            SYS_semop => Duration::MAX,
            _ => return None,
        };
        let is_unix_socket = || {
            let socket = tracee.descriptor(arguments[0] as c_int);
            socket.is_ok_and(|socket| socket_domain(socket) == Ok(AddressFamily::UNIX))
        };
        let result_on_timeout = match number {
            SYS_epoll_pwait | SYS_epoll_pwait2 => 0,
            SYS_connect if !is_unix_socket() => -i64::from(EINPROGRESS),
            _ => -i64::from(EAGAIN),
        };
        Some(Self {
            timeout,
            result_on_timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::FromZeros as _;

    use super::*;

    fn load(registers: &mut Registers, (number, result, address): (i64, i64, u64)) {
        registers.set_syscall_number(number);
        registers.set_result(result);
        registers.set_instruction_pointer(address);
    }

    #[test]
    fn a_restart_is_attributed_only_to_the_same_call() {
        let (mut task, mut call) = (Task::default(), Registers::new_zeroed());
        let original = (SYS_nanosleep, -ptrace::ERESTART_RESTARTBLOCK, 102);
        load(&mut call, original);
        task.note_interruption(call);
        for (found, expected) in [
            ((SYS_restart_syscall, call.result(), 102), original),
            ((-1, SYS_restart_syscall, 100), original),
            (
                (SYS_restart_syscall, call.result(), 7),
                (-1, -EINTR as i64, 7),
            ),
            ((-1, SYS_restart_syscall, 7), (-1, SYS_restart_syscall, 7)),
        ] {
            load(&mut call, found);
            task.resolve_restart(&mut call);
            assert_eq!(
                (
                    call.syscall_number(),
                    call.result(),
                    call.instruction_pointer()
                ),
                expected
            );
        }
    }
}
