//! Gets a thread out of the vDSO for a checkpoint, because that code differs between kernels.
//!
//! The thread is resumed and interrupted again until it stops elsewhere. It cannot be
//! single-stepped in general, because a clock is read again whenever the kernel has updated it.

use std::ops::Range;
use std::time::Duration;

use super::{Events, Tracee};
use crate::arch::Registers;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Pid};

const RUN_TIME_MIN: Duration = Duration::from_micros(10);
const RUN_TIME_MAX: Duration = Duration::from_millis(20);
/// Maximum number of instructions from a system call in the vDSO to the return of its function.
const STEPS_MAX: usize = 64;
const ACTION: &str = "move a thread out of the vDSO";

/// Chooses how long a thread runs between two attempts to stop it outside the vDSO.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// The registers at the latest stop in the vDSO.
    previous: Option<Registers>,
    /// The time for which the thread was then resumed.
    run_time: Duration,
}

impl Backoff {
    /// Returns how long a thread that has stopped in the vDSO with `registers` should run before
    /// the next attempt to stop it outside. Unchanged registers mean that the thread was not even
    /// scheduled during the previous attempt, so the time grows.
    pub(crate) fn next(&mut self, registers: Registers) -> Duration {
        let is_stuck = self.previous.is_some_and(|previous| {
            previous.instruction_pointer() == registers.instruction_pointer()
                && previous.has_same_values(&registers)
        });
        self.previous = Some(registers);
        self.run_time = if is_stuck {
            RUN_TIME_MAX.min(4 * self.run_time)
        } else {
            RUN_TIME_MIN
        };
        self.run_time
    }
}

/// Single-steps a thread that has completed a system call in the `vdso`, and returns whether it has
/// left that code, in which a checkpoint cannot capture it.
///
/// Interrupting the thread again would not do: if it keeps making a traced call, as `clock` does,
/// the interrupt always takes effect at that call.
pub(super) fn step_out(events: &mut Events, tracee: Tracee, vdso: &Range<u64>) -> Result<bool> {
    const TRAP: u64 = sys::signal_bit(libc::SIGTRAP);
    let tid = tracee.tid;
    let status = procfs::status(tid)?;
    // Each step raises a SIGTRAP, which would consume a pending one, and reset the action of an
    // ignored one. Give up rather than change what the program sees.
    if (status.sigpnd | status.shdpnd | status.sigign) & TRAP != 0 {
        return Ok(false);
    }

    // Block all signals, so that no handler runs. SIGTRAP is exempt, because the kernel would reset
    // its action if a step raised it while it is blocked.
    let program_mask = ptrace::signal_mask(tid).context(ACTION)?;
    ptrace::set_signal_mask(tid, !TRAP).context(ACTION)?;
    let outcome = step_until_outside(events, tid, vdso)?;
    ptrace::set_signal_mask(tid, program_mask).context(ACTION)?;
    if outcome.has_discarded_sigstop {
        sys::kill(tracee.pid, libc::SIGSTOP).context(ACTION)?;
    }
    Ok(outcome.has_left_vdso)
}

#[derive(Default)]
struct SteppingOutcome {
    has_left_vdso: bool,
    /// Whether a SIGSTOP has arrived, which cannot be blocked. It must be sent again.
    has_discarded_sigstop: bool,
}

/// Single-steps thread `tid` until it has left the `vdso`, but at most [`STEPS_MAX`] times. All
/// signals except SIGTRAP must be blocked.
fn step_until_outside(events: &mut Events, tid: Pid, vdso: &Range<u64>) -> Result<SteppingOutcome> {
    let mut outcome = SteppingOutcome::default();
    let mut steps = 0;
    while steps < STEPS_MAX && !outcome.has_left_vdso {
        ptrace::step(tid).context(ACTION)?;
        match events.wait_for(tid)? {
            Stop::Signal(libc::SIGSTOP) => outcome.has_discarded_sigstop = true,
            // This is the SIGTRAP of a completed step.
            Stop::Signal(_) => {
                steps += 1;
                let registers = ptrace::registers(tid).context(ACTION)?;
                outcome.has_left_vdso = !vdso.contains(&registers.instruction_pointer());
            }
            // Any other stop has preceded the step, so retry.
            _ => {}
        }
    }
    Ok(outcome)
}
