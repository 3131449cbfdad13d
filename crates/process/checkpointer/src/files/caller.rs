//! What the undo log needs to know about a thread that changes a file. The thread may be in a
//! container, or may have dropped privileges.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use plurix_undo::{Caller, FileId, Lock, Stat};

use crate::container::Mount;
use crate::procfs;
use crate::sys::Pid;

/// Caches [`Caller::has_same_rights`] until a call may have changed the rights of the thread.
pub(crate) type SameRights = Arc<OnceLock<bool>>;

/// A stopped thread.
pub(crate) struct Thread<'a> {
    pub(crate) tid: Pid,
    /// The descriptor that the call writes to.
    pub(crate) descriptor: i32,
    pub(crate) is_alone: bool,
    pub(crate) same_rights: SameRights,
    pub(crate) execute: &'a mut dyn FnMut() -> Option<i64>,
}

impl Thread<'_> {
    /// Returns whether the thread is in the companion's namespace of the given `kind`, such as
    /// `mnt`.
    fn shares_namespace(&self, kind: &str) -> bool {
        let link = |task: &str| fs::read_link(format!("/proc/{task}/ns/{kind}")).ok();
        link(&self.tid.to_string()) == link("thread-self")
    }

    /// Returns the paths that lead to `file` in this process, given its `path` for a thread that
    /// has another mount namespace.
    fn locate_from_container(&self, file: &File, path: PathBuf) -> Vec<PathBuf> {
        let id = Stat::identify(file).ok().map(|it| it.id);
        let leads_to_file = |candidate: &PathBuf| {
            let found = candidate.symlink_metadata();
            found.is_ok_and(|metadata| Some(FileId::of(&metadata)) == id)
        };
        let mut candidates = self.paths_in_own_mounts(file, &path).unwrap_or_default();
        // The thread may have inherited the descriptor from outside its container, in which case
        // the unconverted path is the right one.
        candidates.push(path);
        candidates.retain(leads_to_file);
        candidates
    }

    /// Converts the `path` that `file` has in the traced thread's mount namespace to candidate
    /// paths in this process's namespace, one for each of our mounts that contains the file.
    ///
    /// The conversion goes through the file's path within its file system, which is the same in
    /// both namespaces. Returns `None` if `/proc` does not reveal the file's mount.
    fn paths_in_own_mounts(&self, file: &File, path: &Path) -> Option<Vec<PathBuf>> {
        // Find the thread's mount that contains the file.
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
        let mount_id = procfs::field(&info, "mnt_id", 10)?;
        let mount = Mount::list(&self.tid.to_string())
            .into_iter()
            .find(|it| it.id == mount_id)?;

        // `mountinfo` gives mount points relative to the thread's root directory, but `path` starts
        // at the root of the namespace. Strip the root directory, so that the two can be compared.
        let root = fs::read_link(format!("/proc/{}/root", self.tid)).ok()?;
        let from_thread_root = Path::new("/").join(path.strip_prefix(root).ok()?);
        let subtree = mount.subtree_at(&from_thread_root)?;
        // The undo log must choose the same path as `MountTable::path_of`.
        let mut own_mounts = Mount::list("self");
        own_mounts.sort_by_key(Mount::breadth);
        Some(
            own_mounts
                .iter()
                .filter_map(|own| own.path_of(&subtree))
                .collect(),
        )
    }
}

impl Caller for Thread<'_> {
    fn execute(&mut self) -> Option<i64> {
        (self.execute)()
    }

    /// Returns the paths at which this process finds `file`, which the traced thread is using.
    ///
    /// A thread in a container has other mounts, so its path may not be valid here. The result is
    /// empty if the file has no path here, like a pipe or a file on a container's private mount.
    fn locate(&mut self, file: &File) -> Vec<PathBuf> {
        let Ok(path) = fs::read_link(procfs::path_of(file)) else {
            return Vec::new();
        };
        // No converted path could be verified for a deleted file.
        let is_deleted = procfs::strip_deleted(&path).is_some();
        if !is_deleted && !self.shares_namespace("mnt") {
            return self.locate_from_container(file, path);
        }
        // A name such as `pipe:[7]` is no path.
        if path.is_absolute() {
            vec![path]
        } else {
            Vec::new()
        }
    }

    /// Returns whether the traced thread may access exactly the files that this thread may.
    fn has_same_rights(&mut self) -> bool {
        *self.same_rights.get_or_init(|| {
            let own = Credentials::of("thread-self");
            own.is_some()
                && own == Credentials::of(&self.tid.to_string())
                && self.shares_namespace("user")
                && self.shares_namespace("mnt")
        })
    }

    fn lock(&mut self) -> Option<Lock> {
        Lock::parse(&procfs::read_text(self.tid, &format!("fdinfo/{}", self.descriptor)).ok()?)
    }

    fn is_alone(&self) -> bool {
        self.is_alone
    }
}

/// The properties of a thread that determine its access to files.
#[derive(PartialEq, Eq)]
struct Credentials {
    /// The lines of its `status` file that have user and group ids.
    ids: String,
    effective_capabilities: u64,
    security_label: Option<Vec<u8>>,
}

impl Credentials {
    /// Reads the properties that determine a thread's access to files from `/proc/TASK`, where
    /// `task` is a thread id or `thread-self`. Returns `None` if the thread's status is unreadable.
    ///
    /// The result serves to compare a traced thread's rights with those of the tracer.
    fn of(task: &str) -> Option<Self> {
        let status = fs::read(format!("/proc/{task}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let has_ids = |line: &&str| {
            ["Uid", "Gid", "Groups"]
                .iter()
                .any(|it| line.starts_with(it))
        };
        // The program lacks these, so its credentials would otherwise never equal the tracer's.
        let tracer_only = crate::sys::namespaces::TRACER_CAPABILITIES.bits();
        Some(Self {
            ids: status.lines().filter(has_ids).collect(),
            effective_capabilities: procfs::field(&status, "CapEff", 16)? & !tracer_only,
            security_label: fs::read(format!("/proc/{task}/attr/current")).ok(),
        })
    }
}
