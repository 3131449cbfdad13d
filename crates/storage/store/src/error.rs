//! Error types, one per operation. Each message states what failed, where, and what to do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plurix_wire::{CheckpointId, CommitNumber};
use rustix::io::Errno;

use crate::identity::FORMAT_VERSION;
use crate::preamble::DecodeError;

/// An error that the caller of a replay returns for a record that it cannot apply.
pub(crate) type ApplyError = Box<dyn std::error::Error + Send + Sync>;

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

/// A file was written by another version of Plurix.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "{} has format version {found}, but this build reads only version {supported}; use the \
     version of Plurix that wrote it",
    file.display()
)]
pub struct UnsupportedVersion {
    /// Path of the file.
    pub file: PathBuf,
    /// Format version of the file.
    pub found: u32,
    /// The format version that this build can read.
    pub supported: u32,
}

/// Failure to open a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another page server has locked the directory.
    #[error(
        "{} is in use by {}; stop it, or choose another directory",
        directory.display(), holder(*pid)
    )]
    Locked {
        /// The data directory.
        directory: PathBuf,
        /// The process that holds the lock, if known.
        pid: Option<u32>,
    },
    /// The path does not refer to a directory.
    #[error("{} is not a directory; specify a directory, or a path where one can be created", path.display())]
    NotADirectory {
        /// The offending path.
        path: PathBuf,
    },
    /// The directory contains files that do not belong to a store.
    #[error(
        "{} contains {entry:?}, which Plurix has not written; choose an empty directory",
        directory.display()
    )]
    Foreign {
        /// The rejected directory.
        directory: PathBuf,
        /// Name of an unexpected entry.
        entry: String,
    },
    /// The directory contains a WAL but no identity file.
    #[error(
        "{} is missing, but the directory contains a write-ahead log; restore the file, or choose \
         an empty directory",
        file.display()
    )]
    IdentityMissing {
        /// Path of the identity file.
        file: PathBuf,
    },
    /// The identity file or the hard state file is invalid.
    #[error("{} is damaged or not a Plurix file: {reason}; restore it from a backup", file.display())]
    IdentityDamaged {
        /// Path of the file.
        file: PathBuf,
        /// Description of the corruption.
        reason: &'static str,
    },
    /// Another version of Plurix wrote the store.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// No valid checkpoint manifest was found.
    #[error("{reason}; restore it from a backup")]
    ManifestDamaged {
        /// The manifest's path and a description of the corruption.
        reason: String,
    },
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
    /// The WAL segment size is misaligned or out of range.
    #[error("invalid segment_bytes {segment_bytes}: expected a multiple of 4096 in {min}..={max}")]
    InvalidSegmentSize {
        /// Requested segment size in bytes.
        segment_bytes: u64,
        /// Smallest segment size that fits the largest commit.
        min: u64,
        /// Largest supported segment size.
        max: u64,
    },
    /// The disk is too full to create the first WAL segment.
    #[error("not enough space in {} for a log segment of {bytes} bytes; free some disk space, or \
         choose another directory", directory.display())]
    NoSpace {
        /// The data directory.
        directory: PathBuf,
        /// Size of the segment in bytes.
        bytes: u64,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] FileError),
}

impl OpenError {
    /// Converts a failure to decode `file`, which is the identity file or the hard state file.
    pub(crate) fn undecodable(file: &Path, error: DecodeError) -> Self {
        error.in_file(file, FORMAT_VERSION, |reason| Self::IdentityDamaged {
            file: file.to_owned(),
            reason,
        })
    }
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or("another process".into(), |pid| format!("process {pid}"))
}

