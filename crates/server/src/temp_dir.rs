//! Directories for heaps that nobody keeps.
//!
//! Whoever uses one has a shared lock on it, which ends with the process. So whoever makes the next one can
//! tell what processes that were killed have left, and removes it; and systemd-tmpfiles, which clears old
//! files away, spares a directory that is locked, with all that is in it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

/// Digits of a random number at the end of the name.
const SUFFIX_DIGITS: usize = 16;

/// A directory of this process's own, in that for temporary files. It is removed when this is dropped, or by
/// the next process that makes one.
#[derive(Debug)]
pub struct TemporaryDir {
    path: PathBuf,
    _lock: File,
}

impl TemporaryDir {
    /// A new one.
    pub fn new() -> io::Result<Self> {
        let (parent, prefix) = (std::env::temp_dir(), prefix());
        remove_abandoned(&parent, &prefix);
        loop {
            let mut random = [0; SUFFIX_DIGITS / 2];
            getrandom::fill(&mut random).map_err(io::Error::other)?;
            let random = u64::from_ne_bytes(random);
            let path = parent.join(format!("{prefix}{random:016x}"));
            DirBuilder::new().mode(0o700).create(&path)?;
            // Before it is locked, another process may take it for dead.
            let lock = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            // On a file system without locks nothing is taken for dead.
            let _ = flock(&lock, FlockOperation::LockShared);
            if path.exists() {
                return Ok(Self { path, _lock: lock });
            }
        }
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The place for a heap in it.
    #[must_use]
    pub fn heap(&self) -> PathBuf {
        heap_in(&self.path)
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        // What cannot be removed now is removed by the next process that makes one.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn heap_in(directory: &Path) -> PathBuf {
    directory.join("heap")
}

/// How the names begin. Machines may share the directory, and know nothing of each other's locks.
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
        // A page server may live a little longer than the process that has started it.
        if is_ours && let Some(_locks) = lock(&path).zip(lock(&heap_in(&path))) {
            // What cannot be removed is left to the system's own cleaning.
            let _ = fs::remove_dir_all(&path);
        }
    }
}

/// Locks a directory that nobody uses; one that is not there needs no lock.
fn lock(directory: &Path) -> Option<Option<File>> {
    match File::open(directory) {
        Ok(file) => {
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            locked.is_ok().then_some(Some(file))
        }
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(None),
    }
}
