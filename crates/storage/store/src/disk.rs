//! The disk abstraction, which lets the same store logic run on a real directory and on a simulated
//! disk that crashes.
//!
//! File names are relative to the data directory and use `/` as the separator. Except for writes to
//! a [`SegmentFile`], every operation is atomic and durable when it returns. Crash recovery relies
//! on this.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::FileError;

/// Random access to immutable files, by name.
pub trait ReadFiles: Send + Sync {
    /// Returns the path of `name` for use in messages. An empty name refers to the directory
    /// itself.
    fn path(&self, name: &str) -> PathBuf;

    /// Length of a file in bytes.
    fn length(&self, name: &str) -> Result<u64, FileError>;

    /// Fills `buffer` with the bytes at `offset` of a file.
    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError>;

    /// Builds the error for a failed `operation` on the file `name`.
    fn file_error(&self, operation: &'static str, name: &str, source: io::Error) -> FileError {
        FileError {
            operation,
            path: self.path(name),
            source: Arc::new(source),
        }
    }
}

/// Reads, writes and removes the files of one store. Usable from any thread, concurrently with
/// other disk operations.
pub trait Directory: ReadFiles {
    /// Returns the entry names of `directory` in any order, or an empty list if it does not exist.
    fn list(&self, directory: &str) -> Result<Vec<String>, FileError>;

    /// Replaces the contents of `buffer` with the file's bytes. The range `skip` is filled with
    /// zeros instead of being read, and trailing zeros may be omitted.
    fn read(&self, name: &str, skip: Range<u64>, buffer: &mut Vec<u8>) -> Result<(), FileError>;

    /// Atomically creates or replaces a small file. A crash leaves either the old or the new
    /// contents.
    ///
    /// # Errors
    /// Returns any file system error. The file may then have either the old or the new contents.
    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), FileError>;

    /// Removes a file.
    fn remove(&self, name: &str) -> Result<(), FileError>;

    /// Returns the time since the Unix epoch. Used for display only.
    fn now(&self) -> Duration;

    /// Creates the file access for one writer of large files.
    fn files(self: Arc<Self>) -> io::Result<Box<dyn Files + Send>>;

    /// Returns the free disk space in bytes, if known.
    fn free_bytes(&self) -> Option<u64>;
}

/// One process's handle to the storage of a store.
pub trait Disk {
    /// A WAL segment that is open for appending.
    type File: SegmentFile;

    /// Returns a shared handle to the data directory.
    fn directory(&self) -> Arc<dyn Directory>;

    /// Creates the directory if necessary and locks it until the disk is dropped.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if it is already locked. The message is the lock's holder.
    fn lock(&mut self) -> io::Result<()>;

    /// Opens an existing segment of length `bytes` for appending at `offset`, and ensures that all
    /// of its blocks are allocated. `cold` means that no process has written the segment since
    /// boot.
    fn open(&mut self, name: &str, bytes: u64, offset: u64, cold: bool) -> io::Result<Self::File>;

    /// Rewrites a range of a segment from the page cache and waits until it is durable.
    fn rewrite(&mut self, part: &UnsyncedRange) -> io::Result<()>;

    /// Creates a segment and waits until it is ready.
    fn create(&mut self, segment: NewSegment) -> io::Result<Self::File>;

    /// Starts creating a segment in the background. Only one creation may be in progress.
    fn start_create(&mut self, segment: NewSegment);

    /// Takes the result of the last [`start_create`](Self::start_create), if it has completed.
    fn poll_create(&mut self) -> Option<io::Result<Self::File>>;

    /// Syncs and closes a segment in the background after its last append.
    fn retire(&mut self, file: Self::File);

    /// Starts a background sync of the current contents of `file` and of all retired segments, and
    /// [rewrites](Self::rewrite) the ranges in `earlier`. Only one sync may be in progress.
    fn start_sync(&mut self, file: &Self::File, earlier: Vec<UnsyncedRange>);

    /// Takes the result of the last [`start_sync`](Self::start_sync), if it has completed. A
    /// failure to sync a retired segment is reported here as well.
    fn poll_sync(&mut self) -> Option<io::Result<()>>;

    /// Waits until all retired segments are durable and no sync is in progress. The result of a
    /// background sync remains available from [`poll_sync`](Self::poll_sync).
    fn finish_syncs(&mut self) -> io::Result<()>;

    /// Queues `job` for execution in the background. Jobs run in FIFO order.
    fn start_job(&mut self, job: Job);

    /// Drives background jobs, for implementations that have no thread to run them.
    fn poll_jobs(&mut self);

    /// Waits until all background jobs have finished.
    fn drain(&mut self);
}

/// A background file operation. It reports its result through state shared with its creator.
pub type Job = Box<dyn FnOnce(&mut dyn Files) + Send>;

/// File access for a background [`Job`], which can write one file at a time sequentially.
pub trait Files {
    /// Returns a shared handle to the data directory.
    fn directory(&self) -> Arc<dyn Directory>;

    /// Opens a temporary file that will be renamed to `name`. Discards any unfinished file.
    fn create(&mut self, name: &str) -> io::Result<()>;

    /// Appends to the open file. The data may reach the disk at any time up to
    /// [`finish`](Self::finish).
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Syncs the open file and renames it to its final name.
    fn finish(&mut self) -> io::Result<()>;

    /// Removes the unfinished file, if any.
    fn abort(&mut self);
}

/// A WAL segment. Writes cannot fail, because all of its blocks are preallocated.
pub trait SegmentFile {
    /// Writes `bytes` at `offset`. They survive a process crash as soon as this returns.
    fn write(&mut self, offset: u64, bytes: &[u8]);

    /// Atomically writes `word` in little-endian order, after all preceding writes.
    fn publish(&mut self, offset: u64, word: u64);

    /// Waits until all written bytes are durable.
    ///
    /// # Errors
    /// Returns any file system error. Bytes written since the last successful sync may then be
    /// lost.
    fn sync(&mut self) -> io::Result<()>;
}

/// A range of a segment that an earlier process wrote and that may exist only in the page cache.
///
/// The range must be rewritten, not just synced: after a failed `fsync`, the kernel marks the
/// affected pages clean, and the next `fsync` succeeds without writing them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsyncedRange {
    /// File name of the segment.
    pub name: String,
    /// Byte range within the segment. The segment header is implicitly included.
    pub bytes: Range<u64>,
}

/// Parameters for creating a segment.
#[derive(Debug, Clone)]
pub struct NewSegment {
    /// File name of the segment.
    pub name: String,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// Initial bytes of the file. The remainder is zero.
    pub header: Vec<u8>,
    /// Whether to write zeros to every block up front, so that later syncs need no metadata
    /// updates.
    pub zero_fill: bool,
}

/// Duplicates an I/O result, preserving the error's kind and message.
pub(crate) fn clone_result(outcome: &io::Result<()>) -> io::Result<()> {
    match outcome {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}
