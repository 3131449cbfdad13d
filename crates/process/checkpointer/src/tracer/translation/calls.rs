//! Replaces the arguments of a system call, and restores them when it returns.
//!
//! A job that was restored without namespaces keeps its former, *visible* ids and clocks. The
//! kernel executes each call with the *real* ones.

use std::io;

use libc::*;
use zerocopy::{Immutable, IntoBytes};

use super::{clock_offsets, ids, paths, shifts_clocks, translates_ids};
use crate::error::{Context as _, Result};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::reserved::{ARGUMENT_BYTES, ARGUMENTS};
use crate::tracer::{Processes, Tasks, Tracee};

const ACTION: &str = "translate a system call";

/// What becomes of a system call of a restored program.
#[derive(Debug, Clone, Copy)]
pub(in crate::tracer) enum Translation {
    /// The kernel executes this call, which may be the original one.
    Execute(Syscall),
    /// The call is skipped, and has this result.
    Return(i64),
}

/// A system call whose arguments or results are translated.
#[derive(Debug, Clone, Copy)]
pub(in crate::tracer) struct Translated {
    pub(super) tracee: Tracee,
    pub(super) original: Syscall,
    /// The call as the kernel executes it.
    pub(super) real: Syscall,
    /// The address of the thread's buffer for an argument in memory.
    buffer: u64,
}

impl Translated {
    /// Copies `value` to this call's `buffer` in the program's address space, and points the real
    /// argument `index` to that copy. Fails with `ENAMETOOLONG` if the value, such as a long path,
    /// does not fit.
    pub(super) fn point_argument_to<T>(&mut self, index: usize, value: &T) -> io::Result<()>
    where
        T: IntoBytes + Immutable + ?Sized,
    {
        if size_of_val(value) > ARGUMENT_BYTES as usize {
            return Err(io::Error::from_raw_os_error(ENAMETOOLONG));
        }
        self.real.arguments[index] = self.buffer;
        self.tracee.write(self.buffer, value)
    }

    /// Sets each register whose argument the translation changes to its value in `call`.
    fn set_arguments(&self, call: &Syscall) -> Result<()> {
        for (index, value) in call.arguments.into_iter().enumerate() {
            if self.original.arguments[index] != self.real.arguments[index] {
                ptrace::set_argument(self.tracee.tid, index, value).context(ACTION)?;
            }
        }
        Ok(())
    }

    /// Returns whether the thread must stop again when the call returns, to have its arguments
    /// restored or its results converted.
    fn needs_exit_stop(&self) -> bool {
        let is_changed = self.real.arguments != self.original.arguments;
        let returns_id_or_time =
            ids::outputs_id(&self.original) || self.original.number == SYS_clock_gettime;
        is_changed || returns_id_or_time
    }

    /// Gives the thread its own arguments back, which the kernel needs to restart the call.
    pub(in crate::tracer) fn restore_arguments(&self) -> Result<()> {
        self.set_arguments(&self.original)
    }

    /// Converts the ids and times that a call has returned, in its `result` and in the program's
    /// memory, from the kernel's to those that the restored job knows (`visible`).
    pub(in crate::tracer) fn convert_results(&self, result: i64) -> Result<()> {
        // Convert the time and the ids in memory. A failure is harmless: it means that the program
        // has unmapped that memory meanwhile.
        let _ = clock_offsets::correct_time(self, result)
            .and_then(|()| ids::correct_outputs(self.tracee, &self.original, result));

        let visible_result = ids::visible_result(&self.original, result);
        if visible_result != result {
            // The call has returned already, so this only replaces its result.
            ptrace::skip_syscall(self.tracee.tid, visible_result).context(ACTION)?;
        }
        Ok(())
    }
}

/// Converts the process ids, deadlines and `/proc` paths in a `call` that `tracee` is about to
/// start, from those that the job knows to the kernel's. They differ after a restore on a host
/// without namespaces.
///
/// Changes the thread's registers, and returns the call as the kernel will execute it. If the
/// tracer can answer the call itself, or the conversion fails, returns the call's result
/// instead.
pub(in crate::tracer) fn translate(
    tasks: &mut Tasks,
    processes: &mut Processes,
    tracee: Tracee,
    call: Syscall,
) -> Result<Translation> {
    let needs_translation = translates_ids() || shifts_clocks();
    // 32-bit calls have other numbers, which the conversions do not know.
    if !needs_translation || !call.is_64_bit() {
        return Ok(Translation::Execute(call));
    }
    // Answer the calls that only ask for the caller's id, such as `getpid` or a `readlink` of
    // `/proc/self`.
    if let Some(result) = ids::emulate(tracee, &call).or_else(|| paths::emulate(tracee, &call)) {
        return Ok(Translation::Return(result));
    }

    // `real` starts as a copy of the call, is converted, and is then written to the registers.
    let mut translated = Translated {
        tracee,
        original: call,
        real: call,
        buffer: argument_buffer(tasks, tracee),
    };
    if let Err(error) = convert_arguments(tasks, processes, &mut translated) {
        let number = error.raw_os_error().unwrap_or(EFAULT);
        return Ok(Translation::Return(-i64::from(number)));
    }
    translated.set_arguments(&translated.real)?;

    // A thread that has a `translated` call stops at its exit.
    tasks.get(tracee.tid).translated = translated.needs_exit_stop().then_some(translated);
    Ok(Translation::Execute(translated.real))
}

/// Derives the real arguments of `call` from the original ones.
fn convert_arguments(
    tasks: &mut Tasks,
    processes: &mut Processes,
    call: &mut Translated,
) -> io::Result<()> {
    let script = &tasks.get(call.tracee.tid).script;
    // If the tracer has redirected this call to its copy of a script, the `/proc` path has a real
    // id already, which must not be converted.
    let is_opening_script_copy = script.as_ref().is_some_and(|it| it.is_opening());
    if !is_opening_script_copy {
        paths::convert_path(call, &processes.get(call.tracee.pid).executable)?;
    }
    clock_offsets::convert_deadline(call)?;
    ids::convert_arguments(call)
}

/// Returns the address of a buffer, in the tracer's part of the process's memory, for one converted
/// argument of `tracee`. Prefers a buffer that no call in progress uses.
fn argument_buffer(tasks: &Tasks, tracee: Tracee) -> u64 {
    let in_progress = || tasks.iter().filter_map(|it| it.translated.as_ref());
    let is_free = |buffer: &u64| in_progress().all(|call| call.buffer != *buffer);
    if let Some(free) = ARGUMENTS.step_by(ARGUMENT_BYTES as usize).find(is_free) {
        return free;
    }
    // All are busy, so the thread id selects one to share. The kernel copies an argument when the
    // call starts, so a blocked call no longer needs its buffer.
    let offset = tracee.tid as u64 * ARGUMENT_BYTES % (ARGUMENTS.end - ARGUMENTS.start);
    ARGUMENTS.start + offset
}
