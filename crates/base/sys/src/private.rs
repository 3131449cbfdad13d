//! Files and directories that other users can neither read nor supply, whatever the umask.
//!
//! A user who can write to a parent directory can substitute a directory at any time. Each file's
//! owner is therefore also checked when it is opened, on the descriptor.

use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;

/// The permission bits of the group and of all other users.
const SHARED: u32 = 0o077;
const SHARED_WRITE: u32 = 0o022;
const SHARED_SEARCH: u32 = 0o011;

/// Opens a file for reading. Fails if it belongs to another user, unless either user is root.
pub fn open(path: &Path) -> io::Result<File> {
    open_with(path, OFlags::RDONLY)
}

/// Like [`open`], with `flags`. A new file gets mode 0600.
pub fn open_with(path: &Path, flags: OFlags) -> io::Result<File> {
    let open = || rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    let file = File::from(rustix::io::retry_on_intr(open)?);
    if !geteuid().is_root() {
        check_owner(path, &file.metadata()?)?;
    }
    Ok(file)
}

/// Creates an empty file with mode 0600. An existing file or link is replaced, never written to.
pub fn create(path: &Path) -> io::Result<File> {
    let create = || open_with(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL);
    create().or_else(|error| match error.kind() {
        ErrorKind::AlreadyExists => fs::remove_file(path).and_then(|()| create()),
        _ => Err(error),
    })
}

/// Creates a directory and its missing parents with mode 0700.
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a private directory, or checks that no other user can have supplied the contents of the
/// existing one. Other users lose write access to it, and all access if it is empty.
pub fn secure_dir(path: &Path) -> io::Result<()> {
    // A trailing slash would make `symlink_metadata` follow a link.
    let path = path.components().as_path();
    if !path.exists() {
        create_dir(path)?;
    }
    check_owner(path, &path.symlink_metadata()?)?;
    let found = path.metadata()?;
    check_owner(path, &found)?;
    let check = || check_entries(path, found.mode() & SHARED_SEARCH != 0);
    check()?;
    let is_empty = fs::read_dir(path)?.next().is_none();
    let revoked = found.mode() & if is_empty { SHARED } else { SHARED_WRITE };
    if revoked == 0 {
        return Ok(());
    }
    // A directory such as /tmp is shared on purpose.
    let is_public = Mode::from_raw_mode(found.mode()).contains(Mode::SVTX) && !is_empty;
    if is_public || found.uid() != geteuid().as_raw() {
        let problem = "is shared with other users; use a subdirectory";
        return Err(refuse(path, problem));
    }
    fs::set_permissions(path, Permissions::from_mode(found.mode() & !revoked))?;
    // Another user may have added an entry since the first check.
    check()
}

/// Checks the owners of a directory's entries. If other users can reach the entries (`is_exposed`),
/// also checks their modes and their own entries.
fn check_entries(directory: &Path, is_exposed: bool) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let found = match path.symlink_metadata() {
            Err(error) if is_gone(&error) => continue,
            found => found?,
        };
        check_owner(&path, &found)?;
        if is_exposed && found.is_file() && found.mode() & SHARED_WRITE != 0 {
            let problem = "is writable by other users; choose a new directory, or run \
                           'chmod -R go-w' on this one if you trust its contents";
            return Err(refuse(&path, problem));
        }
        if is_exposed && found.is_dir() && found.mode() & SHARED_SEARCH != 0 {
            check_entries(&path, true)?;
        }
    }
    Ok(())
}

/// Returns whether `error` means that a file has been removed, possibly by another NFS client.
#[must_use]
pub fn is_gone(error: &io::Error) -> bool {
    [ErrorKind::NotFound, ErrorKind::StaleNetworkFileHandle].contains(&error.kind())
}

fn check_owner(path: &Path, found: &Metadata) -> io::Result<()> {
    let owner = found.uid();
    if owner == 0 || owner == geteuid().as_raw() {
        return Ok(());
    }
    let problem = format!(
        "belongs to another user (id {owner}), who could run code as you through it; choose a \
         directory of your own"
    );
    Err(refuse(path, &problem))
}

fn refuse(path: &Path, problem: &str) -> io::Error {
    let message = format!("{} {problem}", path.display());
    io::Error::new(ErrorKind::PermissionDenied, message)
}
