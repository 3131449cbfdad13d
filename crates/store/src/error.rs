//! Why the store could not do what it was asked, one type an operation; each error says what was
//! wrong, where, and what to do.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use plurix_wire::{CheckpointId, CommitNumber};
use rustix::io::Errno;

/// What the file system refused.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct FileError {
    /// What was tried.
    pub operation: &'static str,
    /// On which file.
    pub path: PathBuf,
    /// What the file system said.
    pub source: Arc<io::Error>,
}

/// A file that a newer Plurix wrote.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "{} has format version {found}, this program reads up to {supported}; use a newer one",
    file.display()
)]
pub struct NewerVersion {
    /// The file.
    pub file: PathBuf,
    /// The version it states.
    pub found: u32,
    /// The newest that is understood.
    pub supported: u32,
}

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another page server uses the directory.
    #[error(
        "{} is in use by {}; stop it, or choose another directory",
        directory.display(), holder(*pid)
    )]
    Locked {
        /// The store's directory.
        directory: PathBuf,
        /// The process that holds it, if it could be learnt.
        pid: Option<u32>,
    },
    /// The path is something else than a directory.
    #[error("{} is not a directory; name one, or a path where one can be made", path.display())]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// The directory holds something else.
    #[error(
        "{} is no store of a page server, for it holds {entry:?}; choose an empty directory",
        directory.display()
    )]
    Foreign {
        /// The directory.
        directory: PathBuf,
        /// An entry that no store has.
        entry: String,
    },
    /// There is a log, but the file that says whose it is is gone.
    #[error(
        "{} is missing although there is a log beside it; restore it, or choose an empty directory",
        file.display()
    )]
    IdentityMissing {
        /// The identity file.
        file: PathBuf,
    },
    /// The file that says whose the log is cannot be trusted.
    #[error("{} is damaged or foreign: {reason}; restore it from a copy", file.display())]
    IdentityDamaged {
        /// The identity file.
        file: PathBuf,
        /// What is wrong.
        reason: &'static str,
    },
    /// A newer Plurix wrote the store.
    #[error(transparent)]
    NewerVersion(#[from] NewerVersion),
    /// The file that names the checkpoints cannot be trusted.
    #[error("{reason}; restore it from a copy")]
    ManifestDamaged {
        /// Which one, and what is wrong.
        reason: String,
    },
    /// The store's heap has another size.
    #[error(
        "{} holds a heap of {existing} bytes, not of {requested}; ask for {existing}, or choose \
         another directory", directory.display()
    )]
    HeapSizeMismatch {
        /// The store's directory.
        directory: PathBuf,
        /// The size on disk.
        existing: u64,
        /// The size asked for.
        requested: u64,
    },
    /// The options contradict each other.
    #[error("segment_bytes is {segment_bytes}, but must be a multiple of 4096 in {min}..={max}")]
    InvalidSegmentSize {
        /// What was asked for.
        segment_bytes: u64,
        /// The least that holds the largest commit.
        min: u64,
        /// The most a segment may have.
        max: u64,
    },
    /// The first segment does not fit.
    #[error("{} has no room for a log segment of {bytes} bytes; free some, or choose another directory", directory.display())]
    NoSpace {
        /// The store's directory.
        directory: PathBuf,
        /// Bytes wanted.
        bytes: u64,
        /// What the file system said.
        source: io::Error,
    },
    /// The file system refused.
    #[error(transparent)]
    Io(#[from] FileError),
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or("another process".into(), |pid| format!("process {pid}"))
}

