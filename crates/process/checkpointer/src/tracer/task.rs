//! The state of one traced thread.
//!
//! ```text
//!                  ┌── resume ──┬────────────────┬────────────────┐
//!                  ▼            │                │                │
//!   (new) ──▶ running ──▶ being handled ──▶ parked or held      paused
//!                  │                                              ▲
//!                  └── interrupt ──▶ interrupting ── stop ────────┘
//! ```
//!
//! A thread is *parked* while an [I/O thread](super::io_threads) serves its call, *held* while it
//! waits for pages that a restore has yet to load, and *paused* during a capture or a restore. It
//! can be killed in any state, so every request may fail with [`Gone`](crate::Error::Gone).
//!
//! # Invariants
//!
//! The code asserts each of these where it relies on it. A violation ends the companion before it
//! commits another checkpoint.
//!
//! - **T1.** A thread is parked for at most one call.
//! - **T2.** A thread continues at most one [short transfer](super::short_transfer), and a paused
//!   thread none. Its registers are therefore the program's own.
//! - **T3.** A thread is held only while pages are being loaded, which prevents a pause.
//! - **T4.** When a pause succeeds, every thread is paused, and none is parked or held.

use std::ops::Range;

use super::Tracee;
use super::interrupted_calls::TimedWait;
use super::proc_stat::StatText;
use super::script_copy::Script;
use super::short_transfer::Transfer;
use super::translation::Translated;
use super::vdso_exit::Backoff;
use crate::arch::Registers;
use crate::container::is_contained;
use crate::error::{Context as _, Result, unsupported};
use crate::image::CpuTime;
use crate::sys::abi::Rseq;
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::signal_bit;

const FOLLOW_HANDLER: &str = "follow a signal handler";

/// A traced thread of the program or of one of its descendants.
#[derive(Debug, Default)]
pub(crate) struct Task {
    pub(crate) id: Tracee,
    /// Whether the thread is stopped for a checkpoint.
    pub(crate) is_paused: bool,
    /// Whether the thread has called `exit(2)`.
    pub(super) is_exiting: bool,
    /// Whether an interrupt has not been reported yet. Any other stop cancels it.
    pub(super) has_pending_interrupt: bool,
    /// Whether a signal such as SIGSTOP has stopped the thread.
    pub(crate) is_suspended: bool,
    /// A system call whose result must be adjusted when it returns.
    pub(super) awaited_call: Option<Syscall>,
    /// The size in bytes of the address buffer of an awaited `accept`.
    pub(super) address_capacity: libc::socklen_t,
    /// A system call that runs with translated arguments.
    pub(super) translated: Option<Translated>,
    /// A signal that has interrupted the vDSO, until its handler has ended.
    pub(super) vdso_signal: Option<i32>,
    pub(super) vdso_backoff: Backoff,
    /// Whether the current system call opens a file named [`stat`](super::proc_stat).
    pub(super) is_opening_stat: bool,
    pub(super) same_rights: crate::files::SameRights,
    /// For a main thread, the `stat` file that its process has read last.
    pub(super) stat_text: Option<StatText>,
    /// State that cannot be restored, phrased to follow "the program". New threads inherit it.
    pub(super) obstacle: Option<String>,
    pub(super) short_transfer: Option<Transfer>,
    pub(super) script: Option<Script>,
    pub(crate) timed_wait: Option<TimedWait>,
    /// The registers of the latest known system call that `restart_syscall` would continue.
    pub(super) interrupted_call: Option<Registers>,
    /// The registration of restartable sequences. It is tracked only if the kernel does not report
    /// it.
    pub(crate) rseq: Rseq,
    /// The CPU time that the thread has used before it was restored.
    pub(crate) cpu_time: CpuTime,
}

