//! The errors of a companion.

use plurix::team::job::{EXIT_RETRY, WorkerEnvironment};
use plurix_checkpointer::{Diverged, Error};
use plurix_jobs::JobError;

use crate::ClientError;
use crate::streams::output_queue::HOLD_OUTPUT_REMEDY;

/// A failure of the companion outside [`plurix_checkpointer`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompanionError {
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
    #[error("invalid environment of a companion: {0}")]
    Environment(String),
    #[error("another run has taken over --dir")]
    TakenOver,
    #[error("{0} is no longer stored")]
    Lost(&'static str),
    #[error("the job's bundle is truncated; submit the job again")]
    TruncatedBundle,
    #[error("{0}, so its output is unusable; {HOLD_OUTPUT_REMEDY}")]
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

/// Wraps an error of the companion, the process that runs and checkpoints a program, so that
/// [`plurix_checkpointer`] can pass it on. The result includes the companion's exit code, which
/// determines whether its station starts another companion.
pub(crate) fn host_error(error: impl Into<CompanionError>) -> Error {
    let error = error.into();
    let exit_code = match &error {
        // A restart would fail in the same way, so exit with an ordinary failure.
        CompanionError::Irreproducible(_)
        | CompanionError::TooMuchOutput
        | CompanionError::Unprotected(_) => 1,
        // Some cluster errors have their own code for a restart.
        CompanionError::Cluster(cause) | CompanionError::Job(JobError::Heap(cause)) => {
            WorkerEnvironment::restart_code(cause).unwrap_or(EXIT_RETRY)
        }
        _ => EXIT_RETRY,
    };
    let message = error.to_string();
    Error::Host { message, exit_code }
}