/// Failure to replay the WAL. The caller must discard the records that it has already applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// Data that should be durable is missing or corrupt.
    #[error(
        "the log is damaged in {} at byte {offset}, after commit {last_commit}: {reason}; nothing \
         was loaded; restore the file from a backup", file.display()
    )]
    Damaged {
        /// Path of the segment.
        file: PathBuf,
        /// Byte offset of the corruption in the segment.
        offset: u64,
        /// Last intact commit before the corruption.
        last_commit: CommitNumber,
        /// Description of the corruption.
        reason: String,
    },
    /// A WAL segment is missing.
    #[error("log segment {} is missing after commit {last_commit}; nothing was loaded; restore \
         the file", file.display())]
    Missing {
        /// Path of the missing segment.
        file: PathBuf,
        /// Last commit before the missing segment, or zero if unknown.
        last_commit: CommitNumber,
    },
    /// The WAL contains commits whose data was held only by the writing stations (invalidate mode).
    /// The heap can be [rolled back](crate::Store::roll_back_to_newest_usable) to the latest
    /// checkpoint.
    #[error("the data of the commits after commit {last_commit} was held only by stations")]
    RetainedCommit {
        /// Last commit that can be replayed.
        last_commit: CommitNumber,
    },
    /// No checkpoint is usable, and the WAL no longer starts at the empty heap.
    #[error(
        "no checkpoint can be used: {reason}; nothing was loaded; restore the files from \
         a backup"
    )]
    NoCheckpoint {
        /// The error of each checkpoint, latest first.
        reason: String,
    },
    /// The checkpoint that the heap was rolled back to is unusable. Older checkpoints cannot
    /// replace it, because the current WAL does not continue from them.
    #[error(
        "the checkpoint that the heap was rolled back to cannot be used: {reason}; nothing was \
         loaded; restore the file from a backup, or roll back to another checkpoint"
    )]
    RollbackTargetUnusable {
        /// The errors of the rollback target and of all newer checkpoints, latest first.
        reason: String,
    },
    /// A segment file has an unexpected length.
    #[error(
        "{} has {found} bytes instead of {expected}; nothing was loaded; restore the file from a \
         backup",
        file.display()
    )]
    Length {
        /// Path of the segment.
        file: PathBuf,
        /// Length recorded in the header, or the minimum or maximum valid length, in bytes.
        expected: u64,
        /// Actual length in bytes.
        found: u64,
    },
    /// Another version of Plurix wrote the segment or a checkpoint file.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// The segment belongs to another cluster, or its index does not match its file name.
    #[error(
        "{} is not the expected log segment: {reason}; nothing was loaded; restore the \
         correct file", file.display()
    )]
    Foreign {
        /// Path of the segment.
        file: PathBuf,
        /// Description of the mismatch.
        reason: String,
    },
    /// The caller failed to apply a valid record.
    #[error("the record in {} at byte {offset} cannot be applied: {source}", file.display())]
    Apply {
        /// Path of the segment.
        file: PathBuf,
        /// Byte offset of the record in the segment.
        offset: u64,
        /// The error returned by the caller.
        source: ApplyError,
    },
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] FileError),
}

impl ReplayError {
    /// Returns whether the files are corrupt, so that restoring them from a backup would help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. }
            | Self::Missing { .. }
            | Self::NoCheckpoint { .. }
            | Self::RollbackTargetUnusable { .. }
            | Self::Length { .. }
            | Self::Foreign { .. } => true,
            Self::Io(error) => error.source.raw_os_error() == Some(Errno::IO.raw_os_error()),
            Self::UnsupportedVersion(_) | Self::RetainedCommit { .. } | Self::Apply { .. } => false,
        }
    }
}

/// Failure to append to or sync the WAL.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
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
    #[error("the new term could not be recorded: {0}; free some disk space or repair the disk")]
    Identity(FileError),
}

/// Failure to read or validate a checkpoint file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointFileError {
    /// The file does not exist.
    #[error("{} is missing; restore it from a backup", file.display())]
    Missing {
        /// Path of the checkpoint file or manifest.
        file: PathBuf,
    },
    /// The contents of the file are corrupt.
    #[error("{} is damaged at byte {offset}: {reason}; restore it from a backup", file.display())]
    Damaged {
        /// Path of the checkpoint file or manifest.
        file: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },
    /// Another version of Plurix wrote the file.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] FileError),
}

/// Failure to read a page from a checkpoint file.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct UnreadablePage {
    /// Id of the checkpoint file that holds the page.
    pub file_id: CheckpointId,
    /// The underlying error.
    pub source: CheckpointFileError,
}

