//! Process and thread ids in the PID namespaces that a job has created.
//!
//! A thread in such a namespace has two ids. The tracer uses the *outer* one throughout. The thread
//! itself, and therefore each system call that it is made to run, uses the *inner* one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;

use procfs_core::process::Status;

use super::Namespace;
use crate::procfs;
use crate::sys::{Pid, ptrace};
use crate::tracer::Tracee;

/// The flag in `/proc/PID/stat` of a thread that has begun to exit.
const PF_EXITING: u32 = 4;

/// The id of the first process of a PID namespace.
pub(crate) const INIT: Pid = 1;

/// Returns the ids of thread `tid`, from the outer one to the innermost.
pub(crate) fn all_ids(tid: Pid) -> Vec<Pid> {
    let listed = procfs::status(tid).ok().and_then(|status| status.nspid);
    listed.unwrap_or(vec![tid])
}

/// Returns the inner id of thread `tid`, or `None` if it is in the host's PID namespace.
pub(crate) fn inner_id(tid: Pid) -> Option<Pid> {
    all_ids(tid).get(1).copied()
}

/// Converts the outer id `tid` to the id by which thread `observer` knows that thread.
pub(crate) fn id_for(observer: Pid, tid: Pid) -> Pid {
    inner_id(observer)
        .and_then(|_| inner_id(tid))
        .unwrap_or(tid)
}

/// Converts an `id` that thread `observer` uses to the outer id of one of the job's `threads`. As
/// in `kill(2)`, a value below -1 is the negated id of a process group. Other values are returned
/// unchanged.
pub(crate) fn outer_id(observer: Pid, id: Pid, threads: impl Iterator<Item = Pid>) -> Pid {
    if matches!(id, -1 | 0 | Pid::MIN) || !Namespace::Pid.is_private(observer) {
        return id;
    }
    let namespace = Namespace::Pid.of(observer);
    let ids_of = |status: Status| if id > 0 { status.nspid } else { status.nspgid };
    threads
        .filter(|tid| Namespace::Pid.of(*tid) == namespace)
        .filter_map(|tid| ids_of(procfs::status(tid).ok()?))
        .find(|ids| ids.last() == Some(&id.abs()))
        .map_or(id, |ids| ids[0] * id.signum())
}

/// Returns whether thread `tid` has begun to exit, or no longer exists.
pub(crate) fn is_exiting(tid: Pid) -> bool {
    match procfs::stat(tid) {
        Ok(stat) => stat.flags & PF_EXITING != 0,
        Err(_) => true,
    }
}

/// Returns the flags with which the stopped `creator` is creating a process, if they are readable.
fn clone_flags(creator: Tracee) -> Option<u64> {
    let registers = ptrace::registers(creator.tid).ok()?;
    match registers.syscall_number() {
        libc::SYS_clone => Some(registers.argument(0)),
        libc::SYS_clone3 => creator.read(registers.argument(0)).ok(),
        _ => None,
    }
}

/// The PID namespaces that the job has created.
#[derive(Debug, Default)]
pub(crate) struct PidNamespaces {
    /// The highest inner id that each namespace has assigned. Programs name files after their ids,
    /// so a restored namespace must not assign the earlier ones again.
    latest_ids: BTreeMap<PathBuf, Pid>,
    /// The outer ids of the processes whose inner id is [`INIT`].
    inits: BTreeSet<Pid>,
    /// Whether a call such as `unshare` may have chosen a namespace for the children of a process.
    pub(crate) may_be_unshared: bool,
}

impl PidNamespaces {
    /// Returns whether the process that the stopped `creator` is reporting may be in a new
    /// namespace. This is much cheaper than looking at that process.
    pub(crate) fn may_be_created_by(&self, creator: Tracee) -> bool {
        let flags = clone_flags(creator);
        self.may_be_unshared || flags.is_none_or(|it| it & libc::CLONE_NEWPID as u64 != 0)
    }

    /// Notes the new or restored thread or process `child`, which may have exited already.
    pub(crate) fn on_spawned(&mut self, child: Pid) {
        // Unlike its other namespaces, the PID namespace of a process never changes.
        static OWN: LazyLock<Option<PathBuf>> =
            LazyLock::new(|| Namespace::Pid.of(std::process::id() as Pid));
        let namespace = Namespace::Pid.of(child);
        if namespace == *OWN {
            return;
        }
        match (inner_id(child), namespace) {
            (Some(INIT), Some(namespace)) => {
                self.inits.insert(child);
                // The kernel reuses the identities of namespaces that have ended.
                self.latest_ids.insert(namespace, INIT);
            }
            (Some(id), _) => self.raise_latest_id(child, id),
            (None, _) => {}
        }
    }

    /// Returns whether the job has no PID namespace of its own at present.
    pub(crate) fn is_empty(&self) -> bool {
        self.inits.is_empty()
    }

    pub(crate) fn on_exit(&mut self, pid: Pid) {
        self.inits.remove(&pid);
    }

    /// Returns whether the kernel is killing the processes of a namespace, because its first
    /// process has exited.
    pub(crate) fn is_any_ending(&self) -> bool {
        self.inits.iter().any(|init| is_exiting(*init))
    }

    /// Notes that the namespace of thread `member` has assigned the inner `id`.
    pub(crate) fn raise_latest_id(&mut self, member: Pid, id: Pid) {
        if let Some(namespace) = Namespace::Pid.of(member) {
            let latest = self.latest_ids.entry(namespace).or_default();
            *latest = id.max(*latest);
        }
    }

    /// Returns the highest known id in the namespace of thread `member`.
    pub(crate) fn latest_id(&self, member: Pid) -> Pid {
        let latest = Namespace::Pid
            .of(member)
            .and_then(|it| self.latest_ids.get(&it));
        latest.copied().unwrap_or(INIT)
    }
}