impl Task {
    /// Returns whether the thread must stop at its next system call, or at the end of the current
    /// one.
    pub(super) fn needs_syscall_stops(&self) -> bool {
        self.awaited_call.is_some()
            || self.translated.is_some()
            || self.short_transfer.is_some()
            || self.timed_wait.is_some()
            || self.vdso_signal.is_some()
            || self.script.is_some()
            || self.is_opening_stat
    }

    /// Makes the thread stop again when `call` returns.
    pub(super) fn await_result(&mut self, call: Syscall) {
        self.awaited_call = Some(call);
    }

    /// Prepares to redirect the opening of its script, if the program `name` that this thread has
    /// just executed with `arguments` is an interpreter.
    pub(super) fn expect_script(&mut self, name: &str, arguments: &[&str]) {
        // A container cannot open the tracer's copy of a script.
        self.script = Script::for_command(name, arguments).filter(|_| !is_contained(self.id.tid));
    }

    /// Records the effect of the thread's successful `call` of `rseq(2)`.
    pub(super) fn on_rseq(&mut self, call: &Syscall) {
        const UNREGISTER: u64 = 1;
        let [address, size, flags, signature, ..] = call.arguments;
        self.rseq = Rseq::default();
        if flags & UNREGISTER == 0 {
            self.rseq.address = address;
            self.rseq.size = size as u32;
            self.rseq.signature = signature as u32;
        }
    }

    /// Returns whether the thread runs a handler that has interrupted the vDSO.
    pub(crate) fn is_in_vdso_signal(&self) -> bool {
        self.vdso_signal.is_some()
    }

    /// Gives the thread the program's registers back, if they are set up for an extra call that
    /// continues a short read or write. That call must not have started.
    pub(super) fn cancel_short_transfer(&mut self) -> Result<()> {
        match self.short_transfer.take() {
            Some(transfer) => transfer.cancel(self.id),
            None => Ok(()),
        }
    }

    /// Tracks whether the thread is in a signal handler that has interrupted code in the `vdso`. A
    /// checkpoint must wait for such a handler, because it returns to code that differs between
    /// kernels. Call this at each `stop`.
    pub(super) fn update_vdso_signal(&mut self, stop: Stop, vdso: &Range<u64>) -> Result<()> {
        self.clear_vdso_signal_if_handled()?;
        // An earlier signal takes precedence, because its handler ends last.
        if self.vdso_signal.is_none()
            && let Stop::Signal(signal) = stop
        {
            let registers = ptrace::registers(self.id.tid).context(FOLLOW_HANDLER)?;
            if vdso.contains(&registers.instruction_pointer()) {
                self.vdso_signal = Some(signal);
            }
        }
        Ok(())
    }

    /// Clears `vdso_signal` if its handler has ended, or if it has none. The signal mask shows
    /// that, because a signal is blocked while its handler runs.
    fn clear_vdso_signal_if_handled(&mut self) -> Result<()> {
        if let Some(signal) = self.vdso_signal {
            let blocked = ptrace::signal_mask(self.id.tid).context(FOLLOW_HANDLER)?;
            if blocked & signal_bit(signal) == 0 {
                self.vdso_signal = None;
            }
        }
        Ok(())
    }

    /// Fails with `Error::Unsupported` if the paused thread will continue in the `vdso`, whose code
    /// a restore replaces with that of another kernel. The thread may be in that code now, or in a
    /// signal handler that returns to it. The messages name the vDSO's main use, reading a clock.
    pub(super) fn check_vdso(&mut self, vdso: &Range<u64>) -> Result<()> {
        // The pause has moved running threads out of the vDSO, but cannot move a suspended one.
        if self.is_suspended
            && ptrace::registers(self.id.tid)
                .is_ok_and(|registers| vdso.contains(&registers.instruction_pointer()))
        {
            return unsupported("was stopped by a signal while it was reading a clock");
        }

        self.clear_vdso_signal_if_handled()?;
        if self.vdso_signal.is_some() {
            let text = "is in a signal handler that has interrupted the reading of a clock";
            return unsupported(text);
        }
        Ok(())
    }
}
