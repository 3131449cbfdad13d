//! The file operations that can be undone, and the threads that request them.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Result, Stat};

/// A write is emulated in parts of this size.
const PART_BYTES: u64 = 16 << 20;

/// A change to files that has not taken effect yet, and that may fail. Its paths have been resolved
/// as for the calling thread. Except for that of a write, a file may be an `O_PATH` descriptor.
pub enum Operation {
    /// Writes to a regular file.
    Write(Write),
    /// Sets the size of a file.
    Resize(File, u64),
    /// Allocates or zeroes a range of a file, with the flags of `fallocate(2)`.
    Allocate(File, Range<u64>, i32),
    /// Creates a shared mapping that permits stores.
    Map(File),
    /// Changes the mode, owner, times or extended attributes of a file.
    SetAttributes(File),
    /// Creates an object.
    Create(Entry, Creation),
    /// Makes a hard link to a file.
    Link(File, Entry),
    /// Deletes an entry that is not a directory.
    Unlink(Entry),
    /// Deletes an empty directory.
    RemoveDirectory(Entry),
    /// Renames the first entry to the second, with the flags of `renameat2(2)`.
    Rename(Entry, Entry, u32),
}

/// A directory entry that may or may not exist.
#[derive(Debug)]
pub struct Entry {
    /// A descriptor of the directory.
    pub directory: Arc<File>,
    /// The metadata of the directory when the path was resolved.
    pub stat: Stat,
    /// One component of a path, other than `.` and `..`.
    pub name: OsString,
}

/// The call that creates an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Creation {
    /// `open(2)` with these flags.
    Open(i32),
    /// `mkdir(2)`.
    Directory,
    /// Any other call. It fails if the name exists.
    Other,
}

type ReadBytes = dyn Fn(u64, &mut [u8]) -> io::Result<()> + Send;

/// A write whose bytes are fetched only if they are needed.
pub struct Write {
    /// Shares the offset and the status flags of the program's descriptor.
    pub file: File,
    /// Number of bytes.
    pub length: u64,
    /// Fills a buffer with the bytes from the given index on.
    pub read: Box<ReadBytes>,
    /// The explicit file offset, if there is one.
    pub offset: Option<u64>,
    /// The flags of `pwritev2(2)`.
    pub flags: i32,
    /// The program's `RLIMIT_FSIZE`, in bytes.
    pub size_limit: u64,
    /// Set if the bytes come from another descriptor, so that only the call itself can write them.
    pub copies_from_descriptor: bool,
}

impl Write {
    /// Performs the program's write in this process: fetches its bytes in parts of bounded size,
    /// and passes each to `write`. Returns the result of the system call, a byte count or a negated
    /// error number.
    ///
    /// The inner result of `write` is the count or the error for the program. Its outer error is a
    /// failure of Plurix, and is returned as it is.
    pub fn emulate(
        &self,
        mut write: impl FnMut(&[u8]) -> Result<io::Result<usize>>,
    ) -> Result<i64> {
        let mut done = 0;
        while done < self.length {
            let mut part = vec![0; PART_BYTES.min(self.length - done) as usize];
            let result_for_program = match (self.read)(done, &mut part) {
                Ok(()) => write(&part)?,
                Err(error) => Err(error),
            };
            match result_for_program {
                Ok(count) if count == part.len() => done += count as u64,
                // A short write ends the call.
                Ok(count) => return Ok(done as i64 + count as i64),
                // Like the kernel, report an error only if nothing has been written.
                Err(_) if done > 0 => break,
                Err(error) => return Ok(error_result(&error)),
            }
        }
        Ok(done as i64)
    }
}

/// Returns the result with which a system call reports `error`.
pub(crate) fn error_result(error: &io::Error) -> i64 {
    -i64::from(error.raw_os_error().unwrap_or(libc::EIO))
}

/// A kind of file lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// A lock of `flock(2)`.
    Whole,
    /// A lock of `fcntl(2)`, as databases take for a transaction.
    Range,
}

impl Lock {
    /// Returns the lock that the text of a file in `/proc/PID/fdinfo` shows.
    #[must_use]
    pub fn parse(info: &str) -> Option<Self> {
        let mut locks = info.lines().filter_map(|it| it.strip_prefix("lock:"));
        locks.find_map(|it| match it.split_whitespace().nth(1)? {
            "FLOCK" => Some(Self::Whole),
            "POSIX" | "OFDLCK" => Some(Self::Range),
            _ => None,
        })
    }
}

/// The thread that waits to perform an [`Operation`].
pub trait Caller {
    /// Lets the thread make its call, at most once. Returns the result or a negated error number,
    /// or `None` if the thread has died, in which case the call may have taken effect.
    fn execute(&mut self) -> Option<i64>;

    /// Returns the paths under which this process sees a `file` of the thread. There is none if the
    /// file is on a file system that only the thread's container has.
    fn locate(&mut self, file: &File) -> Vec<PathBuf>;

    /// Returns whether the kernel would permit the thread everything that it permits this process.
    fn has_same_rights(&mut self) -> bool;

    /// Returns the lock that the thread holds through the descriptor of its call.
    fn lock(&mut self) -> Option<Lock>;

    /// Returns whether the job has no other thread.
    fn is_alone(&self) -> bool;
}

/// How a thread continues after its operation has been recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The kernel executes the call, unless it already has.
    Proceed,
    /// The call has this result, and is skipped if it has not been executed.
    Return(i64),
    /// The thread makes the call again after a short pause.
    Retry,
}

impl Outcome {
    /// Returns the outcome of a call that fails with the error number `errno`.
    pub(crate) fn failure(errno: i32) -> Self {
        Self::Return(-i64::from(errno))
    }
}
