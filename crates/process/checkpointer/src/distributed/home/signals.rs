//! Delivers signals to distributed threads without gathering their memory.
//!
//! The threads stop as for a checkpoint, so that each deputy has its thread's registers. With the
//! signal frame pinned, the kernel writes that frame, or reads it for `rt_sigreturn`. The deputy
//! stops again before it executes an instruction of the program, and the thread moves back.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *deputy* is a thread of the original process. It executes the
//! system calls of its thread, which runs on a node. Such a delivery is *in place*. The alternative
//! is a *gather*, which moves all threads and pages to the home. The *stub* is code that the tracer
//! has injected into the process, at `RESERVED.start`. A `Batch` is a list of system calls that the
//! tracer makes a stopped thread execute.

use std::ops::{Range, RangeInclusive};

use libc::*;
use plurix_coherence::Micros;

use super::deputy::Deputies;
use super::thread::{HomeAction, Thread};
use super::{ALL_SIGNALS, NO_SIGNAL};
use crate::arch::{self, Registers, signal_frame, stub};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
use crate::tracer::{Batch, ProcessTree, RESERVED, Tracee};

/// The signals that stop a process by default.
pub(super) const STOP_SIGNALS: RangeInclusive<i32> = SIGSTOP..=SIGTTOU;
/// Those signals and `SIGCONT`, which discard each other while they are pending.
const JOB_CONTROL_SIGNALS: RangeInclusive<i32> = SIGCONT..=SIGTTOU;
/// The threads are gathered if deliveries would take more than one part in this many of the time.
const DELIVERY_ONE_IN: Micros = 10;
/// That share is averaged over this time, so that a series of a few pauses needs no gather.
const DELIVERY_WINDOW: Micros = 3_000_000;
const ACTION: &str = "deliver a signal";

/// What a signal does to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposition {
    Ignored,
    Handled,
    Stops,
    Terminates,
}

impl Disposition {
    /// Returns what `signal` would currently do to the process of thread `tid`, according to the
    /// masks of caught and ignored signals in `/proc/TID/status`, or else the signal's default
    /// action.
    pub(super) fn of(tid: Pid, signal: i32) -> Result<Self> {
        let status = procfs::status(tid)?;
        Ok(match signal {
            _ if status.sigcgt & mask_of(signal) != 0 => Self::Handled,
            _ if status.sigign & mask_of(signal) != 0 => Self::Ignored,
            SIGCHLD | SIGCONT | SIGURG | SIGWINCH => Self::Ignored,
            _ if STOP_SIGNALS.contains(&signal) => Self::Stops,
            _ => Self::Terminates,
        })
    }
}

/// Returns the signal set that contains only `signal`.
pub(super) fn mask_of(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// A signal that a paused thread is about to receive.
#[derive(Debug, Clone, Copy)]
struct Pending {
    disposition: Disposition,
    /// Whether the thread blocks it, apart from a call such as `sigsuspend` that has unblocked it.
    is_blocked: bool,
}

/// What decides in one pause whether the threads are gathered for their signals.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    /// Whether the home has enough memory for all pages.
    pub(super) fits_at_home: bool,
    /// Whether the recent pauses have taken too much time.
    pub(super) is_frequent: bool,
}

/// The result of an attempt to deliver signals in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// The threads can continue on their nodes.
    Done,
    /// The caller must gather the threads, which then receive their remaining signals at home.
    NeedsGather,
}

/// What the home does about a [`Pending`] signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The kernel acts on the signal while the pages stay on the nodes.
    InPlace,
    Gather,
    /// Gathering is not necessary, but faster.
    GatherWhileFrequent,
    /// The process could stop only at home, where it does not fit.
    Discard,
}

impl Pending {
    /// Looks up how the paused thread `tid` currently treats `signal`.
    fn of(tid: Pid, signal: i32) -> Result<Self> {
        let disposition = Disposition::of(tid, signal)?;
        let blocked_signals = ptrace::signal_mask(tid).context(ACTION)?;
        Ok(Self {
            disposition,
            is_blocked: blocked_signals & mask_of(signal) != 0,
        })
    }

