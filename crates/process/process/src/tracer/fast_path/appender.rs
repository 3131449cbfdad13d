//! Saves the handler the system call that checks a descriptor for `O_APPEND`.
//!
//! **Invariant**: the process that a grant names as its [appender](plurix_undo::slot::APPENDER) has
//! no descriptor that could overwrite the file. The calls that can produce one stop, and clear all
//! appenders. A grant also names the descriptor, because others can arrive through sockets.

use std::fs;
use std::io;

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};

use crate::error::Result;
use crate::files::FileId;
use crate::sys::ptrace::Syscall;
use crate::tracer::{Events, Tasks, Tracee};

/// Maximum number of descriptors that are worth examining for one grant.
const DESCRIPTORS_MAX: usize = 128;

impl Events {
    /// Maintains the invariant before `call`. Returns `true` if the call needs nothing else.
    pub(in crate::tracer) fn check_appenders(
        &mut self,
        tasks: &mut Tasks,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        let [file, second, third, ..] = call.arguments.map(|it| it as c_int);
        let overwrites = |flags| flags & O_ACCMODE != 0 && flags & O_APPEND == 0;
        let sets_flags = call.is_64_bit() && (call.number, second) == (SYS_fcntl, F_SETFL);
        let may_overwrite = match call.number {
            _ if !call.is_64_bit() => true,
            SYS_creat | SYS_openat2 => true,
            SYS_open => overwrites(second),
            SYS_openat => overwrites(third),
            _ => {
                sets_flags
                    && fs::metadata(format!("/proc/{}/fd/{file}", tracee.tid))
                        .is_ok_and(|it| it.is_file())
            }
        };
        tasks.get(tracee.tid).may_be_opening = may_overwrite && !sets_flags;
        if may_overwrite {
            (self.fast_path.iter()).for_each(|it| it.grants.clear_appenders());
        }
        if may_overwrite && sets_flags {
            // Other processes share the flags, and must not be examined before the change.
            self.complete_syscall(tracee.tid)?;
        }
        Ok(sets_flags)
    }

    /// Names the appender of a new grant for file `id`, after a write to `descriptor`.
    pub(in crate::tracer) fn name_appender(
        &self,
        tasks: &Tasks,
        tracee: Tracee,
        descriptor: u32,
        id: FileId,
    ) {
        let Some(shared) = &self.fast_path else {
            return;
        };
        shared.grants.name_appender(id, || {
            let is_opening = tasks
                .iter()
                .any(|it| it.id.pid == tracee.pid && it.may_be_opening);
            (!is_opening && only_appends(tracee, id).unwrap_or(false))
                .then_some(u64::from(descriptor) << 32 | tracee.pid as u64)
        });
    }
}

fn only_appends(tracee: Tracee, id: FileId) -> io::Result<bool> {
    let mut entries = fs::read_dir(format!("/proc/{}/fd", tracee.tid))?;
    for entry in entries.by_ref().take(DESCRIPTORS_MAX) {
        let entry = entry?;
        if FileId::of(&fs::metadata(entry.path())?) == id {
            let number = entry.file_name().to_string_lossy().parse().unwrap_or(-1);
            let flags = fcntl_getfl(tracee.descriptor(number)?)?;
            if flags.intersects(OFlags::RWMODE) && !flags.contains(OFlags::APPEND) {
                return Ok(false);
            }
        }
    }
    Ok(entries.next().is_none())
}
