//! The state of one traced thread, with which stops are hidden from it.

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use libc::*;
use rustix::net::sockopt::{Timeout, socket_timeout};

use super::Tracee;
use super::scripts::Script;
use super::transfer::Transfer;
use super::translation::Translated;
use super::vdso_exit::Backoff;
use crate::arch::{Registers, SYSCALL_BYTES};
use crate::error::{Context as _, Result, unsupported};
use crate::image::CpuTime;
use crate::sys::abi::Time;
use crate::sys::ptrace::{self, ERESTARTNOHAND, Stop, Syscall};

/// A traced thread of the program or of one of its descendants.
#[derive(Debug, Default)]
pub(crate) struct Task {
    pub(crate) id: Tracee,
    /// Whether the thread is stopped for a checkpoint.
    pub(crate) is_paused: bool,
    /// Whether an interrupt has not been reported yet. Any other stop cancels it.
    pub(super) is_interrupting: bool,
    /// Whether a signal such as SIGSTOP has stopped the thread.
    pub(crate) is_suspended: bool,
    /// A system call whose result must be adjusted when it returns.
    pub(super) pending: Option<Syscall>,
    pub(super) translated: Option<Translated>,
    /// A signal that has interrupted the vDSO, until its handler has ended.
    pub(super) vdso_signal: Option<i32>,
    pub(super) vdso_backoff: Backoff,
    /// Whether the current system call opens a file named [`stat`](super::proc_stat).
    pub(super) is_opening_stat: bool,
    pub(super) same_rights: crate::files::SameRights,
    /// For a main thread, the `stat` file that its process has read last, and its text.
    pub(super) stat_text: Option<(PathBuf, Vec<u8>)>,
    /// State that cannot be restored, phrased to follow "the program". New threads inherit it.
    pub(super) obstacle: Option<String>,
    pub(super) transfer: Option<Transfer>,
    pub(super) script: Option<Script>,
    pub(crate) timed_wait: Option<TimedWait>,
    /// The registers of the latest known system call that `restart_syscall` would continue.
    pub(super) interrupted_call: Option<Registers>,
    /// The CPU time that the thread has used before it was restored.
    pub(crate) cpu_time: CpuTime,
}

impl Task {
    /// Returns whether the thread must stop at its next system call, or at the end of the current
    /// one.
    pub(super) fn is_watched(&self) -> bool {
        self.pending.is_some()
            || self.translated.is_some()
            || self.transfer.is_some()
            || self.timed_wait.is_some()
            || self.vdso_signal.is_some()
            || self.script.is_some()
            || self.is_opening_stat
    }

    /// Returns whether the thread runs a handler that has interrupted the vDSO.
    pub(crate) fn is_in_vdso_signal(&self) -> bool {
        self.vdso_signal.is_some()
    }

    /// Notes when a signal interrupts the code of the `vdso`, and when its handler has ended. The
    /// signal is blocked in between.
    pub(super) fn follow_vdso_signal(&mut self, stop: Stop, vdso: &Range<u64>) -> Result<()> {
        const ACTION: &str = "follow a signal handler";
        if let Some(signal) = self.vdso_signal
            && ptrace::signal_mask(self.id.tid).context(ACTION)? >> (signal - 1) & 1 == 0
        {
            self.vdso_signal = None;
        }
        if let (None, Stop::Signal(signal)) = (self.vdso_signal, stop) {
            let instruction = ptrace::registers(self.id.tid)
                .context(ACTION)?
                .instruction_pointer();
            self.vdso_signal = vdso.contains(&instruction).then_some(signal);
        }
        Ok(())
    }

    /// Checks that the paused thread will not return to the vDSO, whose code a restore replaces.
    pub(super) fn check_vdso(&mut self, vdso: &Range<u64>) -> Result<()> {
        if self.is_suspended
            && ptrace::registers(self.id.tid)
                .is_ok_and(|it| vdso.contains(&it.instruction_pointer()))
        {
            return unsupported("was stopped by a signal while it was reading a clock");
        }
        self.follow_vdso_signal(Stop::Interrupted, &(0..0))?;
        if self.vdso_signal.is_some() {
            let text = "is in a signal handler that has interrupted the reading of a clock";
            return unsupported(text);
        }
        Ok(())
    }

