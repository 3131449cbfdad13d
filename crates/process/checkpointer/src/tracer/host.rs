//! The services that the tracer needs from the companion.

use std::os::fd::OwnedFd;
use std::path::Path;

use crate::error::Result;

/// The storage and the surroundings of a [`ProcessTree`](crate::ProcessTree).
pub trait Host {
    /// Shows a warning to the user.
    fn warn(&mut self, text: String);

    /// Marks the start of an operation that a file server can delay. Restarts a wait in progress.
    fn start_wait(&mut self);

    /// Records that no operation that a file server can delay is in progress.
    fn end_wait(&mut self);

    /// Returns whether [`write_output`](Self::write_output) should be delayed.
    fn is_congested(&mut self) -> bool;

    /// Accepts bytes for standard output (`stream` 0) or standard error (`stream` 1).
    fn write_output(&mut self, stream: usize, bytes: &[u8], writers: Writers) -> Result<()>;

    /// Decides what the dynamic loader finds at `path`.
    fn library(&mut self, path: &Path) -> Result<Library>;

    /// Returns a stored script that an interpreter gets instead of the file at `path`.
    fn script(&mut self, _path: &Path) -> Result<Option<std::fs::File>> {
        Ok(None)
    }
}

/// How many threads of a job could have written a piece of output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    /// The job has only one thread.
    One,
    /// The job has several threads, whose output may have another order after a restore.
    Several,
}

/// What the dynamic loader finds at a path.
#[derive(Debug)]
pub enum Library {
    /// Whatever this host has there.
    OnHost,
    /// This file.
    Stored(OwnedFd),
    /// A directory.
    Directory,
    /// Nothing.
    Absent,
}
