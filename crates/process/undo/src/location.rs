//! Names and identities of files, in a form that is valid on other hosts and after the job's
//! directory has been moved.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Error, Result};
use crate::output_files::Output;
use crate::{History, Stat, access, procfs};

/// Prefix of the names of backups: deleted or overwritten files that a rollback may need.
pub const BACKUP_PREFIX: &str = ".plurix-undo-";

/// A path that is relative to the [`Root`] if it is below it, and absolute otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Location(OsString);

impl Location {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path.into())
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    /// Returns the entry `name` in the same directory.
    pub(super) fn sibling(&self, name: &str) -> Self {
        Self(self.path().with_file_name(name).into())
    }

    /// Returns the directory that contains this entry.
    pub(super) fn parent(&self) -> Self {
        self.sibling("")
    }

    pub(super) fn child(&self, name: &std::ffi::OsStr) -> Self {
        Self(self.path().join(name).into())
    }

    /// Iterates over this location and the directories above it.
    pub(super) fn ancestors(&self) -> impl Iterator<Item = Self> {
        self.path().ancestors().map(|it| Self(it.into()))
    }

    /// Returns whether this location is `directory` or below it. A location is relative if it is
    /// inside the job's directory, and that directory itself is the empty path (`is_root`).
    pub(super) fn is_within(&self, directory: &Self) -> bool {
        // Compare bytes, because `Path::starts_with` would noticeably slow down each file creation.
        let path = self.0.as_bytes();
        if directory.is_root() {
            return !path.starts_with(b"/");
        }
        let directory = directory.0.as_bytes();
        if directory == b"/" {
            return path.starts_with(b"/");
        }
        let prefix = directory.strip_suffix(b"/").unwrap_or(directory);
        // The prefix must end with a whole component, so that `a/bc` is not within `a/b`.
        let rest = path.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    }

    /// Returns the range of the locations below this directory.
    pub(super) fn descendants(&self) -> Range<Self> {
        let followed_by = |suffix: &str| Self([&*self.0, suffix.as_ref()].into_iter().collect());
        // "0" follows "/" in ASCII.
        followed_by("/")..followed_by("0")
    }

    /// Returns whether this is the job's directory.
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether this location leads through `/proc/PID/root` into the mounts of a container.
    /// It exists only while that process does.
    pub fn is_in_container(&self) -> bool {
        let path = self.path();
        path.starts_with("/proc") && path.iter().nth(3) == Some("root".as_ref())
    }

    /// Returns whether this is one of the files that Plurix hides from the job, or is inside one.
    pub(super) fn is_hidden(&self) -> bool {
        let mut names = self.0.as_bytes().split(|it| *it == b'/');
        names.any(|it| it.starts_with(BACKUP_PREFIX.as_bytes()))
    }

    /// Updates the location after `from` has been renamed to `to`.
    pub(super) fn on_rename(&mut self, from: &Self, to: &Self) {
        if let Ok(rest) = self.path().strip_prefix(from.path()) {
            self.0 = to.path().iter().chain(rest).collect::<PathBuf>().into();
        }
    }
}

/// Returns whether an entry with this `name` belongs to Plurix, and is hidden from the job.
pub(super) fn is_hidden_name(name: &std::ffi::OsStr) -> bool {
    name.as_bytes().starts_with(BACKUP_PREFIX.as_bytes())
}

pub(super) fn has_name_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_bytes().starts_with(prefix.as_bytes()))
}

/// Returns whether a path from `/proc` belongs to a file that the program considers deleted. NFS
/// renames a file that is deleted while it is open.
pub fn is_unlinked(path: &Path) -> bool {
    procfs::strip_deleted(path).is_some()
        || has_name_prefix(path, BACKUP_PREFIX)
        || super::nfs::silly_renamed_inode(path).is_some()
}

/// Identifies a file on this host. The time of creation distinguishes files that reuse an inode.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct FileId {
    pub(super) device: u64,
    /// The inode number.
    pub inode: u64,
    pub(super) created: Option<SystemTime>,
}

