//! What the store asks of a disk, so that the same logic runs on a real directory and on a
//! simulated one that crashes.
//!
//! Names are relative to the store's directory and use `/`. Every operation but the stores to a
//! [`SegmentFile`] is atomic and on disk when it returns: the store's rules for crashes rest on it.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::FileError;

/// The files of one store, for whoever looks at them or replaces one, on any thread and also while the disk
/// does something else.
pub trait Directory: Send + Sync {
    /// How `name` is called in messages; the directory itself for the empty name.
    fn path(&self, name: &str) -> PathBuf;

    /// Names of the entries of `directory`, in any order; none if there is no such directory.
    fn list(&self, directory: &str) -> Result<Vec<String>, FileError>;

    /// Length of a file in bytes.
    fn length(&self, name: &str) -> Result<u64, FileError>;

    /// Replaces `buffer` by the file's bytes; zeros stand for those of `skip`, which are not read, and
    /// zeros at the end may be left out.
    fn read(&self, name: &str, skip: Range<u64>, buffer: &mut Vec<u8>) -> Result<(), FileError>;

    /// Fills `buffer` with the bytes at `offset` of a file that does not change any more.
    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError>;

    /// Replaces a small file, or creates it: after a crash it is the old one or the new one.
    ///
    /// # Errors
    /// Whatever the file system reports; which of the two is there is then unknown.
    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), FileError>;

    /// Removes a file.
    fn remove(&self, name: &str) -> Result<(), FileError>;

    /// The time since 1970, for people to read.
    fn now(&self) -> Duration;

    /// `operation` something with the file `name` failed.
    fn file_error(&self, operation: &'static str, name: &str, source: io::Error) -> FileError {
        FileError {
            operation,
            path: self.path(name),
            source: Arc::new(source),
        }
    }
}

/// One process's hold of a store.
pub trait Disk {
    /// A segment of the log, open for appending.
    type File: SegmentFile;

    /// The files.
    fn directory(&self) -> Arc<dyn Directory>;

    /// Makes the directory if there is none and locks it until the disk is dropped.
    fn lock(&mut self) -> Result<(), LockError>;

    /// Opens an existing segment of `bytes` bytes for appending at `offset` and makes sure that all its
    /// blocks are allocated. `cold` says that no process wrote it since the kernel started.
    fn open(&mut self, name: &str, bytes: u64, offset: u64, cold: bool) -> io::Result<Self::File>;

    /// Writes again what the kernel's cache has of a segment, and returns when it is on disk.
    fn rewrite(&mut self, part: &UnsyncedRange) -> io::Result<()>;

    /// Bytes that new files may take, if that is known.
    fn free_bytes(&self) -> Option<u64>;

    /// Creates a segment, and returns when it is ready.
    fn create(&mut self, segment: NewSegment) -> io::Result<Self::File>;

    /// Begins to create a segment and returns at once. One at a time.
    fn start_create(&mut self, segment: NewSegment);

    /// The outcome of the last [`start_create`](Self::start_create), once.
    fn poll_create(&mut self) -> Option<io::Result<Self::File>>;

    /// Takes a segment that is appended to no more, syncs it in the background and closes it.
    fn retire(&mut self, file: Self::File);

    /// Begins to bring on disk what is stored in `file` so far and in every retired segment, and to
    /// [write](Self::rewrite) the parts `earlier` again; returns at once. One at a time.
    fn start_sync(&mut self, file: &Self::File, earlier: Vec<UnsyncedRange>);

    /// The outcome of the last [`start_sync`](Self::start_sync), once. A retired segment that
    /// could not be synced since is a failure, too.
    fn poll_sync(&mut self) -> Option<io::Result<()>>;

    /// Waits until every retired segment is on disk and no sync is under way. The outcome of one
    /// that was can still be asked for.
    fn finish_syncs(&mut self) -> io::Result<()>;

    /// Has `job` done in the background, after those that were started before it.
    fn start_job(&mut self, job: Job);

    /// Lets the background work go on, where it does not do so by itself.
    fn poll_jobs(&mut self);

    /// Waits until all background work is done.
    fn drain(&mut self);
}

/// Work on files that nobody waits for. What comes of it, it stores where its creator finds it.
pub type Job = Box<dyn FnOnce(&mut dyn Files) + Send>;

/// The files as a [`Job`] sees them, one of which it may write piece by piece.
pub trait Files {
    /// All of them.
    fn directory(&self) -> Arc<dyn Directory>;

    /// Begins a file that will be called `name`; one that was begun before is given up.
    fn create(&mut self, name: &str) -> io::Result<()>;

    /// Appends to the file begun. What was appended may reach the disk at any time until
    /// [`finish`](Self::finish).
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Brings the file begun on disk and gives it its name.
    fn finish(&mut self) -> io::Result<()>;

    /// Removes the file begun, if there is one.
    fn abort(&mut self);
}

/// One segment, written by stores that cannot fail: its blocks are allocated.
pub trait SegmentFile {
    /// Stores `bytes` at `offset`; they survive the death of the process from then on.
    fn write(&mut self, offset: u64, bytes: &[u8]);

    /// Stores `word`, little-endian, in one piece, after everything written before it.
    fn publish(&mut self, offset: u64, word: u64);

    /// Returns when everything stored is on disk.
    ///
    /// # Errors
    /// Whatever the file system reports; the bytes stored since the last success may be lost.
    fn sync(&mut self) -> io::Result<()>;
}

/// Bytes of a segment that an earlier process stored, and that may be in the kernel's cache alone. To
/// sync them is not enough: once a sync has failed, the kernel takes what it could not write for written,
/// and the next one succeeds without it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsyncedRange {
    /// The segment.
    pub name: String,
    /// Which of its bytes; those of its head are meant as well.
    pub bytes: Range<u64>,
}

/// A segment to be created.
#[derive(Debug, Clone)]
pub struct NewSegment {
    /// Its name.
    pub name: String,
    /// Its length.
    pub bytes: u64,
    /// The bytes it begins with; the others are zero.
    pub header: Vec<u8>,
    /// Whether every block is written once, so that a later sync has no metadata to change.
    pub zero_fill: bool,
}

/// Why a directory could not be locked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Somebody else has it.
    #[error("already locked")]
    Held {
        /// The process that says it has it.
        pid: Option<u32>,
    },
    /// The lock could not be tried.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An outcome to be told twice.
pub(crate) fn clone_result(outcome: &io::Result<()>) -> io::Result<()> {
    match outcome {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}
