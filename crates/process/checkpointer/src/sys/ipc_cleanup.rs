//! Removes a failed job's System V objects from the host's IPC namespace.
//!
//! Such objects outlive their processes. A restored job re-creates them in a namespace of its own,
//! so nothing else would remove the originals. The companion can be killed at any moment, so a
//! helper process waits for its end.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;

use libc::c_int;
use rustix::fs::{MemfdFlags, memfd_create};
use zerocopy::IntoBytes as _;

use super::ipc::Class;
use super::{check, namespaces};
use crate::procfs;

/// The index of an object's class in [`Class::ALL`], and its id.
type Entry = [c_int; 2];

/// The helper process. It removes the listed objects when this handle is dropped, or when this
/// process ends.
#[derive(Debug)]
pub(crate) struct IpcCleanup {
    entries: File,
    _keep_alive: PipeWriter,
}

impl IpcCleanup {
    /// Forks the helper, with an empty list.
    pub(crate) fn start() -> io::Result<Self> {
        let entries = File::from(memfd_create("ipc-objects", MemfdFlags::CLOEXEC)?);
        let (parent_exit, keep_alive) = io::pipe()?;
        let mut unneeded = Vec::from_iter(procfs::ids_in("/proc/self/fd"));
        unneeded.retain(|number| ![entries.as_raw_fd(), parent_exit.as_raw_fd()].contains(number));

        // SAFETY: the child only makes system calls.
        if check(unsafe { libc::fork() })? == 0 {
            for number in unneeded {
                // SAFETY: the child neither uses nor drops these descriptors.
                unsafe { libc::close(number) };
            }
            let status = run_helper(parent_exit, &entries).is_err().into();
            // SAFETY: the child must not run the parent's exit handlers.
            unsafe { libc::_exit(status) }
        }
        Ok(Self {
            entries,
            _keep_alive: keep_alive,
        })
    }

    /// Replaces the list by `objects`, each with its id.
    pub(crate) fn set(&self, objects: impl Iterator<Item = (Class, c_int)>) -> io::Result<()> {
        let entries: Vec<Entry> = objects.map(|(class, id)| [class as c_int, id]).collect();
        self.entries.write_all_at(entries.as_bytes(), 0)?;
        self.entries.set_len(entries.as_bytes().len() as u64)
    }
}

/// Waits until the pipe `parent_exit` is closed, and removes the objects in the file `entries`.
fn run_helper(mut parent_exit: PipeReader, mut entries: &File) -> io::Result<()> {
    // Survive the signals to the companion's process group, and those of a scheduler.
    namespaces::set_signal_mask(!0)?;
    rustix::process::setpgid(None, None)?;
    while parent_exit.read(&mut [0])? > 0 {}

    let mut entry = Entry::default();
    while entries.read_exact(entry.as_mut_bytes()).is_ok() {
        let [class, id] = entry;
        // The job may have removed the object itself.
        let _ = Class::ALL[class as usize].remove(id);
    }
    Ok(())
}
