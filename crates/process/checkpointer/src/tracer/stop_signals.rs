//! Hides SIGTERM, SIGINT and SIGHUP from the program if they come from outside the job.
//!
//! A scheduler sends them to every process. The program would die, or exit with a partial result,
//! before its final checkpoint. The companion passes them to its own parent instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::translation::restored;
use super::{HAS_PIDFD_GETFD, OVERFLOW, Process, Tasks, Tracee};
use crate::arch::RED_ZONE_BYTES;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Syscall};
use crate::sys::stop_signals::{MASK, intercept, is_external, set_accepted};
use crate::sys::{Pid, signal_bit};

const ACTION: &str = "examine a signal";
const INFO_BYTES: u64 = size_of::<SignalInfo>() as u64;
/// Number of `siginfo_t` buffers at the end of the stub's permanently mapped data.
const INFO_SLOTS: u64 = 256;

/// What is known about a stop signal that the program blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum BlockedSignal {
    #[default]
    Absent,
    /// The signal is pending, and the program has been interrupted to find its sender.
    AwaitingStop,
    /// The signal is pending, and its sender has been examined.
    Examined,
}

/// Follows the senders of the signals that can end a process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct StopSignals {
    pid: Pid,
    #[serde(skip)]
    blocked: BlockedSignal,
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

    /// Forgets the signalfds of a process that has ended.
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
        let pending = status.shdpnd | status.sigpnd;
        let accepted = mask & (!MASK | pending);
        // Another thread may have closed the descriptor.
        let _ = tracee
            .descriptor(number)
            .and_then(|it| set_accepted(&it, accepted));
        Ok(())
    }

    /// Prepares for a `signal` that the job sends to `recipient`, which may also be a group. A
    /// signalfd must accept a stop signal from within the job, so it gets its requested mask back.
    pub(super) fn before_send(&mut self, tasks: &Tasks, recipient: Pid, signal: i32) {
        if !matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP) || !*HAS_PIDFD_GETFD {
            return;
        }
        for (&(creator, number), mask) in &self.signalfds {
            let pid = tasks.by_id.get(&recipient).map_or(creator, |it| it.id.pid);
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
        self.blocked = if !is_pending {
            BlockedSignal::Absent
        } else if self.blocked == BlockedSignal::Examined {
            BlockedSignal::Examined
        } else {
            // Only a stopped thread reveals the sender. The program may have exited.
            match ptrace::interrupt(self.pid) {
                Ok(()) => BlockedSignal::AwaitingStop,
                Err(_) => BlockedSignal::Absent,
            }
        };
    }

    /// Completes [`poll_blocked`](Self::poll_blocked) once `tracee` has stopped.
    pub(super) fn examine_pending(&mut self, tracee: Tracee) -> Result<()> {
        if tracee.pid == self.pid && self.blocked == BlockedSignal::AwaitingStop {
            self.blocked = BlockedSignal::Examined;
            for info in
                ptrace::pending_signals(tracee.tid, ptrace::Queue::Process).context(ACTION)?
            {
                intercept(&info);
            }
        }
        Ok(())
    }
}

/// Supplies a buffer for the sender of the signal to a `call` of `rt_sigtimedwait` that has none.
pub(super) fn before_sigtimedwait(tracee: Tracee, call: &Syscall, process: &Process) -> Result<()> {
    if call.arguments[1] != 0 {
        return Ok(());
    }
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    // The stack is only a last resort, because it may be on another host.
    let has_stub = process.obstacle.is_none();
    let buffer = if has_stub {
        let slot = tracee.tid as u64 % INFO_SLOTS;
        OVERFLOW.start - (slot + 1) * INFO_BYTES
    } else {
        registers.stack_pointer() - RED_ZONE_BYTES - INFO_BYTES
    };
    registers.set_argument(1, buffer);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)
}

/// Repeats a call of `rt_sigtimedwait` that has returned an external stop signal.
pub(super) fn after_sigtimedwait(tracee: Tracee, call: &Syscall, result: i64) -> Result<()> {
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let info = registers.argument(1);
    registers.set_argument(1, call.arguments[1]);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
    if result > 0 && intercept(&tracee.read(info).context(ACTION)?) {
        tracee.repeat_syscall(call.number)?;
    }
    Ok(())
}

/// Removes external stop signals from the result of a successful `rt_sigpending`.
pub(super) fn after_sigpending(tracee: Tracee, call: &Syscall) -> Result<()> {
    let pending = ptrace::pending_signals(tracee.tid, ptrace::Queue::Process).context(ACTION)?;
    for info in pending.into_iter().filter(is_external) {
        let set: u64 = tracee.read(call.arguments[0]).context(ACTION)?;
        let remaining = set & !signal_bit(info.signal);
        tracee
            .write(call.arguments[0], &remaining)
            .context(ACTION)?;
    }
    Ok(())
}
