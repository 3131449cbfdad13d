//! Hides SIGTERM, SIGINT and SIGHUP from the program if they come from outside the job.
//!
//! A scheduler sends them to every process. The program would die, or exit with a partial result,
//! before its final checkpoint. The companion passes them to its own parent instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::syscalls::repeat_syscall;
use super::translation::restored;
use super::{HAS_PIDFD_GETFD, OVERFLOW, Tasks, Tracee};
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Syscall};
use crate::sys::stop_signals::{MASK, intercept, is_external, set_accepted};

const ACTION: &str = "examine a signal";
const INFO_BYTES: u64 = size_of::<SignalInfo>() as u64;
/// Number of bytes below the stack pointer that a function may use.
const RED_ZONE_BYTES: u64 = 128;
/// Number of `siginfo_t` buffers at the end of the stub's permanently mapped data.
const INFO_SLOTS: u64 = 256;
/// The system calls that send a signal.
pub(super) const SEND_CALLS: [i64; 5] = [
    libc::SYS_kill,
    libc::SYS_tkill,
    libc::SYS_tgkill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_pidfd_send_signal,
];

/// Returns the index of the signal among the arguments of one of the [`SEND_CALLS`].
pub(super) fn signal_argument(call: i64) -> usize {
    1 + usize::from(call == libc::SYS_tgkill)
}

/// Follows the senders of the signals that can end a process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct StopSignals {
    pid: Pid,
    /// Set while a stop signal is pending: whether its sender has been examined.
    #[serde(skip)]
    is_pending_examined: Option<bool>,
    /// The mask that was requested for each signalfd, by process and descriptor.
    signalfds: BTreeMap<(Pid, i32), u64>,
}

impl StopSignals {
    pub(super) fn new(pid: Pid) -> Self {
        Self {
            pid,
            ..Self::default()
        }
    }

    /// Returns the state for the restored processes.
    pub(crate) fn restored(&self) -> Self {
        let all = self.signalfds.iter();
        let signalfds = all.map(|((pid, number), mask)| ((restored(*pid), *number), *mask));
        Self {
            signalfds: signalfds.collect(),
            ..Self::new(restored(self.pid))
        }
    }

    pub(super) fn on_exit(&mut self, tid: Pid) {
        self.signalfds.retain(|(pid, _), _| *pid != tid);
    }

    /// Makes the signalfd `number` ignore future stop signals, because its reads are not traced.
    pub(super) fn after_signalfd(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        number: i32,
    ) -> Result<()> {
        // The mask could not be widened again while the process runs.
        if !*HAS_PIDFD_GETFD {
            return Ok(());
        }
        let mask: u64 = tracee.read(call.arguments[1]).context(ACTION)?;
        let status = procfs::status(tracee.tid)?;
        self.signalfds.insert((tracee.pid, number), mask);
        let mask = mask & (!MASK | status.shdpnd | status.sigpnd);
        // Another thread may have closed the descriptor.
        let _ = (tracee.descriptor(number)).and_then(|it| set_accepted(&it, mask));
        Ok(())
    }

    /// Prepares for a stop signal from within the job, which a signalfd must accept.
    pub(super) fn before_send(&mut self, tasks: &Tasks, call: &Syscall) {
        let target = call.arguments[0] as i32;
        let signal = call.arguments[signal_argument(call.number)] as i32;
        if !matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP) || !*HAS_PIDFD_GETFD {
            return;
        }
        for (&(creator, number), mask) in &self.signalfds {
            let pid = tasks.by_id.get(&target).map_or(creator, |it| it.id.pid);
            if pid == creator || !self.signalfds.contains_key(&(pid, number)) {
                // This fails unless the process still has the signalfd, or has inherited it.
                let file = Tracee::main(pid).descriptor(number);
                let _ = file.and_then(|it| set_accepted(&it, *mask));
            }
        }
    }

    /// Looks for a stop signal that causes no event, because the program blocks it.
    pub(super) fn poll_blocked(&mut self) {
        let is_pending = procfs::status(self.pid).is_ok_and(|it| it.shdpnd & MASK != 0);
        self.is_pending_examined = match self.is_pending_examined {
            _ if !is_pending => None,
            Some(true) => Some(true),
            // Only a stopped thread reveals the sender. The program may have exited.
            _ => ptrace::interrupt(self.pid).ok().map(|()| false),
        };
    }

    /// Completes [`poll_blocked`](Self::poll_blocked) once `tracee` has stopped.
    pub(super) fn examine_pending(&mut self, tracee: Tracee) -> Result<()> {
        if tracee.pid == self.pid && self.is_pending_examined == Some(false) {
            self.is_pending_examined = Some(true);
            for info in ptrace::pending_signals(tracee.tid, true).context(ACTION)? {
                intercept(&info);
            }
        }
        Ok(())
    }
}

/// Makes a `call` of `rt_sigtimedwait` report the sender of its signal.
pub(super) fn before_sigtimedwait(tracee: Tracee, call: &Syscall, has_stub: bool) -> Result<()> {
    if call.number == libc::SYS_rt_sigtimedwait && call.arguments[1] == 0 {
        // Supply a buffer for the sender. The program's stack may be on another host.
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        registers.set_argument(
            1,
            match has_stub {
                true => OVERFLOW.start - (1 + tracee.tid as u64 % INFO_SLOTS) * INFO_BYTES,
                false => registers.stack_pointer() - RED_ZONE_BYTES - INFO_BYTES,
            },
        );
        ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
    }
    Ok(())
}

/// Repeats a call of `rt_sigtimedwait` that has returned an external stop signal.
pub(super) fn after_sigtimedwait(tracee: Tracee, call: &Syscall, result: i64) -> Result<()> {
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let info = registers.argument(1);
    registers.set_argument(1, call.arguments[1]);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
    if result > 0 && intercept(&tracee.read(info).context(ACTION)?) {
        repeat_syscall(tracee, call.number)?;
    }
    Ok(())
}

/// Removes external stop signals from the result of a successful `rt_sigpending`.
pub(super) fn after_sigpending(tracee: Tracee, call: &Syscall) -> Result<()> {
    let pending = ptrace::pending_signals(tracee.tid, true).context(ACTION)?;
    for info in pending.into_iter().filter(is_external) {
        let set: u64 = tracee.read(call.arguments[0]).context(ACTION)?;
        (tracee.write(call.arguments[0], &(set & !(1 << (info.signal - 1))))).context(ACTION)?;
    }
    Ok(())
}
