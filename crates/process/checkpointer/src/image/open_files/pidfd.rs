//! Descriptors that refer to a process or a thread.
//!
//! The *job* is the tree of processes that is checkpointed. A restore may give them other ids.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::OFlags;
use rustix::process::{PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE, proc, reopen_through_proc};
use crate::error::{Context as _, Result, unsupported};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::descriptors::{PIDFD_GET_INFO, with_dying_child};
use crate::tracer::Target;
use crate::tracer::translation::restored as restored_id;

const PIDFS_MAGIC: u64 = 0x5049_4446;
const PIDFD_INFO_EXIT: i32 = 8;
const PIDFD_THREAD: i32 = libc::O_EXCL;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Pidfd {
    /// The id, and the flags for `pidfd_open(2)`.
    Existing(Pid, i32),
    Reaped {
        /// The wait status, which Linux retains since 6.15.
        status: i32,
        /// Whether the inode identifies the process, as it does since Linux 6.9.
        has_inode: bool,
    },
}

/// Returns the wait status of the reaped process of `pidfd`, or 0 if the kernel does not report it.
fn exit_status(pidfd: &File) -> i32 {
    // A `struct pidfd_info` starts with a mask of the requested fields, and ends with the status.
    let mut request = [0; 16];
    request[0] = PIDFD_INFO_EXIT;
    let [.., status] = PIDFD_GET_INFO.call(pidfd, request).unwrap_or_default();
    status
}

/// Returns whether `pidfd` is on pidfs, where each process has its own inode, by which programs can
/// compare pidfds.
fn is_on_pidfs(pidfd: &File) -> bool {
    rustix::fs::fstatfs(pidfd).is_ok_and(|it| it.f_type as u64 == PIDFS_MAGIC)
}

impl Kind for Pidfd {
    fn state_is_in_inode(&self) -> bool {
        matches!(*self, Self::Reaped { has_inode, .. } if has_inode)
    }

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[pidfd]" || file.path.to_string_lossy().starts_with("pidfd:"))
    }

    /// Saves which process the pidfd `file` refers to, or that process's exit status if it has been
    /// reaped. Refuses a pidfd for a process outside the job, which a restore cannot re-create.
    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        // The field is -1, which does not parse, if the process has been reaped.
        let Some(id) = procfs::field(&file.info, "Pid", 10).map(|it| it as Pid) else {
            let pidfd = file.duplicate().context(CAPTURE)?;
            return Ok(Self::Reaped {
                status: exit_status(&pidfd),
                has_inode: is_on_pidfs(&pidfd),
            });
        };
        if proc::is_foreign(id) {
            return unsupported("has a pidfd for a process outside the job open");
        }
        Ok(Self::Existing(id, file.flags() & PIDFD_THREAD))
    }

    /// Opens a pidfd for the restored process. For a reaped one, a temporary child that exits with
    /// the same status stands in.
    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        let open = |id, flags| {
            let id = rustix::process::Pid::from_raw(id).ok_or(io::ErrorKind::InvalidData)?;
            Ok(pidfd_open(id, PidfdFlags::from_bits_retain(flags as u32))?)
        };
        match *self {
            Self::Existing(id, flags) => open(restored_id(id), flags),
            // The child is reaped as soon as its pidfd is open.
            Self::Reaped { status, .. } => with_dying_child(status, |id| open(id, 0)),
        }
        .context(RESTORE)
    }

    fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
        // Not all kernels can open a pidfd through `/proc`.
        reopen_through_proc(file, flags).or_else(|_| file.try_clone())
    }
}
