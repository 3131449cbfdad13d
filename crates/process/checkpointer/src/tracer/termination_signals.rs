//! Hides SIGTERM, SIGINT and SIGHUP from the program if they come from outside the job.
//!
//! A scheduler sends them to every process. The program would die, or exit with a partial result,
//! before its final checkpoint. The *companion*, which is the process that traces the job, passes
//! them to its own parent instead.
//!
//! These three are called *stop signals* here, because they ask the job to stop. They are unrelated
//! to SIGSTOP and job control.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::inject::has_stub;
use super::translation::restored;
use super::{HAS_PIDFD_GETFD, OVERFLOW, Tasks, Tracee};
use crate::arch::RED_ZONE_BYTES;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::abi::SignalInfo;
use crate::sys::outside_signals::intercept;
use crate::sys::ptrace::{self, Syscall};
use crate::sys::termination_signals::{
    STOP_SIGNALS, is_external, send_to_parent, set_signalfd_mask,
};
use crate::sys::{Pid, signal_bit};

const ACTION: &str = "examine a signal";
const INFO_BYTES: u64 = size_of::<SignalInfo>() as u64;
/// Index of the argument of `rt_sigtimedwait` that points to a `siginfo_t`.
const INFO_ARGUMENT: usize = 1;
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

    /// Removes the *stop signals* (SIGTERM, SIGINT and SIGHUP) from the mask of the signalfd
    /// `descriptor`, which `call` has just created or changed.
    ///
    /// The program must not see those signals if they come from outside the job, but its reads of a
    /// signalfd are not traced. `before_send` restores the requested mask when the job sends one
    /// itself.
    pub(super) fn after_signalfd(
        &mut self,
        tracee: Tracee,
        call: &Syscall,
        descriptor: i32,
    ) -> Result<()> {
        // Without `pidfd_getfd`, the tracer could not restore the mask while the process runs.
        if !*HAS_PIDFD_GETFD {
            return Ok(());
        }
        let mask_address = call.arguments[1];
        let requested_mask: u64 = tracee.read(mask_address).context(ACTION)?;
        let status = procfs::status(tracee.tid)?;
        self.signalfds
            .insert((tracee.pid, descriptor), requested_mask);

        // A stop signal that is pending already, for the process or the thread, stays in the mask.
        // The job may have sent it, and `before_send` will not run for it again.
        let pending = status.shdpnd | status.sigpnd;
        let hidden = STOP_SIGNALS & !pending;
        let accepted = requested_mask & !hidden;
        // A failure is harmless: another thread may have closed the descriptor.
        let _ = tracee
            .descriptor(descriptor)
            .and_then(|it| set_signalfd_mask(&it, accepted));
        Ok(())
    }

    /// Prepares for a `signal` that the job is about to send to `recipient`, a thread or a process
    /// group.
    ///
    /// The tracer has removed SIGTERM, SIGINT and SIGHUP from the masks of the job's signalfds, to
    /// hide such signals from outside. One from within the job must arrive, so the recipient's
    /// signalfds get their requested masks back.
    pub(super) fn before_send(&mut self, tasks: &Tasks, recipient: Pid, signal: i32) {
        let is_stop_signal = matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP);
        // Without `pidfd_getfd`, `after_signalfd` has left all masks unchanged.
        if !is_stop_signal || !*HAS_PIDFD_GETFD {
            return;
        }
        // This is `None` for a process group or an unknown thread.
        let recipient_process = tasks.by_id.get(&recipient).map(|task| task.id.pid);

        for (&(creator, descriptor), requested_mask) in &self.signalfds {
            let Some(holder) = self.signalfd_holder(recipient_process, creator, descriptor) else {
                continue;
            };
            // This fails harmlessly if the process has no such signalfd.
            let file = Tracee::main(holder).descriptor(descriptor);
            let _ = file.and_then(|file| set_signalfd_mask(&file, *requested_mask));
        }
    }

    /// Returns the process in which the signalfd `descriptor` of `creator` could report a signal
    /// for process `recipient`, if there is one.
    fn signalfd_holder(
        &self,
        recipient: Option<Pid>,
        creator: Pid,
        descriptor: i32,
    ) -> Option<Pid> {
        let Some(recipient) = recipient else {
            // The signal may reach any process, including the creator.
            return Some(creator);
        };
        if recipient == creator {
            return Some(creator);
        }
        // Inheritance is not tracked. Assume it, unless the recipient has created its own signalfd
        // under this number.
        let has_own_signalfd = self.signalfds.contains_key(&(recipient, descriptor));
        (!has_own_signalfd).then_some(recipient)
    }

    /// Looks for a pending SIGTERM, SIGINT or SIGHUP that causes no ptrace event, because the
    /// program blocks it. Such a signal from outside is a request to stop the job, which must not
    /// be missed.
    ///
    /// If one is newly pending, interrupts the program. `examine_pending` continues at that stop.
    pub(super) fn poll_blocked(&mut self) {
        let is_pending = procfs::status(self.pid).is_ok_and(|it| it.shdpnd & STOP_SIGNALS != 0);
        self.blocked = if !is_pending {
            BlockedSignal::Absent
        } else if self.blocked == BlockedSignal::Examined {
            // The sender has been read already, so do not interrupt the program again.
            BlockedSignal::Examined
        } else {
            // The sender can be read only from a stopped thread. This fails if the program has
            // exited.
            match ptrace::interrupt(self.pid) {
                Ok(()) => BlockedSignal::AwaitingStop,
                Err(_) => BlockedSignal::Absent,
            }
        };
    }

    /// Passes each pending stop signal from outside the job to the companion's parent, as a request
    /// to stop the job. Does nothing unless `poll_blocked` has interrupted the program to read the
    /// senders of its pending signals, and the stopped `tracee` is one of its threads.
    pub(super) fn examine_pending(&mut self, tracee: Tracee) -> Result<()> {
        if tracee.pid != self.pid || self.blocked != BlockedSignal::AwaitingStop {
            return Ok(());
        }
        self.blocked = BlockedSignal::Examined;
        for info in pending_external_signals(tracee)? {
            send_to_parent(info.signal);
        }
        Ok(())
    }
}

