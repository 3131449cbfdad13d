//! Deleted directories, symbolic links and FIFOs.
//!
//! When the program deletes an entry, the undo log may only rename it to a hidden *backup name*, so
//! that a rollback can bring it back. `/proc` then shows that name for the open inode.

use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use plurix_undo::BACKUP_PREFIX;
use rustix::fs::{CWD, FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result};
use crate::files::{Location, Root, is_unlinked};
use crate::procfs;
use crate::tracer::Target;

/// An inode that has neither a name nor data. It is restored by creating and deleting an entry.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Deleted {
    /// The last name, if it is that of a backup, which nothing else can be using.
    backup: Option<Location>,
    mode: u32,
    /// The target of a symbolic link.
    target: OsString,
}

impl Kind for Deleted {
    fn state_is_in_inode(&self) -> bool {
        true
    }

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok((file.metadata.is_dir() || file.metadata.is_symlink()) && is_unlinked(&file.path))
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        // An empty path reads the open link itself. This fails for a directory, which has no
        // target.
        let target = rustix::fs::readlinkat(file.duplicate().context(CAPTURE)?, "", []);
        Ok(Self {
            target: OsString::from_vec(target.unwrap_or_default().into_bytes()),
            ..Self::new(process.files.root(), &file.path, file.metadata.mode())
        })
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        Ok(self.recreate(context.root).context(RESTORE)?.into())
    }
}

impl Deleted {
    /// Describes an inode that `/proc` shows as `shown_path`.
    pub(crate) fn new(root: &Root, shown_path: &Path, mode: u32) -> Self {
        let last_name = procfs::strip_deleted(shown_path).unwrap_or(shown_path);
        let is_hidden_name = is_unlinked(last_name);
        Self {
            backup: is_hidden_name.then(|| root.locate(last_name)),
            mode,
            target: OsString::new(),
        }
    }

    /// Describes an empty regular file, as a substitute for a file that no longer exists.
    pub(super) fn empty_file() -> Self {
        Self {
            backup: None,
            mode: libc::S_IFREG | 0o600,
            target: OsString::new(),
        }
    }

    /// Re-creates this deleted file, directory, link or FIFO, by creating an entry and deleting it
    /// again. Returns an `O_PATH` descriptor of the new inode.
    pub(crate) fn recreate(&self, root: &Root) -> io::Result<File> {
        // Prefer the inode's last name, if that was a backup name, because nothing else uses it.
        if let Some(backup) = &self.backup
            && let Ok(file) = self.create_and_delete(&root.resolve(backup))
            // On NFS, the descriptor of a deleted directory is stale, and `metadata` fails.
            && file.metadata().is_ok()
        {
            return Ok(file);
        }

        // Otherwise, use a random name in a temporary directory.
        let name = format!("{BACKUP_PREFIX}{:x}", RandomState::new().hash_one(0));
        let create_in = |parent: PathBuf| self.create_and_delete(&parent.join(&name));
        create_in("/dev/shm".into()).or_else(|_| create_in(std::env::temp_dir()))
    }

    /// Creates an inode of the saved type at `path`, and deletes the entry again. Returns an
    /// `O_PATH` descriptor of the deleted inode, which has the saved permissions.
    fn create_and_delete(&self, path: &Path) -> io::Result<File> {
        let kind = FileType::from_raw_mode(self.mode);
        let no_permissions = Mode::empty();
        match kind {
            FileType::Directory => rustix::fs::mkdir(path, no_permissions)?,
            FileType::Symlink => rustix::fs::symlink(&self.target, path)?,
            _ => rustix::fs::mknodat(CWD, path, kind, no_permissions, 0)?,
        }

        // Delete the entry even if it could not be opened, so that nothing is left behind.
        let opened = crate::sys::open(path, OFlags::PATH | OFlags::NOFOLLOW);
        fs::remove_file(path).or_else(|_| fs::remove_dir(path))?;
        let file = opened?;

        // `fchmod` rejects an `O_PATH` descriptor, so go through `/proc`. A link has no
        // permissions.
        if kind != FileType::Symlink {
            fs::set_permissions(procfs::path_of(&file), PermissionsExt::from_mode(self.mode))?;
        }
        Ok(file)
    }
}
