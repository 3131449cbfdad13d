//! Delivers signals to distributed threads without gathering their memory.
//!
//! The threads stop as for a checkpoint, so that each deputy has its thread's registers. With the
//! signal frame pinned, the kernel writes that frame, or reads it for `rt_sigreturn`. The deputy
//! stops again before it executes an instruction of the program, and the thread moves back.

use std::ops::{Range, RangeInclusive};

use libc::*;
use plurix_coherence::{Claim, Micros, Pages};

use super::Home;
use crate::arch::{self, Registers, signal_frame, stub};
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Host, ProcessTree, RESERVED, Tracee};

/// The signals that stop a process by default.
pub(super) const STOP_SIGNALS: RangeInclusive<i32> = SIGSTOP..=SIGTTOU;
/// Those signals and `SIGCONT`, which discard each other while they are pending.
const JOB_CONTROL_SIGNALS: RangeInclusive<i32> = SIGCONT..=SIGTTOU;
/// The threads are gathered if deliveries would take more than one part in this many of the time.
const DELIVERY_ONE_IN: Micros = 10;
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
    /// Returns what `signal` currently does to the process of thread `tid`.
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
fn mask_of(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// A signal that a paused thread is about to receive.
#[derive(Debug, Clone, Copy)]
struct Pending {
    disposition: Disposition,
    /// Whether the thread blocks it, apart from a call such as `sigsuspend` that has unblocked it.
    is_blocked: bool,
    /// Whether it follows the previous delivery closely.
    is_frequent: bool,
}

/// What the home does about a [`Pending`] signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// The kernel acts on the signal while the pages stay on the nodes.
    InPlace,
    Gather,
    /// Gathering is not necessary, but faster.
    GatherWhileFrequent,
    /// The process could stop only at home, where it does not fit.
    Discard,
}

impl Pending {
    /// Chooses the delivery, given whether the home could hold all pages. Only a handler runs well
    /// in place, so any other signal gathers the threads if that is possible.
    fn classify(self, fits_at_home: bool) -> Delivery {
        match self.disposition {
            Disposition::Handled if fits_at_home && self.is_frequent => {
                Delivery::GatherWhileFrequent
            }
            _ if self.is_blocked => Delivery::Gather,
            Disposition::Handled => Delivery::InPlace,
            // A core dump needs all memory.
            _ if fits_at_home => Delivery::Gather,
            Disposition::Stops => Delivery::Discard,
            Disposition::Ignored | Disposition::Terminates => Delivery::InPlace,
        }
    }
}

/// Makes `signals` pending for a stopped thread.
pub(super) fn queue(tree: &mut ProcessTree, tracee: Tracee, signals: &[SignalInfo]) -> Result<()> {
    let Tracee { tid, pid } = tracee;
    let mut batch = Batch::default();
    for info in signals {
        let arguments = [pid as u64, tid as u64, info.signal as u64, batch.put(info)];
        batch.call(ACTION, SYS_rt_tgsigqueueinfo, &arguments);
    }
    tree.events.run(tracee, &mut batch)?;

    // The SIGSTOP that ends the batch has discarded SIGCONT.
    let last = signals
        .iter()
        .rfind(|it| JOB_CONTROL_SIGNALS.contains(&it.signal));
    if last.is_some_and(|it| it.signal == SIGCONT) {
        sys::kill(pid, SIGCONT).context(ACTION)?;
    }
    Ok(())
}

impl Home {
    /// Lets the paused threads enter and leave their signal handlers. Returns `false` if they must
    /// be gathered instead, or if that is better.
    pub(super) fn deliver_signals(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        paused_at: Micros,
    ) -> Result<bool> {
        let fits_at_home = self.fits_at_home();
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            let tracee = self.deputy(tid);
            let registers = ptrace::registers(tid).context(ACTION)?;
            let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
            // A thread that is gathered repeats its instruction, which gives the exact signal.
            if (thread.fault.is_some() && fits_at_home) || tree.tasks.get(tid).is_in_vdso_signal() {
                return Ok(false);
            }
            if let Some(fault) = thread.fault.take() {
                thread.signals.insert(0, fault);
            }

            if let Some(info) = thread.signals.first() {
                let pending = Pending {
                    disposition: Disposition::of(tid, info.signal)?,
                    is_blocked: ptrace::signal_mask(tid).context(ACTION)? & mask_of(info.signal)
                        != 0,
                    is_frequent: paused_at < self.next_delivery_at,
                };
                if !self.deliver_first_signal(tree, host, tid, pending.classify(fits_at_home))? {
                    return Ok(false);
                }
            } else if registers.is_restarting() && registers.syscall_number() == SYS_rt_sigreturn {
                let frame = signal_frame::read_by_sigreturn(&registers);
                self.with_pinned(tree, host, &[frame], |tree| leave_handler(tree, tracee))?;
            }
        }
        self.next_delivery_at = now() + DELIVERY_ONE_IN * (now() - paused_at);
        Ok(true)
    }

    /// Performs the `delivery` of a thread's first signal. Returns `false` if that means gathering.
    fn deliver_first_signal(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        delivery: Delivery,
    ) -> Result<bool> {
        match delivery {
            Delivery::Gather => return Ok(false),
            Delivery::GatherWhileFrequent => {
                let text = "the program's threads return to one station while it handles frequent \
                            signals";
                self.warn(host, text.to_owned());
                return Ok(false);
            }
            Delivery::InPlace | Delivery::Discard => {}
        }

        let tracee = self.deputy(tid);
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        let mut signals = std::mem::take(&mut thread.signals);
        let first = signals.remove(0);
        thread.timed_wait = None;
        tree.tasks.get(tid).timed_wait = None;
        if delivery == Delivery::Discard {
            let text = "the program ignores signals that would stop it, because its memory does \
                        not fit on one host";
            self.warn(host, text.to_owned());
        } else {
            signals.extend(self.enter_handler(tree, host, tracee, first)?);
        }
        // The parked deputy receives these again.
        queue(tree, tracee, &signals)?;
        Ok(true)
    }

    /// Lets the kernel act on a signal. Returns the other signals that have arrived meanwhile.
    fn enter_handler(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tracee: Tracee,
        info: SignalInfo,
    ) -> Result<Vec<SignalInfo>> {
        let mut batch = Batch::default();
        let alternate_stack = batch.query::<[u64; 3]>(SYS_sigaltstack, &[], 1);
        tree.events.run(tracee, &mut batch)?;
        let [base, _flags, size]: [u64; 3] = batch.get(alternate_stack);

        // The kernel writes the frame to the current stack or to the alternate one.
        let registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let frames = [registers.stack_pointer(), base + size].map(signal_frame::written_below);
        self.with_pinned(tree, host, &frames, |tree| {
            inject(tree, tracee, registers, info)
        })
    }

    /// Runs `action` while the mapped parts of `ranges` are pinned for writing.
    fn with_pinned<T>(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        ranges: &[Range<u64>],
        action: impl FnOnce(&mut ProcessTree) -> Result<T>,
    ) -> Result<T> {
        let mapped = ranges
            .iter()
            .flat_map(|it| self.memory.layout.within(it.clone()));
        let pages = mapped.flat_map(Pages::covering);
        let pin = self.cache.pin(pages.map(|it| (it, Claim::Write)));
        self.serve_until(tree, host, |home| home.cache.is_pinned(pin))?;
        let result = action(tree);
        self.cache.unpin(pin);
        result
    }
}

