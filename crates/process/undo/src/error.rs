//! Errors of logging and undoing changes to files.

use std::fmt::Display;
use std::io;

/// The result of an operation on the undo log.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a change cannot be logged or undone.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This host cannot restore the files, but another host may. The text names the remedy.
    #[error("{0}")]
    Incompatible(String),
    /// A thread of the program or another process is using a file, or has just changed it or its
    /// name. The operation can be repeated.
    #[error("another thread or process is using or changing a file; try again")]
    Busy,
    /// Changes to files or their records may not have reached the disk. The job must roll back.
    #[error("{0}")]
    WritesLost(String),
    /// The program has tried to change one of the files that Plurix hides from it.
    #[error("the file belongs to Plurix")]
    Protected,
    /// A record or a marker has an unsupported format.
    #[error(transparent)]
    Format(#[from] plurix_wire::envelope::FormatError),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System {
        /// What was attempted.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
    /// An operation of the [`Host`](crate::Host) or another callback failed.
    #[error(transparent)]
    Host(Box<dyn std::error::Error + Send + Sync>),
}

/// Converts the error of a system call to an [`Error`].
pub(crate) trait Context<T> {
    /// `action` is phrased to follow "cannot".
    fn context(self, action: impl Display) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: impl Display) -> Result<T> {
        self.map_err(|error| Error::System {
            action: action.to_string(),
            source: error.into(),
        })
    }
}
