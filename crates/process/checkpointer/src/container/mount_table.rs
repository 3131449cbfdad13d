//! The mounts that a process sees, from `/proc/PID/mountinfo`.
//!
//! `procfs-core` has a parser for that file, but it neither unescapes paths nor accepts all bytes.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use libc::{MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_RDONLY};

/// The directory in which the job has started. A process traces only one job.
static JOB_DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Makes [`MountTable::path_of`] prefer the paths below `directory`.
pub(crate) fn set_job_directory(directory: PathBuf) {
    JOB_DIRECTORY.get_or_init(|| directory);
}

/// A file or directory, named in a way that is the same in all mount namespaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subtree {
    /// Identifies the file system.
    pub(crate) device: u64,
    /// The absolute path within the file system.
    pub(crate) path: PathBuf,
}

/// A line of `/proc/PID/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) id: u64,
    parent: u64,
    /// Identifies the file system.
    pub(crate) device: u64,
    /// The mounted directory within its file system.
    pub(crate) root: PathBuf,
    pub(crate) point: PathBuf,
    /// A combination of `MS_RDONLY`, `MS_NOSUID`, `MS_NODEV` and `MS_NOEXEC`.
    pub(crate) restrictions: u64,
    /// The type of the file system, such as `tmpfs`.
    pub(crate) kind: String,
    /// The options of the file system, such as `size=64k`.
    pub(crate) options: Vec<OsString>,
}

impl Mount {
    /// Lists all mounts of `task`, which is a thread id or `self`, in the order of their creation.
    pub(crate) fn list(task: &str) -> Vec<Self> {
        let text = fs::read(format!("/proc/{task}/mountinfo")).unwrap_or_default();
        Self::parse_all(&text)
    }

    fn parse_all(text: &[u8]) -> Vec<Self> {
        let lines = text.split(|byte| *byte == b'\n');
        lines.filter_map(Self::parse).collect()
    }

    /// Parses `ID PARENT MAJOR:MINOR ROOT POINT FLAGS [TAG...] - TYPE SOURCE OPTIONS`.
    fn parse(line: &[u8]) -> Option<Self> {
        let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
        let [
            id,
            parent,
            device,
            root,
            point,
            flags,
            ..,
            kind,
            source,
            options,
        ] = fields[..]
        else {
            return None;
        };
        let text = |field| str::from_utf8(field).ok();
        let (major, minor) = text(device)?.split_once(':')?;
        let kind = text(kind)?;

        // NFS always shows `/` as the root, and has the directory in the source, `SERVER:/PATH`.
        let path_in_source = source.windows(2).position(|pair| pair == b":/");
        let root = match (kind, path_in_source) {
            ("nfs" | "nfs4", Some(colon)) => &source[colon + 1..],
            _ => root,
        };
        // A mounted file that has been replaced since is best described by its former name.
        let root = root.strip_suffix(b"//deleted").unwrap_or(root);

        let options = options.split(|byte| *byte == b',');
        Some(Self {
            id: text(id)?.parse().ok()?,
            parent: text(parent)?.parse().ok()?,
            device: libc::makedev(major.parse().ok()?, minor.parse().ok()?),
            root: unescape(root)?.into(),
            point: unescape(point)?.into(),
            restrictions: text(flags)?.split(',').map(restriction).sum(),
            kind: kind.to_owned(),
            options: options.filter_map(unescape).collect(),
        })
    }

    /// Returns what this mount shows at `path`, unless that is outside its mount point.
    pub(crate) fn subtree_at(&self, path: &Path) -> Option<Subtree> {
        let below = path.strip_prefix(&self.point).ok()?;
        Some(Subtree {
            device: self.device,
            path: join(&self.root, below),
        })
    }

    /// Returns the file or directory that is mounted.
    pub(crate) fn subtree(&self) -> Subtree {
        Subtree {
            device: self.device,
            path: self.root.clone(),
        }
    }

    /// Returns a key by which a mount of a directory sorts after the mounts of its subdirectories.
    pub(crate) fn breadth(&self) -> Reverse<usize> {
        Reverse(self.root.iter().count())
    }

    /// Returns the path of `subtree` in this mount, if the mount contains it.
    pub(crate) fn path_of(&self, subtree: &Subtree) -> Option<PathBuf> {
        let below = subtree.path.strip_prefix(&self.root).ok()?;
        (subtree.device == self.device).then(|| join(&self.point, below))
    }
}

/// Like `Path::join`, but an empty `relative` path adds no slash, which a file would reject.
fn join(base: &Path, relative: &Path) -> PathBuf {
    base.iter().chain(relative).collect()
}

/// Returns the flag of `mount(2)` for the option `name`, or zero if that is no restriction.
fn restriction(name: &str) -> u64 {
    match name {
        "ro" => MS_RDONLY,
        "nosuid" => MS_NOSUID,
        "nodev" => MS_NODEV,
        "noexec" => MS_NOEXEC,
        _ => 0,
    }
}

/// Decodes a field in which a special byte is written as a backslash and three octal digits, such
/// as `\040` for a space. Returns `None` for a malformed escape.
fn unescape(field: &[u8]) -> Option<OsString> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next()?.to_vec();
    // Every further part followed a backslash, and therefore starts with the digits.
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        bytes.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        bytes.extend(rest);
    }
    Some(OsString::from_vec(bytes))
}