/// Makes the kernel deliver a signal to a stopped deputy with these `registers`, without running
/// the program's code. Returns the other signals that have arrived meanwhile.
fn inject(
    tree: &mut ProcessTree,
    tracee: Tracee,
    registers: Registers,
    info: SignalInfo,
) -> Result<Vec<SignalInfo>> {
    let tid = tracee.tid;
    // A tracer can inject a signal only at the stop for one. That carrier must not be a job control
    // signal, which the SIGSTOP at the end of each batch could discard.
    let mut carrier = info;
    if JOB_CONTROL_SIGNALS.contains(&info.signal) {
        carrier.signal = SIGRTMAX();
    }
    queue(tree, tracee, &[carrier])?;

    // The deputy lacks the program's memory, so it waits for the carrier in the stub.
    let mask = ptrace::signal_mask(tid).context(ACTION)?;
    let mut parked = registers;
    parked.jump_to(RESERVED.start + stub::END);
    ptrace::set_registers(tid, parked).context(ACTION)?;
    ptrace::set_signal_mask(tid, !mask_of(carrier.signal)).context(ACTION)?;
    let mut others = Vec::new();
    loop {
        ptrace::resume(tid, 0).context(ACTION)?;
        match tree.events.wait_for(tid)? {
            Stop::Signal(signal) if signal == carrier.signal => break,
            Stop::Signal(_) => others.push(ptrace::signal_info(tid).context(ACTION)?),
            _ => {}
        }
    }

    ptrace::set_registers(tid, registers).context(ACTION)?;
    ptrace::set_signal_mask(tid, mask).context(ACTION)?;
    ptrace::set_signal_info(tid, info).context(ACTION)?;
    stop_after(tree, tid, info.signal)?;
    Ok(others)
}

/// Executes the `rt_sigreturn` call that a paused thread is restarting.
fn leave_handler(tree: &mut ProcessTree, tracee: Tracee) -> Result<()> {
    let tid = tracee.tid;
    let mut registers = ptrace::registers(tid).context(ACTION)?;
    registers.jump_to_syscall(RESERVED.start + stub::CALL, SYS_rt_sigreturn);
    ptrace::set_registers(tid, registers).context(ACTION)?;
    // The call restores the mask from the frame.
    ptrace::set_signal_mask(tid, !0).context(ACTION)?;
    loop {
        ptrace::resume_to_syscall(tid, 0).context(ACTION)?;
        if tree.events.wait_for(tid)? == Stop::Seccomp {
            // The frame may have been written on another CPU model.
            let layouts = tree
                .target(tracee.pid)
                .state
                .executable
                .register_layouts
                .clone();
            arch::return_from_handler(&mut tree.events, tracee, &layouts)?;
        }
        if ptrace::syscall(tid).context(ACTION)?.has_returned() {
            return stop_after(tree, tid, 0);
        }
    }
}

/// Resumes a thread with `signal`, and stops it before it returns to user mode.
fn stop_after(tree: &mut ProcessTree, tid: Pid, signal: i32) -> Result<()> {
    ptrace::interrupt(tid).context(ACTION)?;
    ptrace::resume(tid, signal).context(ACTION)?;
    tree.events.wait_for(tid).map(drop)
}

#[cfg(test)]
mod tests {
    use super::Delivery::*;
    use super::Disposition::*;
    use super::Pending;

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
                is_frequent,
            };
            assert_eq!(pending.classify(true), with_room, "{pending:?}");
            assert_eq!(pending.classify(false), without_room, "{pending:?}");
        }
    }
}
