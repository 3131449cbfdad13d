//! The namespaces and the root directory of a thread, as the links in `/proc` show them.

use std::fs;
use std::path::{Path, PathBuf};

use crate::sys::Pid;
use crate::tracer::Tracee;

/// A link in `/proc/PID/ns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Namespace {
    User,
    Mount,
    Pid,
    /// The PID namespace in which the thread creates processes.
    PidForChildren,
    Ipc,
    Uts,
    Network,
    Cgroup,
}

impl Namespace {
    /// All links, in the order of their discriminants.
    const ALL: [Self; 8] = [
        Self::User,
        Self::Mount,
        Self::Pid,
        Self::PidForChildren,
        Self::Ipc,
        Self::Uts,
        Self::Network,
        Self::Cgroup,
    ];

    /// Returns the path of this link for thread `tid`.
    pub(crate) fn link(self, tid: Pid) -> String {
        let name = match self {
            Self::User => "user",
            Self::Mount => "mnt",
            Self::Pid => "pid",
            Self::PidForChildren => "pid_for_children",
            Self::Ipc => "ipc",
            Self::Uts => "uts",
            Self::Network => "net",
            Self::Cgroup => "cgroup",
        };
        format!("/proc/{tid}/ns/{name}")
    }

    /// Identifies the namespace of thread `tid`. Returns `None` if the kernel lacks this kind, or
    /// the thread has exited.
    pub(crate) fn of(self, tid: Pid) -> Option<PathBuf> {
        fs::read_link(self.link(tid)).ok()
    }

    /// Returns whether thread `tid` has another namespace of this kind than the calling thread.
    pub(crate) fn is_private(self, tid: Pid) -> bool {
        self.of(tid) != self.of(own_tid())
    }
}

fn own_tid() -> Pid {
    rustix::thread::gettid().as_raw_nonzero().get()
}

/// Everything that determines which container a thread is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Membership {
    namespaces: [Option<PathBuf>; Namespace::ALL.len()],
    /// The path of the root directory within the mount namespace.
    root: PathBuf,
}

impl Membership {
    pub(crate) fn of(tid: Pid) -> Self {
        Self {
            namespaces: Namespace::ALL.map(|kind| kind.of(tid)),
            root: fs::read_link(format!("/proc/{tid}/root")).unwrap_or_default(),
        }
    }

    /// Returns the membership with which the job has started, which is that of the tracer's thread.
    pub(crate) fn of_host() -> Self {
        Self::of(own_tid())
    }

    /// Identifies the thread's namespace of the given `kind`.
    pub(crate) fn namespace(&self, kind: Namespace) -> Option<&Path> {
        self.namespaces[kind as usize].as_deref()
    }

    /// Returns the mount namespace and the root directory, which together determine what a path
    /// leads to.
    pub(crate) fn view(&self) -> (Option<&Path>, &Path) {
        (self.namespace(Namespace::Mount), &self.root)
    }
}

/// Returns whether thread `tid` is in a container. It can then not open the tracer's descriptors
/// in `/proc`.
pub(crate) fn is_contained(tid: Pid) -> bool {
    Membership::of(tid) != Membership::of_host()
}

/// Returns whether each namespace of `tracee` is also that of the host, or of another of the job's
/// `processes`. Otherwise, the thread may have joined a container that is not part of the job.
pub(super) fn has_only_namespaces_of_job(tracee: Tracee, processes: &[Pid]) -> bool {
    let others = processes.iter().filter(|pid| **pid != tracee.pid);
    let mut known = Vec::from_iter(others.map(|pid| Membership::of(*pid)));
    known.push(Membership::of_host());

    let own = Membership::of(tracee.tid);
    Namespace::ALL.into_iter().all(|kind| {
        known
            .iter()
            .any(|other| other.namespace(kind) == own.namespace(kind))
    })
}