/// The mounts of a process that no other mount hides. Each precedes those below its mount point.
#[derive(Debug, Default)]
pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    /// Reads the table of `task`, which is a thread id or `self`.
    pub(crate) fn read(task: &str) -> Self {
        Self::from_list(&Mount::list(task))
    }

    fn from_list(all: &[Mount]) -> Self {
        let has_parent = |mount: &Mount| {
            all.iter()
                .any(|other| other.id == mount.parent && other.id != mount.id)
        };
        let mut table = Self::default();
        table.add_visible(
            all,
            &Vec::from_iter(all.iter().filter(|it| !has_parent(it))),
        );
        table
    }

    /// Adds the visible mounts among `siblings`, which have the same parent, and their descendants.
    fn add_visible(&mut self, all: &[Mount], siblings: &[&Mount]) {
        for &mount in siblings {
            let hides_mount = |other: &&Mount| {
                other.point != mount.point && mount.point.starts_with(&other.point)
            };
            if siblings.iter().any(hides_mount) {
                continue;
            }
            let is_child = |other: &&Mount| other.parent == mount.id && other.id != mount.id;
            let children = Vec::from_iter(all.iter().filter(is_child));
            if children.iter().all(|child| child.point != mount.point) {
                self.0.push(mount.clone());
            }
            self.add_visible(all, &children);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Mount> {
        self.0.iter()
    }

    /// Makes the directory `path` of the table `host` the root of this table. The kernel lists no
    /// mount for a root directory that is not a mount point, as after `chroot`.
    pub(super) fn insert_root(&mut self, host: &Self, path: &Path) -> Option<()> {
        let mount = host.containing(path)?;
        let root = Mount {
            root: mount.subtree_at(path)?.path,
            point: "/".into(),
            ..mount.clone()
        };
        self.0.insert(0, root);
        Some(())
    }

    /// Returns the mount in which the canonical `path` is.
    pub(crate) fn containing(&self, path: &Path) -> Option<&Mount> {
        self.0.iter().rfind(|mount| path.starts_with(&mount.point))
    }

    /// Returns what the canonical `path` leads to.
    pub(crate) fn subtree_at(&self, path: &Path) -> Option<Subtree> {
        self.containing(path)?.subtree_at(path)
    }

    /// Returns a path that leads to `subtree`, if there is one.
    pub(crate) fn path_of(&self, subtree: &Subtree) -> Option<PathBuf> {
        self.preferred_path_of(subtree, JOB_DIRECTORY.get().map(PathBuf::as_path))
    }

    /// Chooses among the paths to `subtree`, of which bind mounts create several. Plurix classifies
    /// files by their paths, so it prefers one in the `job_directory`, and otherwise the one in the
    /// narrowest mount, such as a `/tmp` that Slurm has bound for the job.
    fn preferred_path_of(
        &self,
        subtree: &Subtree,
        job_directory: Option<&Path>,
    ) -> Option<PathBuf> {
        let mut candidates = Vec::new();
        for mount in self.iter() {
            if let Some(path) = mount.path_of(subtree)
                && self.subtree_at(&path).as_ref() == Some(subtree)
            {
                let is_outside = !job_directory.is_some_and(|it| path.starts_with(it));
                candidates.push(((is_outside, mount.breadth()), path));
            }
        }
        let best = candidates.into_iter().min_by_key(|(rank, _)| *rank);
        best.map(|(_, path)| path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
        2 1 0:1 / /dev/shm rw - tmpfs hidden-by-its-sibling rw\n\
        1 9 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
        3 1 0:2 / /dev rw - tmpfs hidden-by-its-child rw\n\
        4 3 0:3 / /dev ro,nodev master:2 shared:3 - tmpfs tmpfs rw,size=64k\n\
        5 1 8:1 /dev/old /my\\040data rw - ext4 /dev/sda1 rw\n\
        6 1 0:4 / /home rw - nfs4 [fe80::1]:/export/home rw\n";

    fn table() -> MountTable {
        MountTable::from_list(&Mount::parse_all(TEXT.as_bytes()))
    }

    fn subtree(major: u32, minor: u32, path: &str) -> Subtree {
        Subtree {
            device: libc::makedev(major, minor),
            path: path.into(),
        }
    }

    #[test]
    fn hidden_mounts_are_omitted() {
        let table = table();
        assert_eq!(Vec::from_iter(table.iter().map(|it| it.id)), [1, 4, 5, 6]);
        let mount = table.containing("/dev/shm/a".as_ref()).unwrap();
        assert_eq!(mount.restrictions, MS_RDONLY | MS_NODEV);
        assert_eq!(mount.options, ["rw", "size=64k"]);
    }

    #[test]
    fn the_job_directory_and_then_the_narrowest_mount_decide_between_aliases() {
        let text = "1 9 8:1 / / rw - ext4 a rw\n2 1 8:1 /slurm/7 /tmp rw - ext4 a rw\n";
        let table = MountTable::from_list(&Mount::parse_all(text.as_bytes()));
        let file = subtree(8, 1, "/slurm/7/job/a");
        for (job_directory, expected) in [
            ("/tmp/job", "/tmp/job/a"),
            ("/slurm/7/job", "/slurm/7/job/a"),
            ("/home", "/tmp/job/a"),
        ] {
            let path = table.preferred_path_of(&file, Some(job_directory.as_ref()));
            assert_eq!(path, Some(expected.into()));
        }
    }

    #[test]
    fn a_subtree_is_found_where_no_mount_hides_it() {
        for (subtree, expected) in [
            (subtree(8, 1, "/etc/hosts"), Some("/etc/hosts")),
            (subtree(8, 1, "/dev/old/a"), Some("/my data/a")),
            (subtree(8, 1, "/dev/other"), None),
            (subtree(0, 4, "/export/home/me"), Some("/home/me")),
            (subtree(0, 2, "/"), None),
        ] {
            assert_eq!(table().path_of(&subtree), expected.map(PathBuf::from));
        }
    }
}
