//! Follows the containers that a running job starts, as with Apptainer or bubblewrap.
//!
//! A process is *contained* if one of its namespaces, or its root directory, differs from those in
//! which the job has started. The *host* is the job's original environment, in which this process
//! runs. A *private* file system is one that only containers have mounted.
//!
//! This module finds the contained processes and their files. A checkpoint stores them as
//! `image::containers` describes.

mod fuse_mount;
mod fuse_overlay;
mod fuse_server;
mod membership;
mod mount_table;
pub(crate) mod nested_ids;
mod private_mounts;
pub(crate) mod runtimes;
mod views;

use std::collections::{BTreeMap, BTreeSet};

use libc::{CLONE_NEWTIME, SYS_chroot, SYS_setns, SYS_umount2, SYS_unshare, c_int};

use crate::error::Result;
use crate::files::Location;
use crate::sys::ptrace::Syscall;
use crate::sys::{Pid, abi};
use crate::tracer::{Events, Host, Tracee};
pub(crate) use fuse_server::{FuseCommand, FuseServers, fuse_subtype, opens_fuse_context};
pub(crate) use membership::{Membership, Namespace, is_contained};
pub(crate) use mount_table::{Mount, MountTable, Subtree, set_job_directory};
pub(crate) use private_mounts::{Contents, PrivateMounts};
pub(crate) use views::{Found, View, Views};

/// Maximum number of programs that are remembered as not being setuid.
const ORDINARY_PROGRAMS_MAX: usize = 1024;

/// What the tracer knows about the job's containers.
#[derive(Debug, Default)]
pub(crate) struct Containers {
    /// The contained processes at the latest [`refresh`](Self::refresh).
    pub(crate) members: BTreeMap<Pid, Membership>,
    /// Their mounts at that time.
    pub(crate) views: Views,
    /// The host's directories that they have mounted, according to the latest checkpoint attempt.
    pub(crate) host_directories: Vec<Location>,
    pub(crate) private_mounts: PrivateMounts,
    pub(crate) fuse_servers: FuseServers,
    pub(crate) pid_namespaces: nested_ids::PidNamespaces,
    /// The [warnings](runtimes::warning_if_setuid) that the user has received.
    setuid_warnings: BTreeSet<String>,
    /// The absolute paths of executed programs that were not setuid.
    ordinary_programs: BTreeSet<String>,
}

impl Containers {
    /// Finds the contained ones among the job's paused `processes`, and reads their mounts.
    pub(crate) fn refresh(&mut self, processes: &[Pid]) -> Result<()> {
        let host = Membership::of_host();
        self.members = processes
            .iter()
            .map(|&pid| (pid, Membership::of(pid)))
            .filter(|(_, membership)| *membership != host)
            .collect();
        self.views = Views::read(&self.members, &host)?;
        Ok(())
    }

    /// Takes note of a successful `call` that has changed the namespaces, the mounts or the root
    /// directory of `tracee`, which is one of the job's `processes`. Returns whether a checkpoint
    /// can reproduce the change.
    pub(crate) fn after_call(
        &mut self,
        events: &mut Events,
        processes: &[Pid],
        tracee: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        match call.number {
            SYS_chroot => Ok(true),
            SYS_unshare => Ok(call.arguments[0] as c_int & CLONE_NEWTIME == 0),
            SYS_setns => Ok(membership::has_only_namespaces_of_job(tracee, processes)),
            abi::SYS_lsm_set_self_attr => Ok(false),
            // The remaining calls change mounts. Those of the host are not the job's to restore.
            _ if !Namespace::Mount.is_private(tracee.tid) => Ok(false),
            _ => {
                if call.number == SYS_umount2 {
                    fuse_overlay::after_unmount(processes, tracee, call);
                }
                self.private_mounts.add_new(events, tracee)?;
                self.private_mounts.release_unused(processes);
                Ok(true)
            }
        }
    }

    /// Replaces the `call` with which `server` mounts a FUSE file system of `subtype` by a mount
    /// that needs no traced server. Returns whether that was possible.
    pub(crate) fn take_over_fuse_mount(
        &mut self,
        events: &mut Events,
        server: Tracee,
        call: &Syscall,
        subtype: &str,
    ) -> Result<bool> {
        match subtype {
            fuse_overlay::NAME => {
                fuse_overlay::take_over(events, &self.private_mounts, server, call)
            }
            _ => self.fuse_servers.take_over(events, server, call, subtype),
        }
    }

    /// Warns once for each setuid program, if process `pid` has just executed one as `path`.
    pub(crate) fn warn_if_setuid(&mut self, host: &mut dyn Host, pid: Pid, path: &str) {
        // Scripts execute a few programs many times, and examining each process would slow them.
        if self.ordinary_programs.contains(path) {
            return;
        }
        if let Some(warning) = runtimes::warning_if_setuid(pid) {
            if self.setuid_warnings.insert(warning.clone()) {
                host.warn(warning);
            }
        } else if names_one_file(path) && self.ordinary_programs.len() < ORDINARY_PROGRAMS_MAX {
            self.ordinary_programs.insert(path.to_owned());
        }
    }

    /// Notes the exit of process `pid`. `remaining` lists the job's other processes.
    pub(crate) fn on_exit(&mut self, pid: Pid, remaining: impl FnOnce() -> Vec<Pid>) {
        self.pid_namespaces.on_exit(pid);
        if self.private_mounts.depends_on(pid) {
            self.private_mounts.release_unused(&remaining());
        }
    }
}

/// Returns whether `path` depends on neither a process's working directory nor its descriptors.
fn names_one_file(path: &str) -> bool {
    path.starts_with('/') && !path.starts_with("/proc/") && !path.starts_with("/dev/fd/")
}