/// Why the log could not be replayed. Whatever was handed out before must be thrown away.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// Bytes that were promised are not there, or not those that were written.
    #[error(
        "the log is damaged in {} at byte {offset}, after commit {last_commit}: {reason}; nothing was loaded; \
         restore the file from a copy", file.display()
    )]
    Damaged {
        /// The segment.
        file: PathBuf,
        /// Offset in it, in bytes.
        offset: u64,
        /// The last whole commit before it.
        last_commit: CommitNumber,
        /// What is wrong.
        reason: String,
    },
    /// A segment is not there.
    #[error("the log lacks {}, after commit {last_commit}; nothing was loaded; restore the file", file.display())]
    Missing {
        /// The segment.
        file: PathBuf,
        /// The last commit before it, zero if it is not known.
        last_commit: CommitNumber,
    },
    /// The log goes on with commits whose bytes stayed with the stations that wrote them. The heap can
    /// [go back](crate::Store::roll_back_to_newest_usable) to the newest checkpoint.
    #[error("what was committed after commit {last_commit} was with stations alone")]
    RetainedCommit {
        /// The last commit before them.
        last_commit: CommitNumber,
    },
    /// No checkpoint can be used, and the log does not reach back to the empty heap.
    #[error(
        "no checkpoint can be used: {reason}; nothing was loaded; restore the files from a copy"
    )]
    NoCheckpoint {
        /// What is wrong with each, the newest first.
        reason: String,
    },
    /// The heap went back to a checkpoint that cannot be used any more; what is older leads elsewhere.
    #[error(
        "the checkpoint that the heap went back to cannot be used: {reason}; nothing was loaded; restore \
         the file from a copy, or go back to another checkpoint"
    )]
    RollbackTargetUnusable {
        /// What is wrong with it, and with newer ones, the newest first.
        reason: String,
    },
    /// A segment has a length that it was not given.
    #[error(
        "{} has {found} bytes instead of {expected}; nothing was loaded; restore the file from a copy",
        file.display()
    )]
    Length {
        /// The segment.
        file: PathBuf,
        /// Its length as written in it, or the least or most possible one, in bytes.
        expected: u64,
        /// Its length, in bytes.
        found: u64,
    },
    /// A newer Plurix wrote the segment, or an image of the checkpoint.
    #[error(transparent)]
    NewerVersion(#[from] NewerVersion),
    /// The segment belongs elsewhere.
    #[error(
        "{} is not the segment that its name says: {reason}; nothing was loaded; put the right one \
         there", file.display()
    )]
    Foreign {
        /// The segment.
        file: PathBuf,
        /// How one can tell.
        reason: String,
    },
    /// The caller could not apply a whole record.
    #[error("the record in {} at byte {offset} cannot be applied: {source}", file.display())]
    Apply {
        /// The segment.
        file: PathBuf,
        /// Offset of the record in it, in bytes.
        offset: u64,
        /// What the caller said.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The file system refused.
    #[error(transparent)]
    Io(#[from] FileError),
}

impl ReplayError {
    /// Whether the files are damaged, so that a copy of them would help.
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
            Self::NewerVersion(_) | Self::RetainedCommit { .. } | Self::Apply { .. } => false,
        }
    }
}

/// Why nothing was appended, or nothing more was brought on disk.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// A write failed once in space that was reserved; commits since the last sync are unknown.
    #[error("the log takes no more records: {0}; restart the page server")]
    Failed(FileError),
    /// The reserve for control records is used up.
    #[error("no room for a record of {bytes} bytes, {available} are left; free some disk space")]
    NoSpace {
        /// Bytes wanted.
        bytes: u64,
        /// Bytes there are.
        available: u64,
    },
    /// The identity file could not be replaced; the old one is still in force.
    #[error("the new term could not be recorded: {0}; free some disk space or repair the disk")]
    Identity(FileError),
}

