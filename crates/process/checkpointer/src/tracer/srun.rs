//! Replaces Slurm's `srun` by a *stand-in*, which starts the tasks of a step inside the job.
//!
//! A process that has just executed `srun` is made to execute the tracer's own program instead,
//! with the arguments `srun PATH ARGUMENTS`, where `PATH` names the real `srun`. If the stand-in
//! cannot run the step, it calls [`execute_real_srun`]. That step then counts as an
//! [outside command](super::outside_commands).

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use rustix::fs::OFlags;

use super::{Batch, Events, InitialStack, Process, Tracee};
use crate::container::is_contained;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys;

/// The first argument with which the tracer's own program must act as the stand-in.
pub const SRUN_COMMAND: &str = "srun";
/// The variable that marks an `srun` as real, and states why the stand-in has declined its step.
const REASON_VARIABLE: &str = "PLURIX_REAL_SRUN";

/// Executes the real `srun` at `path` in place of the stand-in. `reason` is shown to the user,
/// after "because". Returns only after an error.
pub fn execute_real_srun(path: &Path, arguments: &[OsString], reason: &str) -> io::Error {
    let mut command = std::process::Command::new(path);
    command.arg0(SRUN_COMMAND).args(arguments);
    command.env(REASON_VARIABLE, reason).exec()
}

/// Returns why the stand-in has left a step to the `srun` that has started with `stack`.
pub(super) fn reason_for_real_srun(stack: &InitialStack) -> Option<String> {
    let reason = stack.variable(REASON_VARIABLE)?;
    Some(String::from_utf8_lossy(reason).into_owned())
}

/// Makes `process`, which has just executed `srun` and has `stack`, execute the stand-in.
/// Returns normally if the real `srun` must run instead.
///
/// # Errors
/// [`Error::Gone`](crate::Error::Gone) on success, because the process then has another
/// program. The event for that is queued.
pub(super) fn replace_srun(
    events: &mut Events,
    process: &mut Process,
    stack: &InitialStack,
) -> Result<()> {
    // A container can neither reach the stand-in nor be expected to have its libraries.
    if is_contained(process.pid) || reason_for_real_srun(stack).is_some() {
        return Ok(());
    }
    let (Some(line), Some(environment)) = (stack.command_line(), stack.environment_address())
    else {
        return Ok(());
    };

    let real_srun = process.executable_path();
    let words = line
        .strip_suffix(b"\0")
        .unwrap_or(line)
        .split(|it| *it == 0);
    let arguments = ["plurix".as_ref(), SRUN_COMMAND.as_ref(), real_srun].into_iter();
    let arguments = arguments.chain(words.skip(1).map(OsStr::from_bytes));

    let mut batch = Batch::default();
    let mut pointers = Vec::from_iter(arguments.map(|it| batch.put_string(it)));
    pointers.push(0);
    // The program may lack the permission to follow this process's link itself.
    let own_executable = sys::open("/proc/self/exe", OFlags::PATH);
    let own_executable = own_executable.context("open the stand-in for srun")?;
    let program = batch.put_string(procfs::path_of(&own_executable));
    let pointers = batch.put(&pointers[..]);
    batch.try_call(libc::SYS_execve, &[program, pointers, environment]);
    events.run(Tracee::main(process.pid), &mut batch)
}
