//! The services that the tracer needs from the companion.

use std::os::fd::OwnedFd;
use std::path::Path;

use crate::error::Result;

/// The storage and the surroundings of a [`ProcessTree`](crate::ProcessTree).
pub trait Host {
    /// Shows a warning to the user.
    fn warn(&mut self, text: String);

    /// Marks the start or the end of an operation that a file server can delay.
    fn set_waiting(&mut self, is_waiting: bool);

    /// Returns whether [`write_output`](Self::write_output) should be delayed.
    fn is_congested(&mut self) -> bool;

    /// Accepts bytes for standard output (`stream` 0) or standard error (`stream` 1).
    /// `is_alone` is set if the job has only one thread.
    fn write_output(&mut self, stream: usize, bytes: &[u8], is_alone: bool) -> Result<()>;

    /// Decides what the dynamic loader finds at `path`.
    fn library(&mut self, path: &Path) -> Result<Library>;

    /// Returns a stored script that an interpreter gets instead of the file at `path`.
    fn script(&mut self, _path: &Path) -> Result<Option<std::fs::File>> {
        Ok(None)
    }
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
