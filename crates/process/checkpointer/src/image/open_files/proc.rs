//! The files of a process in `/proc`, and the job's namespaces. A restore opens their paths again.
//!
//! The *job* is the tree of processes that is checkpointed. The *companion* is the process that
//! runs this code and supervises the job.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use libc::{O_CLOEXEC, O_PATH};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile, RESTORE, STATUS_FLAGS, is_of_process};
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::descriptors::with_dying_child;
use crate::sys::namespaces::is_isolated;
use crate::tracer::Target;
use crate::tracer::translation::{map_proc_path, restored as restored_id};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Proc {
    Existing(PathBuf),
    /// The process has been reaped, so every access fails.
    Reaped {
        is_directory: bool,
    },
}

/// Returns whether `id` is a process or thread that a restore does not re-create: one outside the
/// job, or a thread of the companion (the job's supervisor) other than its main thread.
pub(super) fn is_foreign(id: Pid) -> bool {
    let companion = std::process::id() as Pid;
    // `/proc` shows this id for a process in another PID namespace.
    if id == 0 {
        return true;
    }
    // The restored job has a companion too, which takes the place of this one.
    if id == companion {
        return false;
    }
    // An id that no longer exists counts as a reaped process of the job.
    let Some((process, _parent)) = procfs::process_and_parent(id) else {
        return false;
    };
    // This is another thread of the companion.
    if process == companion {
        return true;
    }
    // If the job has its own PID namespace, no outside process is visible.
    let is_in_job = is_isolated() || procfs::processes().contains(&process);
    !is_in_job
}

/// Returns whether a numeric component of `path`, which is in `/proc`, [is foreign](is_foreign).
fn has_foreign_id(path: &Path) -> bool {
    let mut ids = path.iter().filter_map(|it| it.to_str()?.parse().ok());
    ids.any(is_foreign)
}

/// If `file` is a namespace of process `pid`, returns its link in `/proc/PID/ns`.
fn namespace_link(file: &OpenFile, pid: Pid) -> Option<PathBuf> {
    // `/proc` shows a namespace as a label such as `net:[4026531840]`.
    let (kind, _inode) = file.path.to_str()?.split_once(":[")?;
    let link = format!("/proc/{pid}/ns/{kind}");
    (fs::read_link(&link).ok()? == file.path).then(|| link.into())
}

impl Kind for Proc {
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool> {
        Ok(is_of_process(&file.path) || namespace_link(file, process.pid).is_some())
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let path = namespace_link(file, process.pid).unwrap_or_else(|| file.path.clone());
        match Self::describe(path, &file.metadata, file.flags() & STATUS_FLAGS) {
            Some(entry) => Ok(entry),
            None => file.refuse(),
        }
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        self.open(context.flags).context(RESTORE)
    }
}

impl Proc {
    /// Describes an open `path` in `/proc/PID`, so that a restore can open it again with `flags`.
    /// Returns `None` if that is impossible, for example because the path names a process outside
    /// the job.
    pub(crate) fn describe(path: PathBuf, metadata: &fs::Metadata, flags: i32) -> Option<Self> {
        // A symbolic link, opened with `O_PATH | O_NOFOLLOW`, is not supported.
        if metadata.is_symlink() {
            return None;
        }
        // An entry of `fdinfo` exists only with its descriptor, which may be restored after it.
        if path.parent()?.ends_with("fdinfo") {
            return None;
        }
        if has_foreign_id(&path) {
            return None;
        }

        if !path.exists() {
            // The path has vanished with its process.
            let is_directory = metadata.is_dir();
            return Some(Self::Reaped { is_directory });
        }
        let can_open = open(&path, flags).is_ok();
        can_open.then_some(Self::Existing(path))
    }

    /// Opens the saved path in `/proc`, with its ids translated to those of the restored processes.
    /// If the path's process had been reaped, opens an entry of a temporary child and reaps it.
    pub(crate) fn open(&self, flags: i32) -> io::Result<OwnedFd> {
        match self {
            Self::Existing(path) => open(&map_proc_path("".as_ref(), path, restored_id), flags),
            Self::Reaped { is_directory } => with_dying_child(0, |id| {
                // Any entry of the right type will do, because every later access fails.
                let name = if *is_directory { "" } else { "stat" };
                open(format!("/proc/{id}/{name}").as_ref(), flags & O_PATH)
            }),
        }
    }
}

fn open(path: &Path, flags: i32) -> io::Result<OwnedFd> {
    let flags = OFlags::from_bits_retain((flags | O_CLOEXEC) as u32);
    Ok(rustix::fs::open(path, flags, 0.into())?)
}