    /// Chooses how to deliver this signal to a distributed program: *in place*, which leaves the
    /// pages on the nodes, or after a *gather*, which moves all threads and pages to the home host.
    ///
    /// A signal with a handler is normally delivered in place. Any other leads to a gather if the
    /// pages fit at home. If they do not, an unblocked signal that would stop the process is
    /// discarded.
    fn choose_delivery(self, conditions: Conditions) -> Delivery {
        // Each delivery in place stops all nodes, which is too slow for frequent signals.
        let has_handler = self.disposition == Disposition::Handled;
        if has_handler && conditions.is_frequent && conditions.fits_at_home {
            return Delivery::GatherWhileFrequent;
        }

        // A blocked signal has arrived during a call such as `sigsuspend`, which unblocks it only
        // for its own duration. Delivery in place uses the thread's normal mask, so it cannot work.
        if self.is_blocked {
            return Delivery::Gather;
        }

        // The default action may be a core dump, which needs all memory.
        if !has_handler && conditions.fits_at_home {
            return Delivery::Gather;
        }

        match self.disposition {
            // The process could be stopped only at home, where it does not fit.
            Disposition::Stops => Delivery::Discard,
            // The kernel can enter a handler, ignore the signal or kill the process while the pages
            // are on the nodes.
            Disposition::Handled | Disposition::Ignored | Disposition::Terminates => {
                Delivery::InPlace
            }
        }
    }
}

/// Makes `signals` pending for the stopped thread `tracee`, with their original `siginfo`. The
/// thread sends them to itself with injected `rt_tgsigqueueinfo` calls.
pub(super) fn queue(tree: &mut ProcessTree, tracee: Tracee, signals: &[SignalInfo]) -> Result<()> {
    let Tracee { tid, pid } = tracee;
    let mut batch = Batch::default();
    for info in signals {
        let arguments = [pid as u64, tid as u64, info.signal as u64, batch.put(info)];
        batch.call(ACTION, SYS_rt_tgsigqueueinfo, &arguments);
    }
    tree.events.run(tracee, &mut batch)?;

    // A batch of injected calls ends with a SIGSTOP, for which the kernel discards any pending
    // SIGCONT. Send that again, unless a later stop signal would have discarded it anyway.
    let last_job_control = signals
        .iter()
        .rfind(|it| JOB_CONTROL_SIGNALS.contains(&it.signal));
    if last_job_control.is_some_and(|it| it.signal == SIGCONT) {
        sys::kill(pid, SIGCONT).context(ACTION)?;
    }
    Ok(())
}

/// Bounds the share of the time that is spent in pauses, with a leaky bucket.
#[derive(Debug, Default)]
pub(super) struct DeliveryRate {
    /// The time by which the earlier pauses amount to the permitted share.
    drained_at: Micros,
}

impl DeliveryRate {
    /// Returns whether a pause that has begun at `paused_at` exceeds the permitted share.
    pub(super) fn is_frequent(&self, paused_at: Micros) -> bool {
        paused_at + DELIVERY_WINDOW < self.drained_at
    }

    /// Notes that the deliveries of the pause that has begun at `paused_at` are complete.
    pub(super) fn on_delivered(&mut self, paused_at: Micros) {
        self.drained_at = self.drained_at.max(paused_at) + DELIVERY_ONE_IN * (now() - paused_at);
    }
}

/// What a paused thread needs from the kernel before it can continue on its node.
#[derive(Debug)]
pub(super) enum Need {
    Nothing,
    /// The thread can continue only at home, with all pages.
    Gather,
    /// The thread has a signal, which must be delivered in this way.
    Signal(Delivery),
    /// The thread must do something at home.
    Action(HomeAction),
    /// The thread is returning from a handler, for which the kernel reads this signal `frame`.
    LeaveHandler {
        frame: Range<u64>,
    },
}

/// Determines what the paused `thread`, whose id is `tid`, needs. A signal that an instruction has
/// raised becomes the first of the thread's saved signals, unless it leads to a gather.
pub(super) fn examine_thread(
    tree: &mut ProcessTree,
    tid: Pid,
    thread: &mut Thread,
    conditions: Conditions,
) -> Result<Need> {
    let registers = ptrace::registers(tid).context(ACTION)?;

    // If a signal comes first, the thread asks for its action again afterwards.
    let action = thread.home_action.take();

    // Prefer a gather for a signal such as SIGSEGV. The faulting instruction is then repeated
    // at home, where the kernel raises the signal with all of its details.
    if thread.fault_signal.is_some() && conditions.fits_at_home {
        return Ok(Need::Gather);
    }

    // A handler that has interrupted the vDSO returns to code that differs between hosts.
    if tree.tasks.get(tid).is_in_vdso_signal() {
        return Ok(Need::Gather);
    }

    // A signal that an instruction has raised goes before all others.
    if let Some(fault) = thread.fault_signal.take() {
        thread.signals.insert(0, fault);
    }
    if let Some(info) = thread.signals.first() {
        let delivery = Pending::of(tid, info.signal)?.choose_delivery(conditions);
        return Ok(Need::Signal(delivery));
    }

    if is_leaving_handler(&registers) {
        let frame = signal_frame::read_by_sigreturn(&registers);
        return Ok(Need::LeaveHandler { frame });
    }
    Ok(action.map_or(Need::Nothing, Need::Action))
}

