//! The failures of a worker, and the exit codes that select its station's reaction.

use plurix::team::job::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, WorkerEnvironment};
use plurix_checkpointer::{Diverged, Error, Namespaces};
use plurix_jobs::JobError;

use crate::ClientError;
use crate::output::REMEDY;

/// A failure of the worker outside [`plurix_checkpointer`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum WorkerError {
    #[error(transparent)]
    Cluster(#[from] plurix::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    System(#[from] rustix::io::Errno),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error(transparent)]
    CleanUp(#[from] ClientError),
    #[error("invalid environment of a worker: {0}")]
    Environment(String),
    #[error("another run has taken over --dir")]
    TakenOver,
    #[error("{0} is no longer stored")]
    Lost(&'static str),
    #[error("the job's bundle is truncated; submit the job again")]
    TruncatedBundle,
    #[error("{0}, so its output is unusable; {REMEDY}")]
    Irreproducible(#[from] Diverged),
    #[error("the program printed more than 1 GiB; write large results to a file")]
    TooMuchOutput,
    #[error("stopped because of --require-checkpoints: {0}")]
    Unprotected(String),
}

/// The reason why one checkpoint was not committed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error(
        "the program cannot be stored; check the page servers' disk space and their connections"
    )]
    NotStored,
    #[error(transparent)]
    Process(#[from] Error),
}

/// Converts a failure of the worker to an error that [`plurix_checkpointer`] can pass on.
pub(crate) fn host_error(error: impl Into<WorkerError>) -> Error {
    let error = error.into();
    let exit_code = match &error {
        WorkerError::Irreproducible(_)
        | WorkerError::TooMuchOutput
        | WorkerError::Unprotected(_) => 1,
        WorkerError::Cluster(it) | WorkerError::Job(JobError::Heap(it)) => {
            WorkerEnvironment::restart_code(it).unwrap_or(EXIT_RETRY)
        }
        _ => EXIT_RETRY,
    };
    let message = error.to_string();
    Error::Host { message, exit_code }
}

/// Returns the exit code after `error`, given whether the program has been started or restored.
pub(crate) fn exit_code(error: &Error, is_running: bool) -> i32 {
    match error {
        Error::Unhandled(error) => exit_code(error, is_running),
        Error::Gone => Namespaces::EXIT_KILLED,
        Error::NodeLost(_) => EXIT_RESTART,
        Error::Host { exit_code, .. } => *exit_code,
        Error::System { .. } | Error::WritesLost(_) if is_running => EXIT_RETRY,
        // The job remains resumable, on another host or after the user has removed the cause.
        _ => EXIT_EXCLUDED,
    }
}