impl FileId {
    /// Returns the identity of the file with `metadata`.
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            created: metadata.created().ok(),
        }
    }

    /// Compares the parts that are the same on all hosts. Not all hosts know the time of creation.
    pub(super) fn is_same_inode(self, other: Self) -> bool {
        let times = self.created.zip(other.created);
        self.inode == other.inode && times.is_none_or(|(own, other)| own == other)
    }

    /// Returns the device, the inode number and the [time of creation](Self::birth_word).
    pub(super) fn to_words(self) -> [u64; 3] {
        [self.device, self.inode, self.birth_word()]
    }

    /// Returns the time of creation in nanoseconds, or all ones if it is unknown.
    pub(super) fn birth_word(self) -> u64 {
        match self.created {
            Some(time) => time
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_nanos() as u64,
            None => u64::MAX,
        }
    }

    pub(super) fn from_words([device, inode, birth]: [u64; 3]) -> Self {
        let created = (birth != u64::MAX).then(|| UNIX_EPOCH + Duration::from_nanos(birth));
        Self {
            device,
            inode,
            created,
        }
    }
}

/// Mounts the directory at the first path at the second path.
type MountDirectory = fn(&Path, &Path) -> std::io::Result<()>;

/// The directory in which a job was started.
#[derive(Debug, Clone)]
pub struct Root {
    directory: Arc<File>,
    pub(super) history: History,
    /// Set by [`with_graft`](Self::with_graft).
    pub(super) mount_directory: Option<MountDirectory>,
    /// The [output files](crate::output_files) of standard output and standard error.
    pub(super) outputs: Arc<[Option<Output>; 2]>,
    /// Private copies of open files that this host lacks, or has in another version.
    pub(super) substitutes: BTreeMap<Location, Arc<File>>,
    /// Whether the user has resumed the job in a copy of the directory in which it was started. A
    /// restore then accepts files with new inode numbers as the job's.
    pub(super) is_copy_of_original: bool,
    /// Whether this is another directory with the same path, for example on a host's own disk.
    pub(super) is_unrelated: bool,
}

impl Root {
    /// Wraps `directory`, a descriptor of the job's working directory. The result counts as
    /// *unrelated*: neither the directory in which the job was started, nor a copy of it.
    /// [`open`](Self::open) overrides that default by comparing inode numbers.
    fn new(directory: File) -> Self {
        Self {
            directory: directory.into(),
            history: History::default(),
            mount_directory: None,
            outputs: Arc::default(),
            substitutes: BTreeMap::new(),
            is_copy_of_original: false,
            is_unrelated: true,
        }
    }

    /// Sets the job that uses the directory.
    #[must_use]
    pub fn with_history(self, history: History) -> Self {
        Self { history, ..self }
    }

    /// Sets the regular files that the job gets as standard output and standard error.
    pub fn with_outputs(mut self, files: [Option<File>; 2]) -> Result<Self> {
        let [stdout, stderr] = files.map(|it| it.map(Output::new).transpose());
        let action = "inspect an output file";
        self.outputs = [stdout.context(action)?, stderr.context(action)?].into();
        Ok(self)
    }

    /// Lets a rollback re-create a directory whose parent is read-only. `graft` must mount its
    /// first argument at the second.
    #[must_use]
    pub fn with_graft(mut self, graft: MountDirectory) -> Self {
        self.mount_directory = Some(graft);
        self
    }

    /// Opens the job's working directory at `path`, and tells by its inode number whether it is the
    /// original, a copy that the user has made, or an unrelated directory with the same path, as on
    /// another host's own disk.
    ///
    /// `inodes` are the inode numbers of the directories in which the job was started, and in which
    /// the user last resumed it. They differ if the user has resumed the job in a copy.
    pub fn open(path: &Path, inodes: [u64; 2]) -> std::io::Result<Self> {
        let [at_start, at_resumption] = inodes;
        let directory = open_directory(path)?;
        let inode = directory.metadata()?.ino();
        let is_original = inode == at_start;
        Ok(Self {
            is_copy_of_original: !is_original && inode == at_resumption,
            is_unrelated: !is_original && inode != at_resumption,
            ..Self::new(directory)
        })
    }

    /// Returns a stand-in for a working directory that this host lacks: a temporary directory that
    /// is created, opened and immediately deleted, so that every relative path fails.
    pub fn deleted() -> Result<Self> {
        let name = format!("{BACKUP_PREFIX}{:x}", super::random());
        let parents = [std::env::temp_dir(), "/tmp".into(), "/dev/shm".into()];
        let paths = parents.map(|parent| parent.join(&name));
        let created = paths.iter().find(|path| fs::create_dir(path).is_ok());
        // If no creation has succeeded, the calls below fail for the first candidate and report
        // that.
        let path = created.unwrap_or(&paths[0]);
        let directory = open_directory(path);
        let root = fs::remove_dir(path).and(directory).map(Self::new);
        root.context(format_args!("create {}", path.display()))
    }

