//! Backup and restore errors.

use std::io;
use std::path::PathBuf;

use plurix_store::StoreError;

use crate::Location;

/// An error while backing up or restoring a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup location cannot be read or written.
    #[error("{location}: {source}")]
    Location {
        /// The backup location.
        location: Location,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A local directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Local {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The location does not have the requested backup, or has the backups of another cluster.
    #[error("{0}")]
    Refused(String),
    /// A data directory cannot be read or created.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl BackupError {
    /// Returns whether the page servers cannot provide some of a checkpoint's data.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(
            self,
            Self::Store(StoreError::Removed(_) | StoreError::ShardUnavailable { .. })
        )
    }
}
