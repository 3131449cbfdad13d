//! Delivers signals to distributed threads without gathering their memory.
//!
//! The threads stop as for a checkpoint, so that each deputy has its thread's registers. With the
//! signal frame pinned, the kernel writes that frame, or reads it for `rt_sigreturn`. The deputy
//! stops again before it executes an instruction of the program, and the thread moves back.

use std::ops::Range;

use libc::*;
use plurix_coherence::{Claim, Micros, Pages};

use super::Home;
use crate::arch::stub;
use crate::distributed::now;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Host, ProcessTree, RESERVED, Tracee};

/// Maximum size of a signal frame, including the red zone.
const FRAME_BYTES: u64 = 16 << 10;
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
    pub(super) fn of(tid: Pid, signal: i32) -> Result<Self> {
        let status = procfs::status(tid)?;
        let is_in = |set: u64| set >> (signal - 1) & 1 == 1;
        Ok(match signal {
            _ if is_in(status.sigcgt) => Self::Handled,
            _ if is_in(status.sigign) => Self::Ignored,
            SIGCHLD | SIGCONT | SIGURG | SIGWINCH => Self::Ignored,
            SIGSTOP..=SIGTTOU => Self::Stops,
            _ => Self::Terminates,
        })
    }
}

/// Makes `signals` pending for a stopped thread.
pub(super) fn queue(tree: &mut ProcessTree, tracee: Tracee, signals: &[SignalInfo]) -> Result<()> {
    let (Tracee { tid, pid }, mut batch) = (tracee, Batch::default());
    for info in signals {
        let arguments = [pid as u64, tid as u64, info.signal as u64, batch.put(info)];
        batch.call(ACTION, SYS_rt_tgsigqueueinfo, &arguments);
    }
    tree.events.run(tracee, &mut batch)?;
    // The SIGSTOP that ends the batch has discarded SIGCONT.
    let last = signals
        .iter()
        .rfind(|it| (SIGCONT..=SIGTTOU).contains(&it.signal));
    match last.is_some_and(|it| it.signal == SIGCONT) {
        true => sys::kill(pid, SIGCONT).context(ACTION),
        false => Ok(()),
    }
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
        let (pid, fits) = (self.memory.pid, self.fits_at_home());
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            let (tracee, registers) =
                (Tracee { tid, pid }, ptrace::registers(tid).context(ACTION)?);
            let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
            // A thread that is gathered repeats its instruction, which gives the exact signal.
            if thread.fault.is_some() && fits || tree.tasks.get(tid).is_in_vdso_signal() {
                return Ok(false);
            }
            thread.signals.splice(..0, thread.fault.take());
            if let Some(&info) = thread.signals.first() {
                let disposition = Disposition::of(tid, info.signal)?;
                // A core dump needs all memory, and calls such as `sigsuspend` unblock a signal.
                let is_frequent = paused_at < self.next_delivery_at;
                let mask = ptrace::signal_mask(tid).context(ACTION)?;
                if fits && is_frequent && disposition == Disposition::Handled {
                    let text = "the program's threads return to one station while it handles frequent signals";
                    self.warn(host, text.to_owned());
                    return Ok(false);
                }
                if fits && disposition != Disposition::Handled || mask >> (info.signal - 1) & 1 == 1
                {
                    return Ok(false);
                }
                let mut signals = std::mem::take(&mut thread.signals);
                (thread.timed_wait, tree.tasks.get(tid).timed_wait) = (None, None);
                if disposition == Disposition::Stops {
                    let text = "the program ignores signals that would stop it, because its \
                                memory does not fit on one host";
                    self.warn(host, text.to_owned());
                } else {
                    signals.extend(self.enter_handler(tree, host, tracee, info)?);
                }
                // The parked deputy receives these again.
                queue(tree, tracee, &signals[1..])?;
            } else if registers.is_restarting() && registers.syscall_number() == SYS_rt_sigreturn {
                let frame = registers.stack_pointer() - 8..registers.stack_pointer() + FRAME_BYTES;
                let leave = |tree: &mut ProcessTree| leave_handler(tree, tracee);
                self.with_pinned(tree, host, &[frame], leave)?;
            }
        }
        self.next_delivery_at = now() + DELIVERY_ONE_IN * (now() - paused_at);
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
        let (tid, mut batch) = (tracee.tid, Batch::default());
        let stack = batch.query::<[u64; 3]>(SYS_sigaltstack, &[], 1);
        tree.events.run(tracee, &mut batch)?;
        let [base, _, size]: [u64; 3] = batch.get(stack);
        let registers = ptrace::registers(tid).context(ACTION)?;
        let tops = [registers.stack_pointer(), base + size];
        let frames = tops.map(|it| it.saturating_sub(FRAME_BYTES)..it);
        self.with_pinned(tree, host, &frames, |tree| {
            // SIGCONT and stop signals discard each other while they are pending, and each batch
            // ends with SIGSTOP. Another signal therefore takes their place until the thread stops.
            let mut pending = info;
            if (SIGCONT..=SIGTTOU).contains(&info.signal) {
                pending.signal = SIGRTMAX();
            }
            queue(tree, tracee, &[pending])?;
            let (mask, mut others) = (ptrace::signal_mask(tid).context(ACTION)?, Vec::new());
            // The deputy lacks the program's memory, so it must never run the program's code.
            let mut parked = registers;
            parked.jump_to(RESERVED.start + stub::END);
            ptrace::set_registers(tid, parked).context(ACTION)?;
            ptrace::set_signal_mask(tid, !(1 << (pending.signal - 1))).context(ACTION)?;
            loop {
                ptrace::resume(tid, 0, false).context(ACTION)?;
                match tree.events.wait_for(tid)? {
                    Stop::Signal(signal) if signal == pending.signal => break,
                    Stop::Signal(_) => others.push(ptrace::signal_info(tid).context(ACTION)?),
                    _ => {}
                }
            }
            ptrace::set_registers(tid, registers).context(ACTION)?;
            ptrace::set_signal_mask(tid, mask).context(ACTION)?;
            ptrace::set_signal_info(tid, info).context(ACTION)?;
            stop_after(tree, tid, info.signal).map(|()| others)
        })
    }

    fn with_pinned<T>(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        ranges: &[Range<u64>],
        action: impl FnOnce(&mut ProcessTree) -> Result<T>,
    ) -> Result<T> {
        let mapped = (ranges.iter()).flat_map(|it| self.memory.layout.within(it.clone()));
        let pages = mapped.flat_map(Pages::covering);
        let pin = self.cache.pin(pages.map(|it| (it, Claim::Write)));
        self.run_until(tree, host, None, |home, _| Ok(home.cache.is_pinned(pin)))?;
        let result = action(tree);
        self.cache.unpin(pin);
        result
    }
}