/// Removes the saved signals of thread `tid`, and returns the first one and the others. A
/// signal ends any interrupted call with a timeout, so this also forgets that call's state.
pub(super) fn take_signals_and_end_wait(
    tree: &mut ProcessTree,
    tid: Pid,
    deputies: &mut Deputies,
) -> Result<(SignalInfo, Vec<SignalInfo>)> {
    let thread = deputies.thread(tid).ok_or(Error::Gone)?;
    let mut signals = std::mem::take(&mut thread.signals);
    let first = signals.remove(0);
    thread.timed_wait = None;
    tree.tasks.get(tid).timed_wait = None;
    Ok((first, signals))
}

/// Returns the registers of the paused thread `tracee`, and the addresses at which the kernel may
/// write a signal frame for it.
pub(super) fn locate_frames(
    tree: &mut ProcessTree,
    tracee: Tracee,
) -> Result<(Registers, [Range<u64>; 2])> {
    // Ask for the thread's alternate signal stack: argument 1 of `sigaltstack` receives a
    // `stack_t`.
    let mut batch = Batch::default();
    let alternate_stack = batch.query::<[u64; 3]>(SYS_sigaltstack, &[], 1);
    tree.events.run(tracee, &mut batch)?;
    let [base, _flags, size]: [u64; 3] = batch.get(alternate_stack);

    // The kernel writes the frame below the stack pointer, or at the top of the alternate
    // stack. Pinning both avoids having to know which.
    let registers = ptrace::registers(tracee.tid).context(ACTION)?;
    let frames = [registers.stack_pointer(), base + size].map(signal_frame::written_below);
    Ok((registers, frames))
}

/// Makes the kernel deliver the signal `info` to the stopped thread `tracee`, as if it had these
/// `registers`. The thread stops again before the first instruction of the handler, because the
/// program's pages are on other hosts.
///
/// Returns the other signals that have arrived meanwhile, which the caller must queue again.
pub(super) fn inject_signal(
    tree: &mut ProcessTree,
    tracee: Tracee,
    registers: Registers,
    info: SignalInfo,
) -> Result<Vec<SignalInfo>> {
    let tid = tracee.tid;

    // A tracer can inject a signal only while the thread is stopped for a signal, so first queue a
    // *carrier* that causes such a stop. That is the signal itself, unless it is a job control
    // signal: `queue` ends with a SIGSTOP, for which the kernel could discard such a signal.
    let mut carrier = info;
    if JOB_CONTROL_SIGNALS.contains(&info.signal) {
        carrier.signal = SIGRTMAX();
    }
    queue(tree, tracee, &[carrier])?;

    let mask = ptrace::signal_mask(tid).context(ACTION)?;
    let others = sleep_until_signal(tree, tid, registers, carrier.signal)?;

    // Restore the thread's state, and replace the carrier with the real signal.
    ptrace::set_registers(tid, registers).context(ACTION)?;
    ptrace::set_signal_mask(tid, mask).context(ACTION)?;
    ptrace::set_signal_info(tid, info).context(ACTION)?;
    resume_and_stop_in_kernel(tree, tid, info.signal)?;
    Ok(others)
}