/// Why an image cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointFileError {
    /// The file is not there.
    #[error("{} is missing; restore it from a copy", file.display())]
    Missing {
        /// The image or manifest.
        file: PathBuf,
    },
    /// Its bytes are not those that were written.
    #[error("{} is damaged at byte {offset}: {reason}; restore it from a copy", file.display())]
    Damaged {
        /// The image or manifest.
        file: PathBuf,
        /// Offset in it, in bytes.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
    /// A newer Plurix wrote it.
    #[error(transparent)]
    NewerVersion(#[from] NewerVersion),
    /// The file system refused.
    #[error(transparent)]
    Io(#[from] FileError),
}

/// A page that an image no longer holds as it was written.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct UnreadablePage {
    /// The image.
    pub file_id: CheckpointId,
    /// What is wrong with it.
    pub source: CheckpointFileError,
}

/// Why a checkpoint could not be taken. The ones before it, and the log, are as they were.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// The disk is full.
    #[error("no room for {}; free some disk space", path.display())]
    NoSpace {
        /// The image or manifest.
        path: PathBuf,
    },
    /// The file system refused.
    #[error(transparent)]
    Io(FileError),
    /// A page of an earlier image that is needed is damaged.
    #[error(transparent)]
    File(#[from] CheckpointFileError),
    /// The log cannot be folded, for it does not say what was written.
    #[error("the log is damaged in {} at byte {offset}: {reason}; restart the page server", file.display())]
    DamagedLog {
        /// The segment.
        file: PathBuf,
        /// Offset in it, in bytes.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
}

/// There is no such checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoSuchCheckpoint {
    /// There is none at all.
    #[error("there is no checkpoint yet; 'plurix checkpoint now' has a page server take one")]
    None,
    /// There is none of this number.
    #[error("there is no checkpoint {}; there are {}", id.0, ids(known))]
    Unknown {
        /// The number.
        id: CheckpointId,
        /// Those that there are, ascending.
        known: Vec<CheckpointId>,
    },
}

/// Numbers as people write them.
fn ids(ids: &[CheckpointId]) -> String {
    let ids: Vec<_> = ids.iter().map(|id| id.0.to_string()).collect();
    ids.join(", ")
}

/// Why the heap did not go back to a checkpoint; it is as it was.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// There is no such checkpoint.
    #[error(transparent)]
    NotFound(#[from] NoSuchCheckpoint),
    /// It is not what was written.
    #[error("checkpoint {} cannot be used: {source}; choose another one", id.0)]
    Unusable {
        /// The checkpoint.
        id: CheckpointId,
        /// What is wrong.
        source: CheckpointFileError,
    },
    /// What it takes could not be written.
    #[error(transparent)]
    Write(#[from] CheckpointError),
    /// The generation that follows could not be recorded.
    #[error(
        "the new generation could not be recorded: {0}; free some disk space or repair the disk"
    )]
    Identity(FileError),
}

/// Why the checkpoints of a store could not be looked at.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// There is no store.
    #[error("{} is no store of a page server; name the directory of one", directory.display())]
    NoStore {
        /// The directory.
        directory: PathBuf,
    },
    /// The store cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// There is no such checkpoint.
    #[error(transparent)]
    NotFound(#[from] NoSuchCheckpoint),
    /// The page server has removed it meanwhile, since there were newer ones.
    #[error(
        "checkpoint {} was removed by the page server meanwhile; take a newer one, or raise its --keep",
        id.0
    )]
    Removed {
        /// The checkpoint.
        id: CheckpointId,
    },
    /// It is not what was written.
    #[error("checkpoint {} cannot be used: {source}", id.0)]
    Unusable {
        /// The checkpoint.
        id: CheckpointId,
        /// What is wrong.
        source: CheckpointFileError,
    },
    /// What was to be written could not be.
    #[error(transparent)]
    Write(#[from] CheckpointError),
    /// There is a file of this name.
    #[error("{} exists; choose another name, or say --force to replace it", file.display())]
    Exists {
        /// The file.
        file: PathBuf,
    },
    /// The name is none for a file.
    #[error("{} is no name of a file that can be written here", file.display())]
    BadName {
        /// The name.
        file: PathBuf,
    },
}

/// Why a file was not imported. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file is not what was exported.
    #[error(transparent)]
    File(#[from] CheckpointFileError),
    /// The directory holds something.
    #[error("{} holds {entry:?} already; choose an empty directory, or one that can be made", directory.display())]
    NotEmpty {
        /// The directory.
        directory: PathBuf,
        /// What is there.
        entry: String,
    },
    /// The directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// What it takes could not be written.
    #[error(transparent)]
    Write(#[from] CheckpointError),
    /// The system does not say what it must.
    #[error("the system refuses: {source}")]
    System {
        /// What it said.
        source: io::Error,
    },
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
