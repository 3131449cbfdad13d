//! Error types. Each message states what failed, where, and what to do.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use plurix_wire::message::shards::ShardId;
use plurix_wire::{CheckpointId, CommitNumber};
use rustix::io::Errno;

/// Failure of an operation on a data directory.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// A file system operation failed.
    #[error(transparent)]
    Io(FileError),
    /// The disk is too full for the file that is named.
    #[error("not enough space for {0}; free some disk space")]
    NoSpace(String),
    /// A file does not exist.
    #[error("{} is missing; restore it from a backup", .0.display())]
    Missing(PathBuf),
    /// A file is corrupt, has the wrong length, or belongs to another store.
    #[error("{} is damaged at byte {offset}: {reason}; restore it from a backup", file.display())]
    Damaged {
        /// Path of the file.
        file: PathBuf,
        /// Byte offset of the corruption, or of the structure that contains it.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },
    /// Another version of Plurix wrote a file.
    #[error(
        "{} has format version {found}, but this build reads only version {supported}; use the \
         version of Plurix that wrote it",
        file.display()
    )]
    UnsupportedVersion {
        /// Path of the file.
        file: PathBuf,
        /// Format version of the file.
        found: u32,
        /// The format version that this build can read.
        supported: u32,
    },
    /// The request is invalid, or the directory is not suitable for it. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The requested heap size differs from the size of the stored heap.
    #[error(
        "{} holds a heap of {existing} bytes, but {requested} were requested; set the heap size to \
         {existing}, or choose another directory", directory.display()
    )]
    HeapSizeMismatch {
        /// The data directory.
        directory: PathBuf,
        /// Size of the stored heap in bytes.
        existing: u64,
        /// Requested heap size in bytes.
        requested: u64,
    },
    /// The requested store, checkpoint or shard does not exist.
    #[error("{0}")]
    NotFound(String),
    /// No usable checkpoint leads to the WAL, so recovery has no starting point.
    #[error("{0}")]
    Unrecoverable(String),
    /// The WAL contains commits, after this one, whose data was held only by the writing stations
    /// (invalidate mode). The heap can be [rolled back](crate::Store::roll_back_to_newest_usable).
    #[error("the data of the commits after commit {0} was held only by stations")]
    RetainedCommit(CommitNumber),
    /// The caller of a replay failed to apply a valid record.
    #[error("{0}")]
    Apply(String),
    /// A checkpoint is unreadable.
    #[error("checkpoint {} cannot be used: {reason}", id.0)]
    Unusable {
        /// The checkpoint.
        id: CheckpointId,
        /// The error of the file that could not be read.
        reason: String,
    },
    /// The page server removed the checkpoint during the operation, because newer ones replaced it.
    #[error(
        "checkpoint {} was removed by the page server during the operation; use a newer one, or \
         increase the server's --keep-checkpoints",
        .0.0
    )]
    Removed(CheckpointId),
    /// No intact copy of a shard of a team checkpoint can be read.
    #[error("shard {id} of a team checkpoint is unavailable: {reason}")]
    ShardUnavailable {
        /// The shard.
        id: ShardId,
        /// Why its copies could not be read.
        reason: String,
    },
}

impl StoreError {
    pub(crate) fn damaged(file: impl Into<PathBuf>, offset: u64, reason: impl ToString) -> Self {
        Self::Damaged {
            file: file.into(),
            offset,
            reason: reason.to_string(),
        }
    }

    /// Returns whether the files are corrupt, so that replacing them with a copy would help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } | Self::Missing(_) | Self::Unrecoverable(_) => true,
            Self::Io(error) => Errno::from_io_error(&error.source) == Some(Errno::IO),
            _ => false,
        }
    }
}

impl From<FileError> for StoreError {
    fn from(error: FileError) -> Self {
        match error.source.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                Self::NoSpace(error.path.display().to_string())
            }
            _ => Self::Io(error),
        }
    }
}

/// A failed file system operation.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct FileError {
    /// The attempted operation, as a verb such as "read".
    pub operation: &'static str,
    /// The affected file.
    pub path: PathBuf,
    /// The underlying I/O error.
    pub source: Arc<io::Error>,
}

/// Failure to append to or sync the WAL.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    /// A write to preallocated space failed. Commits since the last sync may not be durable.
    #[error("the write-ahead log has failed: {0}; restart the page server")]
    Failed(FileError),
    /// The space reserved for control records is exhausted.
    #[error(
        "not enough log space for a record of {bytes} bytes ({available} available); \
         free some disk space"
    )]
    NoSpace {
        /// Size of the record in bytes.
        bytes: u64,
        /// Available log space in bytes.
        available: u64,
    },
    /// The identity file could not be replaced. The previous identity remains in effect.
    #[error("the new term could not be recorded: {0}; if the disk is full, free some disk space")]
    Identity(FileError),
}

/// Failure to read a page from a checkpoint file.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct UnreadablePage {
    /// Id of the checkpoint file that holds the page.
    pub file_id: CheckpointId,
    /// The underlying error.
    pub source: StoreError,
}
