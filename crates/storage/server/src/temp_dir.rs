//! Temporary directories for throwaway heaps.
//!
//! The owning process holds a shared lock on its directory, which the kernel releases when the
//! process exits. The next process that creates a temporary directory can therefore detect and
//! remove the directories of killed processes. The lock also keeps systemd-tmpfiles from deleting
//! old files in the directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Once;

use plurix_sys::{DeferredFree, private};
use rustix::fs::{FlockOperation, OFlags, flock, statvfs};
use rustix::process::geteuid;
use tracing::warn;

/// Number of random hexadecimal digits at the end of a directory name.
const SUFFIX_DIGITS: usize = 16;
/// Free space that a new heap needs: two WAL segments of the default size.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// A private directory under the system's temporary directory.
///
/// It is removed on drop or, if the process is killed, by the next process that creates one.
#[derive(Debug)]
pub struct TemporaryDir {
    path: PathBuf,
    lock: File,
    /// Set on drop. Declared after `lock`, so that it has the last reference to the directory.
    deferred: Option<DeferredFree>,
}

impl TemporaryDir {
    /// Creates a temporary directory, after removing any that killed processes have left.
    ///
    /// If `TMPDIR` is missing, read-only or nearly full, the first usable one of `/tmp`,
    /// `/var/tmp`, the home directory and `/dev/shm` replaces it.
    pub fn new() -> io::Result<Self> {
        static WARN: Once = Once::new();
        let (preferred, prefix) = (std::env::temp_dir(), prefix());
        let parents = [preferred.clone(), "/tmp".into(), "/var/tmp".into()].into_iter();
        let home = std::env::var_os("HOME").map(PathBuf::from);
        for parent in parents.chain(home).chain(["/dev/shm".into()]) {
            remove_abandoned(&parent, &prefix);
            if has_space(&parent)
                && let Ok(created) = Self::create_in(&parent, &prefix)
            {
                if parent != preferred {
                    WARN.call_once(|| warn!(target: "plurix::progress", "{} is missing, read-only or full; using {} for temporary files", preferred.display(), parent.display()));
                }
                return Ok(created);
            }
        }
        Self::create_in(&preferred, &prefix)
    }

    fn create_in(parent: &Path, prefix: &str) -> io::Result<Self> {
        loop {
            let random = getrandom::u64().map_err(io::Error::other)?;
            let path = parent.join(format!("{prefix}{random:016x}"));
            DirBuilder::new().mode(0o700).create(&path)?;
            // Retry if the directory has disappeared. Until it is locked, another process may
            // remove it as abandoned.
            let lock = match open_own(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            // Ignore a locking error. On a file system without locks, other processes cannot lock
            // the directory either, so they never remove it as abandoned.
            let _ = flock(&lock, FlockOperation::LockShared);
            if path.exists() {
                return Ok(Self {
                    path,
                    lock,
                    deferred: None,
                });
            }
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path through `/proc` that leads to this directory even if another user renames it
    /// or one of its parents.
    #[must_use]
    pub fn pinned_path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.lock.as_raw_fd()).into()
    }

    /// Returns the path of the subdirectory for a heap.
    #[must_use]
    pub fn heap(&self) -> PathBuf {
        heap_in(&self.path)
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        let mut paths = vec![self.path.clone()];
        for index in 0.. {
            let Some(path) = paths.get(index) else { break };
            let is_directory = path.symlink_metadata().is_ok_and(|it| it.is_dir());
            let entries = is_directory.then(|| fs::read_dir(path).ok()).flatten();
            paths.extend(entries.into_iter().flatten().flatten().map(|it| it.path()));
        }
        self.deferred = Some(DeferredFree::new(paths));
        // Any leftovers are removed by the next process that creates a temporary directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn has_space(directory: &Path) -> bool {
    // A file system without a size limit reports zero blocks.
    statvfs(directory).is_ok_and(|it| {
        it.f_blocks == 0 || it.f_bavail.saturating_mul(it.f_frsize) >= FREE_BYTES_MIN
    })
}

/// Opens a directory of this user. Never follows a link or blocks on a named pipe.
fn open_own(path: &Path) -> io::Result<File> {
    let directory = private::open_with(path, OFlags::DIRECTORY | OFlags::NOFOLLOW)?;
    match directory.metadata()?.uid() == geteuid().as_raw() {
        true => Ok(directory),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

fn heap_in(directory: &Path) -> PathBuf {
    directory.join("heap")
}

/// Returns the prefix of directory names. It includes the host name, because hosts may share the
/// parent directory without seeing each other's locks.
fn prefix() -> String {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("plurix-temporary-{}-", host.trim())
}

fn remove_abandoned(parent: &Path, prefix: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let random = name.to_str().and_then(|name| name.strip_prefix(prefix));
        let is_ours = random.is_some_and(|random| {
            random.len() == SUFFIX_DIGITS && random.bytes().all(|digit| digit.is_ascii_hexdigit())
        });
        let path = entry.path();
        // Also lock the heap, because a page server may briefly outlive the process that started
        // it.
        if is_ours
            && let Some(_lock) = lock(&path)
            && let Some(_heap_lock) = lock(&heap_in(&path))
        {
            // Any leftovers are left to the operating system's cleanup.
            let _ = fs::remove_dir_all(&path);
        }
    }
}

/// Locks `directory` exclusively. Returns `None` if it is in use, and `Some(None)` if it does not
/// exist.
fn lock(directory: &Path) -> Option<Option<File>> {
    match open_own(directory) {
        Ok(file) => {
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            locked.is_ok().then_some(Some(file))
        }
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(None),
    }
}