    /// Returns the current path of the directory, unless it has been deleted.
    #[must_use]
    pub fn path(&self) -> Option<PathBuf> {
        let path = fs::read_link(procfs::path_of(&self.directory)).ok();
        path.filter(|it| procfs::strip_deleted(it).is_none())
    }

    /// Returns another descriptor of the directory.
    pub fn duplicate(&self) -> Result<File> {
        let duplicate = self.directory.try_clone();
        duplicate.context("open the working directory")
    }

    /// Converts a canonical path.
    pub fn locate(&self, path: &Path) -> Location {
        let relative = self.path().and_then(|root| path.strip_prefix(root).ok());
        Location(relative.unwrap_or(path).into())
    }

    /// Examines `location` without following a final symbolic link.
    pub(super) fn stat(&self, location: &Location) -> std::io::Result<Option<Stat>> {
        Stat::at(&self.directory, location.path())
    }

    /// Reads `range` of the file at `location`.
    pub(super) fn read(&self, location: &Location, range: Range<u64>) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
        let file = access::open_as_owner(&self.resolve(location), OFlags::NONBLOCK)?;
        file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
    }

    /// Returns whether `location` is a name of `inode`.
    pub(super) fn refers_to(&self, location: &Location, inode: u64) -> bool {
        matches!(self.stat(location), Ok(Some(it)) if it.id.inode == inode)
    }

    /// Returns a path through which this process can access `location`.
    pub fn resolve(&self, location: &Location) -> PathBuf {
        procfs::path_of(&self.directory).join(location.path())
    }

    /// Returns the canonical path of a file that a restore needs, or an error that names it.
    pub fn canonicalize(&self, location: &Location) -> Result<PathBuf> {
        fs::canonicalize(self.resolve(location)).map_err(|error| self.unavailable(location, error))
    }

    /// Returns the path of `location` for messages.
    pub(super) fn describe(&self, location: &Location) -> String {
        let root = self.path().unwrap_or_default();
        root.join(location.path()).display().to_string()
    }

    /// Opens the directory at `location`, or a deleted one.
    pub fn open_directory(&self, location: Option<&Location>) -> Result<File> {
        match location {
            Some(it) => {
                open_directory(&self.resolve(it)).map_err(|error| self.unavailable(it, error))
            }
            None => Self::deleted()?.duplicate(),
        }
    }

    /// Returns the error for an open file of the checkpoint that cannot be opened for `reason`.
    pub(super) fn unavailable(&self, location: &Location, reason: impl std::fmt::Display) -> Error {
        Error::Incompatible(format!(
            "cannot reopen {}, which the program had open at its checkpoint: {reason}; put it \
             back, and keep the job's files on a file system that all hosts share",
            self.describe(location)
        ))
    }
}

fn open_directory(path: &Path) -> std::io::Result<File> {
    access::open(path, OFlags::PATH | OFlags::DIRECTORY)
}

/// A file that the process has open or mapped at a checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NamedFile {
    /// The name of the file.
    pub location: Location,
}

impl NamedFile {
    /// Refers to the file at `location`.
    pub fn new(location: Location) -> Self {
        Self { location }
    }

    /// Reopens this file for a restored program, with the `flags` of `open(2)`. If this host lacks
    /// the file or has another version, opens the checkpoint's in-memory copy (a substitute)
    /// instead. That is permitted only for reading, since writes would not reach the real file.
    pub fn open(&self, root: &Root, mut flags: i32) -> Result<File> {
        let path = match root.substitutes.get(&self.location) {
            None => root.resolve(&self.location),
            Some(copy) if flags & libc::O_ACCMODE == libc::O_RDONLY => procfs::path_of(copy),
            Some(_) => return Err(root.unavailable(&self.location, "it is missing or has changed")),
        };
        // If the name is a symbolic link, the program's `O_PATH` descriptor referred to the link
        // itself.
        if flags & libc::O_PATH != 0 && root.resolve(&self.location).is_symlink() {
            flags |= libc::O_NOFOLLOW;
        }
        let file = access::open_for_program(&path, OFlags::from_bits_retain(flags as u32));
        file.map_err(|error| root.unavailable(&self.location, error))
    }
}
