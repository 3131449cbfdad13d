//! Access to files in directories that other users can change.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{Dir, OFlags};

use crate::procfs;

/// A reference to the inode of a directory entry. Checks of its metadata remain valid if another
/// process replaces the entry. Drop it before deleting the entry, which NFS would only rename.
#[derive(Debug)]
pub(super) struct Inode {
    pub(super) handle: File,
    pub(super) metadata: Metadata,
}

impl Inode {
    /// Opens the inode at `path` with `O_PATH`, without following a final symbolic link, and reads
    /// its metadata. Both stay consistent even if another process replaces the name. Returns `None`
    /// if the path does not exist.
    pub(super) fn at(path: &Path) -> io::Result<Option<Self>> {
        let handle = match open(path, OFlags::PATH | OFlags::NOFOLLOW) {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            handle => handle?,
        };
        let metadata = handle.metadata()?;
        Ok(Some(Self { handle, metadata }))
    }

    pub(super) fn open(&self, flags: OFlags) -> io::Result<File> {
        open_as_owner(&procfs::path_of(&self.handle), flags)
    }
}

/// Opens a file for Plurix's own use. If the user owns the file, reading it does not change its
/// access time, which the program may have set.
pub(super) fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    match open_with_exact_flags(path, flags | OFlags::NOATIME) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            open_with_exact_flags(path, flags)
        }
        result => result,
    }
}

fn open_with_exact_flags(path: &Path, flags: OFlags) -> io::Result<File> {
    let open = || rustix::fs::open(path, flags | OFlags::CLOEXEC, 0.into());
    Ok(rustix::io::retry_on_intr(open)?.into())
}

/// Like [`open`], even if the file's mode denies that to its owner, as the call that created it
/// could. Capabilities do not help on NFS, or if the user namespace does not map the file's group.
pub(super) fn open_as_owner(path: &Path, flags: OFlags) -> io::Result<File> {
    retry_with_owner_access(path, || open(path, flags))
}

/// Like [`open_as_owner`], for a descriptor that the program gets, and that has only `flags`.
pub(super) fn open_for_program(path: &Path, flags: OFlags) -> io::Result<File> {
    retry_with_owner_access(path, || open_with_exact_flags(path, flags))
}

fn retry_with_owner_access(path: &Path, open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    open().or_else(|error| match error.kind() {
        ErrorKind::PermissionDenied => with_owner_access(path, open).map_err(|_| error),
        _ => Err(error),
    })
}

/// Returns the names in `directory`, without changing its access time if the user owns it.
pub(super) fn list_names(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::new(open(directory, OFlags::DIRECTORY)?)? {
        let name = OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned();
        if name != "." && name != ".." {
            names.push(name);
        }
    }
    Ok(names)
}

/// Gives the owner of `path` all permissions for it, runs `action`, and restores the original
/// permissions even if `action` fails.
pub(super) fn with_owner_access<T>(
    path: &Path,
    action: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let handle = open(path, OFlags::PATH)?;
    let link = procfs::path_of(&handle);
    let original = handle.metadata()?.permissions();
    fs::set_permissions(&link, PermissionsExt::from_mode(original.mode() | 0o700))?;
    let result = action();
    fs::set_permissions(&link, original).and(result)
}

/// Creates a file that only its owner can access. Fails if the name exists.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true);
    options.mode(0o600).open(path)
}

/// Iterates over the entries of `directory` that can be read. There are none if it is inaccessible.
pub(super) fn readable_entries<P: AsRef<Path>>(directory: P) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}
