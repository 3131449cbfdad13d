//! Prompt release of file locks.

use std::fs::File;
use std::ops::Deref;

/// A file whose `flock` lock, if it has one, is released on drop.
///
/// Closing the file is not enough: a child process that another thread is spawning shares the
/// descriptor, and thus the lock, until it calls `exec`.
#[derive(Debug)]
pub struct LockedFile(pub File);

impl Deref for LockedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}