/// Executes the `rt_sigreturn` call that a paused thread is restarting.
fn leave_handler(tree: &mut ProcessTree, tracee: Tracee) -> Result<()> {
    let (tid, mut registers) = (tracee.tid, ptrace::registers(tracee.tid).context(ACTION)?);
    registers.jump_to_syscall(RESERVED.start + stub::CALL, SYS_rt_sigreturn);
    ptrace::set_registers(tid, registers).context(ACTION)?;
    // The call restores the mask from the frame.
    ptrace::set_signal_mask(tid, !0).context(ACTION)?;
    loop {
        ptrace::resume(tid, 0, true).context(ACTION)?;
        if tree.events.wait_for(tid)? == Stop::Seccomp {
            let layouts = tree
                .target(tracee.pid)
                .state
                .executable
                .register_layouts
                .clone();
            crate::arch::return_from_handler(&mut tree.events, tracee, &layouts)?;
        }
        if ptrace::syscall(tid).context(ACTION)?.has_returned() {
            return stop_after(tree, tid, 0);
        }
    }
}

/// Resumes a thread with `signal`, and stops it before it returns to user mode.
fn stop_after(tree: &mut ProcessTree, tid: Pid, signal: i32) -> Result<()> {
    ptrace::interrupt(tid).context(ACTION)?;
    ptrace::resume(tid, signal, false).context(ACTION)?;
    tree.events.wait_for(tid).map(drop)
}
