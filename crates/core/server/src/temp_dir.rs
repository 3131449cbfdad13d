//! Temporary directories for throwaway heaps.
//!
//! The owning process holds a shared lock on its directory, which the kernel releases when the
//! process exits. The next process that creates a temporary directory can therefore detect and
//! remove the directories of killed processes. The lock also keeps systemd-tmpfiles from deleting
//! old files in the directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

/// Number of random hexadecimal digits at the end of a directory name.
const SUFFIX_DIGITS: usize = 16;

/// A private directory under the system's temporary directory.
///
/// It is removed on drop or, if the process is killed, by the next process that creates one.
#[derive(Debug)]
pub struct TemporaryDir {
    path: PathBuf,
    _lock: File,
}

impl TemporaryDir {
    /// Creates a temporary directory, after removing any that killed processes have left.
    pub fn new() -> io::Result<Self> {
        let (parent, prefix) = (std::env::temp_dir(), prefix());
        remove_abandoned(&parent, &prefix);
        loop {
            let mut random = [0; SUFFIX_DIGITS / 2];
            getrandom::fill(&mut random).map_err(io::Error::other)?;
            let random = u64::from_ne_bytes(random);
            let path = parent.join(format!("{prefix}{random:016x}"));
            DirBuilder::new().mode(0o700).create(&path)?;
            // Retry if the directory has disappeared. Until it is locked, another process may
            // remove it as abandoned.
            let lock = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            // Ignore a locking error. On a file system without locks, other processes cannot lock
            // the directory either, so they never remove it as abandoned.
            let _ = flock(&lock, FlockOperation::LockShared);
            if path.exists() {
                return Ok(Self { path, _lock: lock });
            }
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the subdirectory for a heap.
    #[must_use]
    pub fn heap(&self) -> PathBuf {
        heap_in(&self.path)
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        // Any leftovers are removed by the next process that creates a temporary directory.
        let _ = fs::remove_dir_all(&self.path);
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
        if is_ours && let Some(_locks) = lock(&path).zip(lock(&heap_in(&path))) {
            // Any leftovers are left to the operating system's cleanup.
            let _ = fs::remove_dir_all(&path);
        }
    }
}

/// Locks `directory` exclusively. Returns `None` if it is in use, and `Some(None)` if it does not
/// exist.
fn lock(directory: &Path) -> Option<Option<File>> {
    match File::open(directory) {
        Ok(file) => {
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            locked.is_ok().then_some(Some(file))
        }
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(None),
    }
}
