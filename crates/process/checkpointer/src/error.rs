//! Errors of starting, checkpointing and restoring a process.

use std::fmt::Display;
use std::io;
use std::path::Path;

use plurix_wire::envelope::FormatError;

/// The result of an operation on a traced process.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a process cannot be started, checkpointed or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The process holds a resource that cannot be restored. A later checkpoint may succeed. The
    /// text is phrased to follow "the program".
    #[error("the program {0}")]
    Unsupported(String),
    /// This host cannot run the process, but another host may. The text names the remedy.
    #[error("{0}")]
    Incompatible(String),
    /// Like [`Incompatible`](Self::Incompatible), where the cause is certainly this host's CPU or
    /// kernel, and not the job's files.
    #[error("{0}")]
    Unsuitable(String),
    /// The process has exited or was killed during the operation.
    #[error("the program has exited")]
    Gone,
    /// A host that runs some of the program's threads has failed. The process must roll back.
    #[error("lost a station that runs threads of the program: {0}")]
    NodeLost(String),
    /// Changes to files may not have reached the disk. The process must roll back.
    #[error("{0}")]
    WritesLost(String),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System {
        /// What was attempted.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
    /// An operation of the [`Host`](crate::Host) or [`PageSource`](crate::PageSource) failed.
    #[error("{message}")]
    Host {
        /// The description of the failure.
        message: String,
        /// The code with which the companion should exit.
        exit_code: i32,
    },
    /// An event could not be handled while the threads were being stopped. Its thread cannot
    /// continue, so this ends the program as it would at any other time.
    #[error(transparent)]
    Unhandled(Box<Error>),
}

impl Error {
    /// Returns whether the program must end if a checkpoint fails with this error.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            Self::Host { .. } | Self::NodeLost(_) | Self::WritesLost(_) | Self::Unhandled(_)
        )
    }
}

impl From<FormatError> for Error {
    fn from(error: FormatError) -> Self {
        Self::Incompatible(error.to_string())
    }
}

impl From<plurix_undo::Error> for Error {
    /// Converts an error of the undo log, which records and rolls back the program's file changes.
    fn from(error: plurix_undo::Error) -> Self {
        match error {
            plurix_undo::Error::Incompatible(text) => Self::Incompatible(text),
            // A write is in progress. `Unsupported` refuses only the current checkpoint.
            plurix_undo::Error::Busy => Self::Unsupported("is writing a file".to_owned()),
            plurix_undo::Error::WritesLost(text) => Self::WritesLost(text),
            // The program has tried to change one of Plurix's own files.
            plurix_undo::Error::Protected => Self::Incompatible(error.to_string()),
            plurix_undo::Error::Format(error) => error.into(),
            plurix_undo::Error::System { action, source } => Self::System { action, source },
            // A callback has failed. If it was one of this crate's, unwrap the original error.
            plurix_undo::Error::Host(error) => match error.downcast() {
                Ok(ours) => *ours,
                Err(other) => Self::Incompatible(other.to_string()),
            },
        }
    }
}

/// Carries the error of a callback through the undo log. The opposite conversion unpacks it.
impl From<Error> for plurix_undo::Error {
    fn from(error: Error) -> Self {
        Self::Host(error.into())
    }
}

/// Refuses a checkpoint. `reason` is phrased to follow "the program".
pub(crate) fn unsupported<T>(reason: impl Into<String>) -> Result<T> {
    Err(Error::Unsupported(reason.into()))
}

/// Ends a refusal that applies only to a host without namespaces.
pub(crate) const NAMESPACE_REMEDY: &str = ", which can be restored only with user namespaces";

/// Returns advice to append to the message that refuses a checkpoint because the program uses
/// `path`. The advice depends on the kind of device, and is empty if `path` is not a device.
pub(crate) fn device_remedy(path: &Path) -> &'static str {
    let Some(name) = path.to_str().and_then(|it| it.strip_prefix("/dev/")) else {
        return "";
    };
    let is_among = |prefixes: &[&str]| prefixes.iter().any(|it| name.starts_with(it));
    // `/dev/shm` has ordinary files.
    if name.starts_with("shm/") {
        ""
    } else if is_among(&["nvidia", "dri/", "kfd", "dxg"]) {
        "; the state of a GPU cannot be saved, so run on the CPU or port the program to plurix-gpu"
    } else if is_among(&["infiniband", "hfi1", "cxi", "knem", "xpmem"]) {
        "; the state of InfiniBand and similar devices cannot be saved, so make MPI use plain \
         shared memory, for example with OMPI_MCA_pml=ob1 and OMPI_MCA_btl=self,vader"
    } else {
        "; the state of a device cannot be saved, so close it before the long computation"
    }
}

/// Converts the error of a system call to an [`Error`].
pub(crate) trait Context<T> {
    /// `action` is phrased to follow "cannot". `ESRCH` becomes [`Error::Gone`].
    fn context(self, action: impl Display) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    /// Converts a failed system call's error to this crate's, with the message "cannot `action`:
    /// ...".
    fn context(self, action: impl Display) -> Result<T> {
        self.map_err(|error| match error.into().downcast() {
            // One of our own errors was wrapped in an `io::Error` to pass through a callback, so
            // return it unchanged.
            Ok(ours) => ours,
            // "No such process" means that the traced program has exited or was killed.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Error::Gone,
            Err(source) => Error::System {
                action: action.to_string(),
                source,
            },
        })
    }
}
