//! The file operations that the log can undo.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;

use crate::{Host, Result, Write};

/// A change to files that has not taken effect yet, and that may fail. Paths are absolute. Flags
/// are those of the corresponding system call.
pub enum Operation<'a> {
    /// Writes to an open file.
    Write(Write<'a>),
    /// Opens a path with these flags, which may create or truncate a file.
    Open(PathBuf, i32),
    /// Sets the size of the file at a path.
    Truncate(PathBuf, u64),
    /// Sets the size of an open file.
    Resize(File, u64),
    /// Allocates or zeroes a range of an open file, with the flags of `fallocate`.
    Allocate(File, Range<u64>, i32),
    /// Creates a shared mapping.
    Map {
        /// The file to map.
        file: File,
        /// The size of the mapping in bytes.
        length: u64,
        /// Whether the mapping permits stores from the start.
        is_writable: bool,
    },
    /// Changes the permissions of a file.
    ChangeMode(PathBuf),
    /// Sets the timestamps of a file.
    SetTimes(PathBuf),
    /// Creates an entry with a file type such as `S_IFDIR`.
    Create(PathBuf, u32),
    /// Makes the second path a hard link to the first.
    Link(PathBuf, PathBuf),
    /// Deletes an entry that is not a directory.
    Unlink(PathBuf),
    /// Deletes an empty directory.
    RemoveDirectory(PathBuf),
    /// Renames the first path to the second, with the flags of `renameat2`.
    Rename(PathBuf, PathBuf, u32),
}

/// A thread's request to perform an [`Operation`].
pub struct Request<'a> {
    /// The id of the thread.
    pub thread: i32,
    /// Whether the program has no other threads and no child processes.
    pub is_alone: bool,
    /// The storage of the log.
    pub host: &'a mut dyn Host,
    /// Performs the operation, and returns its result or a negated error number. It is called at
    /// most once.
    pub execute: &'a mut dyn FnMut() -> Result<i64>,
    /// The result of `execute`, once it has been called.
    pub result: Option<i64>,
}

impl Request<'_> {
    pub(crate) fn complete(&mut self) -> Result<i64> {
        Ok(*self.result.insert((self.execute)()?))
    }
}

/// What happens to an operation that has been logged.
#[derive(Debug, Clone, Copy)]
pub enum Outcome {
    /// The kernel executes the call, unless it already has.
    Proceed,
    /// The call is skipped, and has this result.
    Return(i64),
    /// The thread makes the call again after a short pause.
    Retry,
}
