//! The temporary process in which a restore assembles a container.
//!
//! A scaffold is in the container's user namespace. It has a mount namespace of its own, whose
//! *staging directory* provides everything that the container's mounts are made of:
//!
//! ```text
//!   /tmp/host     the root directory of the host, with all of its mounts
//!   /tmp/0, …     the private file systems
//!   /tmp/root     empty; the mount point for the root directory of a view
//! ```
//!
//! A `Batch` is a list of system calls that a stopped process is made to run.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use libc::*;

use super::ACTION;
use super::namespaces::IdMaps;
use crate::container::{Namespace, nested_ids};
use crate::error::{Context as _, Error, Result};
use crate::image::tree::exit_and_reap;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, ProcessTree, Tracee, fork_with_id, fork_with_nested_id};

const STAGING: &str = "/tmp";
const HOST: &str = "/tmp/host";
pub(super) const NEW_ROOT: &str = "/tmp/root";

#[derive(Debug)]
pub(super) struct Scaffold {
    pid: Pid,
    /// An id that no restored process needs.
    spare_id: Pid,
    /// Whether the container has a user namespace of its own.
    has_user_namespace: bool,
}

impl Scaffold {
    /// Forks a scaffold with the id `own_id` from the empty first process of `tree`. With `ids`, it
    /// creates a user namespace.
    pub(super) fn start(
        tree: &mut ProcessTree,
        own_id: Pid,
        spare_id: Pid,
        ids: Option<&IdMaps>,
    ) -> Result<Self> {
        let first = tree.id();
        let events = &mut tree.events;
        // As a child of this process, the scaffold leaves no trace in the job.
        let pid = fork_with_id(events, first, CLONE_PARENT, own_id)?;
        let scaffold = Self {
            pid,
            spare_id,
            has_user_namespace: ids.is_some(),
        };
        if let Some(ids) = ids {
            ids.create_namespace(events, pid)?;
        }

        let mut batch = Batch::default();
        batch.call(ACTION, SYS_unshare, &[CLONE_NEWNS as u64]);
        add_mount(&mut batch, "", "/", "", MS_REC | MS_SLAVE, "");
        add_mount(&mut batch, "tmpfs", STAGING, "tmpfs", 0, "");
        // This keeps the staging directory from hiding the host's `/tmp` in the copy below.
        add_mount(&mut batch, "", STAGING, "", MS_UNBINDABLE, "");
        for directory in [HOST, NEW_ROOT] {
            let arguments = [AT_FDCWD as u64, batch.put_string(directory), 0o700];
            batch.call(ACTION, SYS_mkdirat, &arguments);
        }
        add_mount(&mut batch, "/", HOST, "", MS_BIND | MS_REC, "");
        events.run(scaffold.tracee(), &mut batch)?;
        Ok(scaffold)
    }

    pub(super) fn tracee(&self) -> Tracee {
        Tracee::main(self.pid)
    }

    /// Returns the scaffold's path of the private file system with `index`.
    pub(super) fn file_system(index: usize) -> PathBuf {
        Path::new(STAGING).join(index.to_string())
    }

    /// Returns the scaffold's path of the host's file with the canonical `path`.
    pub(super) fn host_file(path: &Path) -> PathBuf {
        below(HOST, path)
    }

    /// Returns the path through which this process reaches the scaffold's `path`.
    pub(super) fn reach(&self, path: &Path) -> PathBuf {
        below(format!("/proc/{}/root", self.pid), path)
    }

    /// Moves process `pid` into the container's user namespace, if that is not the job's.
    pub(super) fn share_user_namespace(&self, events: &mut Events, pid: Pid) -> Result<()> {
        if !self.has_user_namespace {
            return Ok(());
        }
        join(events, pid, Namespace::User, self.pid)
    }

    /// Gives process `pid` a copy of the scaffold's mount namespace.
    pub(super) fn copy_mounts(&self, events: &mut Events, pid: Pid) -> Result<()> {
        join(events, pid, Namespace::Mount, self.pid)?;
        let mut batch = Batch::default();
        batch.call(ACTION, SYS_unshare, &[CLONE_NEWNS as u64]);
        events.run(Tracee::main(pid), &mut batch)
    }

    /// Gives `parent` a child with the id `init` and with `exit_signal`, as the first process of a
    /// new PID namespace that the container's user namespace owns.
    ///
    /// `parent` itself may have to stay outside that user namespace, and could not leave it again.
    /// A temporary sibling of the new process therefore joins it and makes the call.
    pub(super) fn fork_init(
        &self,
        events: &mut Events,
        parent: Pid,
        init: Pid,
        exit_signal: c_int,
    ) -> Result<Pid> {
        // With `CLONE_PARENT`, the new process gets the exit signal of its creator.
        let sibling = fork_with_id(events, parent, exit_signal, self.spare_id)?;
        self.share_user_namespace(events, sibling)?;
        let flags = CLONE_PARENT | CLONE_NEWPID;
        fork_with_nested_id(events, sibling, flags, init, nested_ids::INIT)?;
        exit_and_reap(events, sibling, parent)?;
        Ok(init)
    }

    pub(super) fn end(self, events: &mut Events) -> Result<()> {
        sys::kill(self.pid, SIGKILL).context(ACTION)?;
        match events.wait_for_exit(self.pid) {
            // The dying process may refuse to be resumed.
            Ok(()) | Err(Error::Gone) => Ok(()),
            error => error,
        }
    }
}

/// Returns the absolute `path` as it is named if the root directory is mounted at `directory`.
pub(super) fn below(directory: impl AsRef<Path>, path: &Path) -> PathBuf {
    let components = path.iter().skip(1);
    directory.as_ref().iter().chain(components).collect()
}

/// Makes the stopped process `pid` join the namespace of the given `kind` that process `member`
/// has.
pub(super) fn join(events: &mut Events, pid: Pid, kind: Namespace, member: Pid) -> Result<()> {
    let number = open_in(events, pid, &kind.link(member), O_RDONLY)?;
    let mut batch = Batch::default();
    batch.call(ACTION, SYS_setns, &[number]);
    batch.call(ACTION, SYS_close, &[number]);
    events.run(Tracee::main(pid), &mut batch)
}

/// Makes the stopped process `pid` open `path` with `flags`, and returns its new descriptor.
pub(super) fn open_in(events: &mut Events, pid: Pid, path: &str, flags: c_int) -> Result<u64> {
    let mut batch = Batch::default();
    let arguments = [AT_FDCWD as u64, batch.put_string(path), flags as u64];
    let call = batch.try_call(SYS_openat, &arguments);
    events.run(Tracee::main(pid), &mut batch)?;
    batch
        .result(call)
        .context(format_args!("open {path} for a container"))
}

/// Adds a `mount(2)` call that must succeed to `batch`.
pub(super) fn add_mount(
    batch: &mut Batch,
    source: impl AsRef<OsStr>,
    point: impl AsRef<OsStr>,
    kind: &str,
    flags: u64,
    options: impl AsRef<OsStr>,
) {
    let arguments = [
        batch.put_string(source),
        batch.put_string(point),
        batch.put_string(kind),
        flags,
        batch.put_string(options),
    ];
    batch.call("mount a file system of a container", SYS_mount, &arguments);
}
