//! Saves the handler one of the two system calls that examine a descriptor before a write.
//!
//! **Invariant**: if a grant for appends names a process as its [writer](plurix_undo::slot::WRITER),
//! that has no descriptor that could overwrite the file. The writer of any other grant can write no
//! other regular file, so a descriptor whose offset is the file's size need not be identified.
//!
//! The calls that open such descriptors stop, and clear the writers. Others can arrive through
//! sockets, so a grant also names the descriptor, and the handler still identifies it periodically.

use std::{fs, io};

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};

use crate::error::Result;
use crate::files::FileId;
use crate::sys::ptrace::Syscall;
use crate::tracer::task::Task;
use crate::tracer::{Events, Tasks, Tracee};

/// Maximum number of descriptors that are worth examining for one grant.
const DESCRIPTORS_MAX: usize = 128;

impl Events {
    /// Maintains the invariant before `call`. Returns `true` if the call needs nothing else.
    pub(in crate::tracer) fn check_writers(
        &mut self,
        tasks: &mut Tasks,
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        let [file, second, third, ..] = call.arguments.map(|it| it as c_int);
        let sets_flags = call.is_64_bit() && (call.number, second) == (SYS_fcntl, F_SETFL);
        let flags = match call.number {
            _ if !call.is_64_bit() => O_RDWR,
            SYS_creat | SYS_openat2 => O_RDWR,
            SYS_open => second,
            SYS_openat => third,
            _ => O_RDONLY,
        };
        let is_opening = flags & O_ACCMODE != 0;
        let metadata = || fs::metadata(format!("/proc/{}/fd/{file}", tracee.tid));
        let may_overwrite = is_opening && flags & O_APPEND == 0
            || sets_flags && metadata().is_ok_and(|it| it.is_file());
        tasks.get(tracee.tid).may_be_opening = is_opening;
        if is_opening {
            (self.fast_path.iter()).for_each(|it| it.grants.forget_only_file(tracee.pid as u64));
        }
        if may_overwrite {
            (self.fast_path.iter()).for_each(|it| it.grants.clear_writers());
        }
        if may_overwrite && sets_flags {
            // Other processes share the flags, and must not be examined before the change.
            self.complete_syscall(tracee.tid)?;
        }
        Ok(sets_flags)
    }

    /// Names the writer of a new grant for file `id`, after a write to `descriptor`.
    pub(in crate::tracer) fn name_writer(
        &self,
        tasks: &Tasks,
        tracee: Tracee,
        descriptor: u32,
        id: FileId,
    ) {
        let Some(shared) = &self.fast_path else {
            return;
        };
        let writer = u64::from(descriptor) << 32 | tracee.pid as u64;
        shared.grants.name_writer(id, writer, |is_append| {
            let is_opening = |it: &Task| it.id.pid == tracee.pid && it.may_be_opening;
            !tasks.iter().any(is_opening) && is_writer(tracee, id, is_append).unwrap_or(false)
        });
    }
}

/// Returns whether the descriptors of a process satisfy the invariant for a grant for file `id`.
fn is_writer(tracee: Tracee, id: FileId, is_append: bool) -> io::Result<bool> {
    let mut entries = fs::read_dir(format!("/proc/{}/fd", tracee.tid))?;
    for entry in entries.by_ref().take(DESCRIPTORS_MAX) {
        let entry = entry?;
        let metadata = fs::metadata(entry.path())?;
        let is_other = FileId::of(&metadata) != id;
        if !metadata.is_file() || is_other && is_append {
            continue;
        }
        let number = entry.file_name().to_string_lossy().parse().unwrap_or(-1);
        let flags = fcntl_getfl(tracee.descriptor(number)?)?;
        let overwrites = is_append && !flags.contains(OFlags::APPEND);
        if flags.intersects(OFlags::RWMODE) && (is_other || overwrites) {
            return Ok(false);
        }
    }
    Ok(entries.next().is_none())
}