/// Lets the stopped thread `tid` sleep in the stub, with only the signal `expected` unblocked,
/// until it stops for that signal. Returns the other signals that have arrived meanwhile.
///
/// The caller must restore the thread's `registers` and its signal mask.
fn sleep_until_signal(
    tree: &mut ProcessTree,
    tid: Pid,
    mut registers: Registers,
    expected: i32,
) -> Result<Vec<SignalInfo>> {
    registers.jump_to(RESERVED.start + stub::END);
    ptrace::set_registers(tid, registers).context(ACTION)?;
    ptrace::set_signal_mask(tid, !mask_of(expected)).context(ACTION)?;
    let mut others = Vec::new();
    loop {
        ptrace::resume(tid, NO_SIGNAL).context(ACTION)?;
        match tree.events.wait_for(tid)? {
            Stop::Signal(signal) if signal == expected => return Ok(others),
            Stop::Signal(_) => others.push(ptrace::signal_info(tid).context(ACTION)?),
            _ => {}
        }
    }
}

/// Returns whether a thread has called `rt_sigreturn` on its node. It was then stopped with that
/// call still to be executed, which its `registers` show as a call to restart.
fn is_leaving_handler(registers: &Registers) -> bool {
    registers.is_restarting() && registers.syscall_number() == SYS_rt_sigreturn
}

/// Executes the `rt_sigreturn` call with which the paused thread `tracee` returns from a signal
/// handler. The thread makes the call from the injected stub, and stops again with the restored
/// registers before it runs any of the program's code. The signal frame must be in this host's
/// memory.
pub(super) fn leave_handler(tree: &mut ProcessTree, tracee: Tracee) -> Result<()> {
    let tid = tracee.tid;
    let mut registers = ptrace::registers(tid).context(ACTION)?;
    registers.jump_to_syscall(RESERVED.start + stub::CALL, SYS_rt_sigreturn);
    ptrace::set_registers(tid, registers).context(ACTION)?;

    // No signal may interfere. The mask need not be saved, because the call restores it from the
    // frame.
    ptrace::set_signal_mask(tid, ALL_SIGNALS).context(ACTION)?;

    // Step through the call's stops until it has returned.
    loop {
        ptrace::resume_to_syscall(tid, NO_SIGNAL).context(ACTION)?;
        if tree.events.wait_for(tid)? == Stop::Seccomp {
            // The tracer's seccomp filter stops this call only if the job has run on several CPU
            // models, through restores.
            convert_foreign_frame(tree, tracee)?;
        }
        if ptrace::syscall(tid).context(ACTION)?.has_returned() {
            return resume_and_stop_in_kernel(tree, tid, NO_SIGNAL);
        }
    }
}

/// Converts the vector registers in the signal frame from which `tracee` is returning, if they have
/// the XSAVE layout of a CPU model on which the job has run earlier.
fn convert_foreign_frame(tree: &mut ProcessTree, tracee: Tracee) -> Result<()> {
    let layouts = tree
        .target(tracee.pid)
        .state
        .executable
        .register_layouts
        .clone();
    arch::return_from_handler(&mut tree.events, tracee, &layouts)
}

/// Resumes a thread with `signal`, and stops it before it returns to user mode.
pub(super) fn resume_and_stop_in_kernel(
    tree: &mut ProcessTree,
    tid: Pid,
    signal: i32,
) -> Result<()> {
    ptrace::interrupt(tid).context(ACTION)?;
    ptrace::resume(tid, signal).context(ACTION)?;
    tree.events.wait_for(tid).map(drop)
}

#[cfg(test)]
mod tests {
    use super::Delivery::*;
    use super::Disposition::*;
    use super::{Conditions, Pending};

    #[test]
    fn only_occasional_handlers_run_in_place_while_the_process_fits_at_home() {
        // Disposition, is blocked, is frequent, and the delivery with and without room at home.
        let cases = [
            (Handled, false, false, InPlace, InPlace),
            (Handled, false, true, GatherWhileFrequent, InPlace),
            (Handled, true, false, Gather, Gather),
            (Handled, true, true, GatherWhileFrequent, Gather),
            (Terminates, false, true, Gather, InPlace),
            (Ignored, false, false, Gather, InPlace),
            (Stops, false, false, Gather, Discard),
            (Stops, true, false, Gather, Gather),
        ];
        for (disposition, is_blocked, is_frequent, with_room, without_room) in cases {
            let pending = Pending {
                disposition,
                is_blocked,
            };
            for (fits_at_home, expected) in [(true, with_room), (false, without_room)] {
                let conditions = Conditions {
                    fits_at_home,
                    is_frequent,
                };
                let delivery = pending.choose_delivery(conditions);
                assert_eq!(delivery, expected, "{pending:?} {conditions:?}");
            }
        }
    }
}