/// Iterates over the stop signals from outside the job that are pending for the process of the
/// stopped `tracee`.
fn pending_external_signals(tracee: Tracee) -> Result<impl Iterator<Item = SignalInfo>> {
    let tid = tracee.tid;
    let pending = ptrace::pending_signals(tid, ptrace::Queue::Process).context(ACTION)?;
    Ok(pending
        .into_iter()
        .filter(move |info| is_external(tid, info)))
}

/// Gives a `call` of `rt_sigtimedwait` a `siginfo_t` buffer if the program has passed none.
/// `after_sigtimedwait` needs the sender from it, to hide termination signals that come from
/// outside the job, and restores the argument.
pub(super) fn before_sigtimedwait(tracee: Tracee, call: &Syscall) -> Result<()> {
    let has_own_buffer = call.arguments[INFO_ARGUMENT] != 0;
    if has_own_buffer {
        return Ok(());
    }
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let buffer = if has_stub(tracee) {
        info_slot_address(tracee.tid)
    } else {
        // With the stub, the stack may be distributed memory on another host.
        registers.stack_pointer() - RED_ZONE_BYTES - INFO_BYTES
    };
    registers.set_argument(INFO_ARGUMENT, buffer);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)
}

/// Returns the address of the `siginfo_t` buffer for thread `tid`. The data area that the tracer
/// has mapped along with its code ends with [`INFO_SLOTS`] such buffers.
fn info_slot_address(tid: Pid) -> u64 {
    let slot = tid as u64 % INFO_SLOTS;
    let end_of_mapped_data = OVERFLOW.start;
    end_of_mapped_data - (slot + 1) * INFO_BYTES
}

/// Hides a SIGTERM, SIGINT or SIGHUP from outside the job that a `call` of `rt_sigtimedwait` has
/// returned. The signal is passed to the companion's parent instead, and the thread waits again.
pub(super) fn after_sigtimedwait(tracee: Tracee, call: &Syscall, result: i64) -> Result<()> {
    let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
    // `before_sigtimedwait` may have substituted a `siginfo_t` buffer. Note its address, and give
    // the thread its own argument back.
    let info_address = registers.argument(INFO_ARGUMENT);
    registers.set_argument(INFO_ARGUMENT, call.arguments[INFO_ARGUMENT]);
    ptrace::set_registers(tracee.tid, registers).context(ACTION)?;

    let has_received_signal = result > 0;
    let is_withheld =
        has_received_signal && intercept(tracee.tid, &tracee.read(info_address).context(ACTION)?);
    if is_withheld {
        tracee.repeat_syscall(call.number)?;
    }
    Ok(())
}

/// Removes SIGTERM, SIGINT and SIGHUP from the set that a successful `call` of `rt_sigpending` has
/// stored, if they come from outside the job. The program must not react to them before its final
/// checkpoint.
pub(super) fn after_sigpending(tracee: Tracee, call: &Syscall) -> Result<()> {
    let set_address = call.arguments[0];
    for info in pending_external_signals(tracee)? {
        let set: u64 = tracee.read(set_address).context(ACTION)?;
        let remaining = set & !signal_bit(info.signal);
        tracee.write(set_address, &remaining).context(ACTION)?;
    }
    Ok(())
}