    /// Records the current system call if the kernel will continue it with `restart_syscall`.
    pub(crate) fn note_interruption(&mut self, registers: Registers) {
        if registers.needs_restart_block() && registers.syscall_number() != SYS_restart_syscall {
            self.interrupted_call = Some(registers);
        }
    }

    /// Replaces a current or imminent `restart_syscall` with the call that it continues.
    ///
    /// That call is unknown if the kernel has restarted it without a stop, as the cgroup freezer
    /// does. It then fails with `EINTR`, as in CRIU.
    pub(crate) fn resolve_restart(&self, registers: &mut Registers) {
        let is_imminent = registers.next_syscall_number() == SYS_restart_syscall;
        if !is_imminent
            && (!registers.needs_restart_block()
                || registers.syscall_number() != SYS_restart_syscall)
        {
            return;
        }
        let next = registers.instruction_pointer() + u64::from(is_imminent) * SYSCALL_BYTES;
        match self.interrupted_call {
            Some(call)
                if call.instruction_pointer() == next
                    && call.arguments() == registers.arguments() =>
            {
                registers.set_syscall_number(call.syscall_number());
                registers.set_result(call.result());
                registers.set_instruction_pointer(next);
            }
            _ if is_imminent => {}
            _ => registers.finish_syscall(-i64::from(EINTR)),
        }
    }

    /// Makes a system call that a stop has interrupted continue, unless a signal handler runs.
    pub(super) fn restart_syscall(&mut self) -> Result<()> {
        const ACTION: &str = "restart a system call";
        let mut registers = ptrace::registers(self.id.tid).context(ACTION)?;
        let number = registers.syscall_number();
        self.note_interruption(registers);
        if registers.result() == -i64::from(EINTR)
            && let Some((timeout, expired)) = timeout(self.id, &registers)
        {
            let since = Instant::now();
            let wait = *self.timed_wait.get_or_insert(TimedWait { number, since });
            registers.set_result(-ERESTARTNOHAND);
            // Otherwise frequent checkpoints would prevent the timeout forever.
            if wait.since.elapsed() >= timeout {
                registers.set_result(expired);
                self.timed_wait = None;
            }
            ptrace::set_registers(self.id.tid, registers).context(ACTION)?;
        }
        Ok(())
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
    /// Returns whether the call has ended, given the thread's next system call stop.
    pub(super) fn is_over(&self, call: &Syscall) -> bool {
        match call.has_returned() {
            true => call.number != -i64::from(EINTR),
            false => call.number != self.number,
        }
    }
}

/// If a stop makes the current system call fail with `EINTR`, returns its timeout and the result
/// that it has when the timeout expires.
fn timeout(tracee: Tracee, registers: &Registers) -> Option<(Duration, i64)> {
    let read = |address| match tracee.read::<Time>(address) {
        Ok(time) => Duration::new(time.seconds as u64, time.fraction as u32),
        Err(_) => Duration::MAX,
    };
    let again = -i64::from(EAGAIN);
    let of_socket =
        |kind| socket_timeout(tracee.descriptor(registers.argument(0) as i32).ok()?, kind).ok()?;
    Some(match registers.syscall_number() {
        SYS_read | SYS_readv | SYS_recvfrom | SYS_recvmsg | SYS_accept | SYS_accept4 => {
            (of_socket(Timeout::Recv)?, again)
        }
        SYS_write | SYS_writev | SYS_sendto | SYS_sendmsg => (of_socket(Timeout::Send)?, again),
        SYS_epoll_wait | SYS_epoll_pwait => {
            let milliseconds = u64::try_from(registers.argument(3) as i32);
            (milliseconds.map_or(Duration::MAX, Duration::from_millis), 0)
        }
        SYS_epoll_pwait2 => (read(registers.argument(3)), 0),
        SYS_rt_sigtimedwait => (read(registers.argument(2)), again),
        SYS_semop => (Duration::MAX, again),
        SYS_semtimedop => (read(registers.argument(3)), again),
        _ => return None,
    })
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
        let original = (SYS_poll, -ptrace::ERESTART_RESTARTBLOCK, 102);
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
