//! Starts an untraced process that works for the job, and ends with the companion.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};

use super::{Pid, namespaces};

/// Runs `command` as a child of the calling thread, whose event loop receives its exit. All signals
/// are blocked, so that the child outlives a scheduler's SIGTERM until the final checkpoint.
pub(crate) fn spawn(mut command: Command) -> io::Result<Pid> {
    let prepare = || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        namespaces::set_signal_mask(!0)
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(prepare) };
    Ok(command.spawn()?.id() as Pid)
}