/// Failure to take a checkpoint. Earlier checkpoints and the WAL are unaffected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// The disk is full.
    #[error("not enough space for {}; free some disk space", path.display())]
    NoSpace {
        /// Path of the checkpoint file or manifest.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error(transparent)]
    Io(FileError),
    /// A required page in an earlier checkpoint file is corrupt.
    #[error(transparent)]
    File(#[from] CheckpointFileError),
    /// The checkpoint cannot be built from the WAL, because the WAL is corrupt.
    #[error("the log is damaged in {} at byte {offset}: {reason}; restart the page server", file.display())]
    DamagedLog {
        /// Path of the segment.
        file: PathBuf,
        /// Byte offset of the corruption in the segment.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },
}

/// The requested checkpoint does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoSuchCheckpoint {
    /// The store has no checkpoints.
    #[error("there is no checkpoint yet; run 'plurix cluster checkpoint now' to take one")]
    None,
    /// No checkpoint has the requested id.
    #[error("there is no checkpoint {}; available checkpoints: {}", id.0, ids(known))]
    Unknown {
        /// The requested id.
        id: CheckpointId,
        /// Ids of the existing checkpoints, in ascending order.
        known: Vec<CheckpointId>,
    },
}

/// Formats `ids` as a comma-separated list.
fn ids(ids: &[CheckpointId]) -> String {
    let ids: Vec<_> = ids.iter().map(|id| id.0.to_string()).collect();
    ids.join(", ")
}

/// Failure to roll back to a checkpoint. The heap is unchanged, unless only the write of the
/// second manifest has failed, in which case the rollback is complete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The checkpoint does not exist.
    #[error(transparent)]
    NotFound(#[from] NoSuchCheckpoint),
    /// A file of the checkpoint is missing or unreadable.
    #[error("checkpoint {} cannot be used: {source}; choose another one", id.0)]
    Unusable {
        /// Id of the checkpoint.
        id: CheckpointId,
        /// The underlying error.
        source: CheckpointFileError,
    },
    /// The files required for the rollback could not be written.
    #[error(transparent)]
    Write(#[from] CheckpointError),
    /// The new generation could not be written to the identity file.
    #[error(
        "the new generation could not be recorded: {0}; free some disk space or repair the disk"
    )]
    Identity(FileError),
}

/// Failure to inspect the checkpoints of a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// The directory does not contain a store.
    #[error("{} is not a page server data directory; check the path", directory.display())]
    NoStore {
        /// The rejected directory.
        directory: PathBuf,
    },
    /// The store cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The checkpoint does not exist.
    #[error(transparent)]
    NotFound(#[from] NoSuchCheckpoint),
    /// The page server removed the checkpoint during the operation, because newer ones replaced it.
    #[error(
        "checkpoint {} was removed by the page server during the operation; use a newer one, or \
         increase the server's --keep-checkpoints",
        id.0
    )]
    Removed {
        /// Id of the checkpoint.
        id: CheckpointId,
    },
    /// A file of the checkpoint is missing or unreadable.
    #[error("checkpoint {} cannot be used: {source}", id.0)]
    Unusable {
        /// Id of the checkpoint.
        id: CheckpointId,
        /// The underlying error.
        source: CheckpointFileError,
    },
    /// The leader state in the checkpoint cannot be decoded.
    #[error("checkpoint {} cannot be used: {reason}", id.0)]
    InvalidState {
        /// Id of the checkpoint.
        id: CheckpointId,
        /// Why decoding failed.
        reason: String,
    },
    /// No intact copy of a shard of a team checkpoint can be read.
    #[error("shard {id} of a team checkpoint is unavailable: {reason}")]
    ShardUnavailable {
        /// Id of the shard.
        id: plurix_wire::message::shards::ShardId,
        /// Why each attempt to read the shard failed.
        reason: String,
    },
    /// Writing a file failed.
    #[error(transparent)]
    Write(#[from] CheckpointError),
}

/// Failure to import a checkpoint. Partially imported files have been removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A file to import is missing or corrupt.
    #[error(transparent)]
    File(#[from] CheckpointFileError),
    /// The target directory is not empty.
    #[error("{} already contains {entry:?}; choose an empty or new directory", directory.display())]
    NotEmpty {
        /// The target directory.
        directory: PathBuf,
        /// Name of an existing entry.
        entry: String,
    },
    /// The target directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The files of the new store could not be written.
    #[error(transparent)]
    Write(#[from] CheckpointError),
}

impl From<FileError> for InspectError {
    fn from(error: FileError) -> Self {
        Self::Write(error.into())
    }
}

impl From<FileError> for CheckpointError {
    fn from(error: FileError) -> Self {
        match error.source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { path: error.path }
            }
            _ => Self::Io(error),
        }
    }
}
