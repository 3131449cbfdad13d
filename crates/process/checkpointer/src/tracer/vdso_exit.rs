//! Gets a thread out of the vDSO for a checkpoint, because that code differs between kernels.
//!
//! The thread is resumed and interrupted again until it stops elsewhere. It cannot be
//! single-stepped in general, because a clock is read again whenever the kernel has updated it.

use std::ops::Range;
use std::time::Duration;

use super::{Events, Tracee};
use crate::arch::Registers;
use crate::error::{Context as _, Result};
use crate::sys::ptrace::{self, Stop};
use crate::{procfs, sys};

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
    /// Returns how long to resume a thread that has stopped with `registers`. The time grows while
    /// the thread does not advance, because it has not been scheduled.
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

/// Single-steps a thread that has completed a system call in the `vdso`, and returns whether it
/// has left. A thread that repeats a traced call, such as `clock`, would never stop elsewhere.
pub(super) fn step_out(events: &mut Events, tracee: Tracee, vdso: &Range<u64>) -> Result<bool> {
    const TRAP: u64 = sys::signal_bit(libc::SIGTRAP);
    let tid = tracee.tid;
    let status = procfs::status(tid)?;
    // A step would consume a pending SIGTRAP, and reset the action of an ignored or blocked one.
    if (status.sigpnd | status.shdpnd | status.sigign) & TRAP != 0 {
        return Ok(false);
    }
    let mask = ptrace::signal_mask(tid).context(ACTION)?;
    ptrace::set_signal_mask(tid, !TRAP).context(ACTION)?;
    let mut steps = 0;
    let mut has_left = false;
    let mut was_suspended = false;
    while steps < STEPS_MAX && !has_left {
        ptrace::step(tid).context(ACTION)?;
        match events.wait_for(tid)? {
            Stop::Signal(libc::SIGSTOP) => was_suspended = true,
            Stop::Signal(_) => {
                steps += 1;
                let registers = ptrace::registers(tid).context(ACTION)?;
                has_left = !vdso.contains(&registers.instruction_pointer());
            }
            _ => {}
        }
    }
    ptrace::set_signal_mask(tid, mask).context(ACTION)?;
    if was_suspended {
        sys::kill(tracee.pid, libc::SIGSTOP).context(ACTION)?;
    }
    Ok(has_left)
}
