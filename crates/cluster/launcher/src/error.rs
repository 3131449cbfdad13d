//! The errors of the launcher.

use crate::directory_lease::InUse;
use crate::member::Failure;

/// The result of an operation of the launcher.
pub type Result<T, E = Error> = std::result::Result<T, E>;

type Source = Box<dyn std::error::Error + Send + Sync>;

/// Why a run cannot start or continue, or why a change to it has failed. Texts are for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The list of hosts is invalid.
    #[error("{0}")]
    Usage(String),
    /// A stop signal has ended the start-up.
    #[error("interrupted")]
    Interrupted,
    /// Another run holds the data directory.
    #[error(transparent)]
    InUse(#[from] InUse),
    /// The run cannot start or resume from its data directory.
    #[error("{0}")]
    Directory(String),
    /// Hosts are unreachable or unusable.
    #[error("{0}")]
    Hosts(String),
    /// The state of the running job does not allow the operation.
    #[error("{0}")]
    Refused(String),
    /// A deadline has passed.
    #[error("{0}")]
    Timeout(String),
    /// No station can run the program.
    #[error("{}", .0.describe(.1))]
    Blocked(plurix_jobs::Obstacle, String),
    /// The program has failed, or does not match the run in the heap.
    #[error(transparent)]
    App(#[from] plurix_jobs::app::AppError),
    /// The only agent has failed.
    #[error(transparent)]
    Agent(#[from] Failure),
    /// A request to the cluster has failed.
    #[error(transparent)]
    Cluster(#[from] plurix::Error),
    /// A system call has failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The described operation has failed.
    #[error("{0}: {1}")]
    Operation(String, #[source] Source),
}

/// Adds the failed operation to an error.
pub(crate) trait Context<T>: Sized {
    fn with_context(self, operation: impl FnOnce() -> String) -> Result<T>;

    fn context(self, operation: &str) -> Result<T> {
        self.with_context(|| operation.to_owned())
    }
}

impl<T, E: Into<Source>> Context<T> for Result<T, E> {
    fn with_context(self, operation: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| Error::Operation(operation(), error.into()))
    }
}

/// Returns the given variant of [`Error`] with a formatted text.
macro_rules! bail {
    ($variant:ident: $($text:tt)+) => {
        return Err($crate::Error::$variant(format!($($text)+)))
    };
}

/// Calls [`bail`] unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $($error:tt)+) => {
        if !$condition {
            $crate::error::bail!($($error)+);
        }
    };
}

pub(crate) use {bail, ensure};
