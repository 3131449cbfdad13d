//! Backup and restore errors.

use std::io;
use std::path::PathBuf;

use plurix_store::{ImportError, InspectError};
use plurix_wire::ClusterId;

use crate::{Location, Timeline};

/// An error while backing up or restoring a checkpoint.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The backup location cannot be read or written.
    #[error("{location}: {source}")]
    Location {
        /// The backup location.
        location: Location,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The location holds the backups of another cluster.
    #[error("{location} holds backups of cluster {found}, not {expected}; choose another location")]
    OtherCluster {
        /// The backup location.
        location: Location,
        /// The cluster whose backups the location holds.
        found: ClusterId,
        /// The cluster that is being backed up.
        expected: ClusterId,
    },
    /// A local directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Local {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// No backup matches the selection.
    #[error("found no backup of {wanted} ({backups} backups in all; --list shows them)")]
    NoMatch {
        /// A human-readable description of the selection.
        wanted: String,
        /// Number of backups in the location.
        backups: usize,
    },
    /// An older timeline was still written to after the latest one started.
    #[error(
        "the newest backup is ambiguous: timelines {} have diverged and were written concurrently; \
         compare them with --list and choose one with --timeline-id",
        list(.0)
    )]
    Diverged(Vec<Timeline>),
    /// Several timelines have different checkpoints with the requested number.
    #[error(
        "checkpoint {checkpoint} differs between timelines {}; choose one with --timeline-id",
        list(timelines)
    )]
    AmbiguousCheckpoint {
        /// The requested number.
        checkpoint: u64,
        /// The timelines that have it.
        timelines: Vec<Timeline>,
    },
    /// The selected backup is incomplete or corrupt.
    #[error(
        "cannot restore checkpoint {checkpoint} of timeline {timeline}: {problems}; \
         find a complete backup with --list and choose it with --checkpoint-id"
    )]
    Unusable {
        /// The checkpoint's number.
        checkpoint: u64,
        /// The timeline's number.
        timeline: u64,
        /// The missing and corrupt objects.
        problems: String,
    },
    /// The page server's data directory cannot be read.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// The restored data directory cannot be created.
    #[error(transparent)]
    Import(#[from] ImportError),
}

impl BackupError {
    /// Returns whether the page servers cannot provide some of a checkpoint's data.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(
            self,
            Self::Inspect(InspectError::Removed { .. } | InspectError::ShardUnavailable { .. })
        )
    }
}

fn list(timelines: &[Timeline]) -> String {
    let names: Vec<_> = timelines.iter().map(Timeline::to_string).collect();
    names.join(" and ")
}
