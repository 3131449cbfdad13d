//! Decides which files belong to one host.
//!
//! The *job's directory* (`Root`) is the working directory in which the job was started. A
//! `Location` is a path that is relative if it is below that directory, and absolute otherwise.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{Location, Root};

const TEMPORARY: [&str; 4] = ["/tmp", "/var/tmp", "/dev/shm", "/run"];
const VARIABLES: [&str; 4] = ["TMPDIR=", "TMP=", "TEMP=", "SLURM_TMPDIR="];
const SYSTEM: [&str; 6] = ["/usr", "/lib", "/lib64", "/etc", "/var", "/run"];
/// The `statfs` types of NFS, Lustre, GPFS, BeeGFS, CephFS and PanFS.
const NETWORK_TYPES: [i64; 6] = [
    0x6969,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0x00c3_6400,
    0xaad7_aaea,
];
const LOCAL_TYPES: [i64; 4] = [
    libc::EXT4_SUPER_MAGIC,
    libc::XFS_SUPER_MAGIC,
    libc::BTRFS_SUPER_MAGIC,
    libc::TMPFS_MAGIC,
];

/// Returns whether the file system of `path` has one of the `statfs` types in `types`.
fn has_type(path: &Path, types: &[i64]) -> bool {
    rustix::fs::statfs(path).is_ok_and(|it| types.contains(&it.f_type))
}

/// Returns whether `path` is on a file system that hosts share.
#[must_use]
pub fn is_on_file_server(path: &Path) -> bool {
    has_type(path, &NETWORK_TYPES)
}

/// Returns the value of `variable`, which has the form `NAME=VALUE`, if it names a temporary
/// directory, as `TMPDIR` does.
fn temporary_directory_in(variable: &OsStr) -> Option<&[u8]> {
    let strip_name = |name: &&str| variable.as_bytes().strip_prefix(name.as_bytes());
    let value = VARIABLES.iter().find_map(strip_name)?;
    (!value.is_empty()).then_some(value)
}

/// Creates the temporary directory `path`, with its parents, if the path is absolute. The program's
/// environment may come from another host, so its `TMPDIR` may not exist here yet.
fn create_if_absolute(path: &[u8]) {
    if path.starts_with(b"/") {
        // An error is ignored, since the program gets its own error when it uses the directory.
        let path = OsStr::from_bytes(path);
        let _ = DirBuilder::new().recursive(true).mode(0o700).create(path);
    }
}

/// Returns the location of `path` if that is an existing directory which other hosts do not see.
fn locate_local_directory(root: &Root, path: &Path) -> Option<Location> {
    let canonical = fs::canonicalize(path).ok()?;
    let is_local_directory = canonical.is_dir() && !is_on_file_server(&canonical);
    is_local_directory.then(|| root.locate(&canonical))
}

/// Returns whether `file` is on a local disk or in memory. The file need not exist, because its
/// nearest existing ancestor decides.
fn is_on_local_file_system(file: &Path) -> bool {
    let existing_ancestor = file.ancestors().skip(1).find(|it| it.exists());
    existing_ancestor.is_some_and(|it| has_type(it, &LOCAL_TYPES))
}

/// The *scratch space* of a job: the directories whose files move between hosts with the job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ScratchSpace {
    /// The temporary directories that the program's environment names.
    pub(super) named: Vec<Location>,
    /// The temporary directories that every host has.
    pub(super) standard: Vec<Location>,
    /// Whether the job's directory is on a file server. Every local disk is then scratch space.
    is_root_remote: bool,
}

impl ScratchSpace {
    /// Finds the scratch space of a program: the temporary directories that are local to this host,
    /// so that their files must move with the job. These are the standard ones such as `/tmp`, and
    /// those that `environment` names in variables such as `TMPDIR`. First creates the named ones
    /// that have an absolute path.
    pub(super) fn new(root: &Root, environment: &[OsString]) -> Self {
        let named_paths = environment
            .iter()
            .filter_map(|variable| temporary_directory_in(variable));
        for path in named_paths.clone() {
            create_if_absolute(path);
        }

        // The default location is the empty relative path.
        let job_directory = root.resolve(&Location::default());
        let locate = |path: &OsStr| locate_local_directory(root, &job_directory.join(path));
        let standard_paths = TEMPORARY.iter().map(OsStr::new);
        Self {
            named: named_paths
                .map(OsStr::from_bytes)
                .filter_map(locate)
                .collect(),
            standard: standard_paths.filter_map(locate).collect(),
            is_root_remote: is_on_file_server(&job_directory),
        }
    }

    /// Returns whether `file` is in a temporary directory. A job's directory below a temporary
    /// directory does not count, because it holds the results.
    pub(crate) fn is_temporary(&self, file: &Location) -> bool {
        let mut directories = self.named.iter().chain(&self.standard);
        directories.any(|it| file.is_within(it))
    }

    /// Like [`is_scratch`](Self::is_scratch) without I/O, and with false positives.
    pub(crate) fn may_be_scratch(&self, file: &Location) -> bool {
        self.is_temporary(file) || (self.is_root_remote && file.path().has_root())
    }

    /// Returns whether `file` is in scratch space.
    pub(crate) fn is_scratch(&self, file: &Location) -> bool {
        if self.is_temporary(file) {
            return true;
        }
        let is_outside_job_directory = file.path().has_root();
        self.is_root_remote && is_outside_job_directory && is_on_local_file_system(file.path())
    }

    /// Returns whether `file`, which is at `path`, is the same on every host, and belongs to the
    /// user or to a project that the user shares.
    pub(super) fn is_permanent_user_data(&self, file: &Location, path: &Path) -> bool {
        let is_users = file.path().is_relative()
            || ((super::is_own(path) || is_shared_project(path)) && !is_system(file));
        is_users && !self.is_scratch(file)
    }
}

/// Returns whether the user may change the directory at `path`, which is not a public one such as
/// a host's `/scratch`.
fn is_shared_project(path: &Path) -> bool {
    let is_public = fs::metadata(path).is_ok_and(|it| it.mode() & libc::S_ISVTX != 0);
    !is_public && rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
}

/// Returns whether each host may have its own version of `file`.
pub(super) fn is_system(file: &Location) -> bool {
    SYSTEM.iter().any(|it| file.path().starts_with(it))
}

/// Returns whether `file` is in a cache that other programs may change or clear at any time.
pub(super) fn is_cache(file: &Location) -> bool {
    (file.path().iter()).any(|it| it == "__pycache__" || it == ".cache")
}

/// Returns whether the kernel generates the contents of `file`.
pub(super) fn is_generated(file: &Location) -> bool {
    file.path().starts_with("/proc") || file.path().starts_with("/sys")
}
