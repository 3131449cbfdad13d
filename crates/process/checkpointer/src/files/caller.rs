//! What the undo log needs to know about a thread that changes a file. The thread may be in a
//! container, or may have dropped privileges.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use plurix_undo::{Caller, FileId, Lock, Stat};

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
        let below_mount_point = from_thread_root.strip_prefix(&mount.point).ok()?;
        let within_file_system = mount.root.join(below_mount_point);

        let mut paths = Vec::new();
        for own in Mount::list("self") {
            if own.device == mount.device
                && let Ok(below) = within_file_system.strip_prefix(&own.root)
            {
                // If the file is itself the mount point, `below` is empty, and `join` would append
                // a slash. Chaining the components avoids that.
                paths.push(own.point.iter().chain(below).collect());
            }
        }
        Some(paths)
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

/// A line of `/proc/PID/mountinfo`. `procfs-core` neither unescapes paths nor accepts all bytes.
#[derive(Debug)]
struct Mount {
    id: u64,
    device: Vec<u8>,
    /// The mounted directory within its file system.
    root: PathBuf,
    point: PathBuf,
}

impl Mount {
    fn list(task: &str) -> Vec<Self> {
        let text = fs::read(format!("/proc/{task}/mountinfo")).unwrap_or_default();
        text.split(|it| *it == b'\n')
            .filter_map(Self::parse)
            .collect()
    }

    /// Parses a line that starts with `ID PARENT_ID MAJOR:MINOR ROOT MOUNT_POINT`.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|it| *it == b' ');
        Some(Self {
            id: str::from_utf8(fields.next()?).ok()?.parse().ok()?,
            device: fields.nth(1)?.to_vec(),
            root: unescape(fields.next()?)?,
            point: unescape(fields.next()?)?,
        })
    }
}

/// Decodes a path in `/proc/PID/mountinfo`, where a special byte is written as a backslash and
/// three octal digits, such as `\040` for a space. Returns `None` for a malformed escape.
fn unescape(field: &[u8]) -> Option<PathBuf> {
    let mut parts = field.split(|it| *it == b'\\');
    let mut bytes = parts.next()?.to_vec();
    // Every further part followed a backslash, and therefore starts with the digits.
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        bytes.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        bytes.extend(rest);
    }
    Some(OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn mount_points_are_unescaped() {
        let mount =
            super::Mount::parse(br"36 35 98:0 /my\040data /a\134b rw - ext4 /dev/sda rw").unwrap();
        assert_eq!(
            (mount.id, mount.root, mount.point),
            (36, "/my data".into(), r"/a\b".into())
        );
    }
}
