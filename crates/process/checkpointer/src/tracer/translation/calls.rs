//! Replaces the arguments of a system call, and restores them when it returns.

use std::io;

use libc::*;
use zerocopy::{Immutable, IntoBytes};

use super::{clocks, ids, is_active, paths, shifts_clocks};
use crate::error::{Context as _, Result};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::inject::{ARGUMENT_BYTES, ARGUMENTS};
use crate::tracer::{ProcessTree, Tracee};

const ACTION: &str = "translate a system call";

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
    /// Makes argument `index` point to `value`.
    pub(super) fn replace<T>(&mut self, index: usize, value: &T) -> io::Result<()>
    where
        T: IntoBytes + Immutable + ?Sized,
    {
        if size_of_val(value) > ARGUMENT_BYTES as usize {
            return Err(io::Error::from_raw_os_error(ENAMETOOLONG));
        }
        self.real.arguments[index] = self.buffer;
        self.tracee.write(self.buffer, value)
    }

    /// Stores the arguments that differ between the two calls, from `call`, in the registers.
    fn set_arguments(&self, call: &Syscall) -> Result<()> {
        let changed = (0..6).filter(|it| self.original.arguments[*it] != self.real.arguments[*it]);
        let mut values = changed.map(|it| (it, call.arguments[it]));
        (values.try_for_each(|(index, value)| ptrace::set_argument(self.tracee.tid, index, value)))
            .context(ACTION)
    }

    /// Gives the thread its own arguments back, which the kernel needs to restart the call.
    pub(in crate::tracer) fn restore_arguments(&self) -> Result<()> {
        self.set_arguments(&self.original)
    }

    /// Translates the `result` of the call, and what it has written to memory.
    pub(in crate::tracer) fn finish(&self, result: i64) -> Result<()> {
        // The program may have unmapped the memory meanwhile.
        let _ = clocks::after(self, result).and_then(|()| ids::correct_outputs(self, result));
        match ids::visible_result(&self.original, result) {
            visible if visible == result => Ok(()),
            visible => ptrace::skip_syscall(self.tracee.tid, visible).context(ACTION),
        }
    }
}

impl ProcessTree {
    /// Converts the arguments of a selected `call`. Returns its result instead if that is known.
    pub(in crate::tracer) fn translate(
        &mut self,
        tracee: Tracee,
        call: Syscall,
    ) -> Result<Result<Syscall, i64>> {
        if !(is_active() || shifts_clocks()) || !call.is_64_bit() {
            return Ok(Ok(call));
        }
        if let Some(result) = ids::emulate(tracee, &call).or_else(|| paths::emulate(tracee, &call))
        {
            return Ok(Err(result));
        }
        // The kernel copies an argument when the call starts, so only a few buffers are needed.
        let translated = || self.tasks.iter().filter_map(|it| it.translated.as_ref());
        let is_free = |buffer: &u64| translated().all(|it| it.buffer != *buffer);
        let buffer = ARGUMENTS.step_by(ARGUMENT_BYTES as usize).find(is_free);
        let fallback = ARGUMENTS.start
            + tracee.tid as u64 * ARGUMENT_BYTES % (ARGUMENTS.end - ARGUMENTS.start);
        let mut translated = Translated {
            tracee,
            original: call,
            real: call,
            buffer: buffer.unwrap_or(fallback),
        };
        let (task, program) = (self.tasks.get(tracee.tid), self.processes.get(tracee.pid));
        let converted = (|| {
            // The path of a script's copy has the companion's real id.
            if !task.script.as_ref().is_some_and(|it| it.is_opening()) {
                paths::before(&mut translated, &program.executable)?;
            }
            clocks::before(&mut translated)?;
            ids::before(&mut translated)
        })();
        if let Err(error) = converted {
            return Ok(Err(-i64::from(error.raw_os_error().unwrap_or(EFAULT))));
        }
        translated.set_arguments(&translated.real)?;
        let is_changed = translated.real.arguments != call.arguments;
        let has_result = ids::has_result(&call) || call.number == SYS_clock_gettime;
        task.translated = (is_changed || has_result).then_some(translated);
        Ok(Ok(translated.real))
    }
}
