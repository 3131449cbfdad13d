//! The part of an unmodified job that runs in its client, `plurix run` or `plurix cluster submit`.

mod output_files;
mod shell_pipeline;
mod stdin;
mod stdin_file;
mod working_directory;

use std::io;
use std::path::PathBuf;

pub use output_files::ClientFiles;
pub(crate) use stdin::WINDOW_BYTES;
pub use stdin::{Input, JobHosts, ReadAhead};
pub(crate) use working_directory::history;
pub use working_directory::{adopt_directory, clean_up};

/// An error of an unmodified job's client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// An operation on the heap failed.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// Standard input cannot be read.
    #[error("cannot read standard input: {0}")]
    Input(#[from] io::Error),
    /// The command does not match the job that it would resume. The text names the difference.
    #[error(
        "the directory holds a job that differs from this command in {0}; repeat the original command \
         to resume it, or use a new --dir"
    )]
    Mismatch(String),
    /// The job reads from a pipeline, but this command does not.
    #[error(
        "the job's standard input is a pipe; resume it with the same command before it, as in \
         'PRODUCER | plurix resume DIR', or with 'true |' if it had no input"
    )]
    MissingPipe,
    /// Standard input continues after this many bytes, at which the job has received its end.
    #[error(
        "standard input is longer than the {0} bytes after which it ended in an earlier run; if \
         its writer was killed then, start over with a new --dir, and otherwise supply the \
         original input"
    )]
    LongerInput(u64),
    /// The output of a finished job cannot be printed again.
    #[error("cannot print the job's output: {0}")]
    Output(#[source] io::Error),
    /// The job has finished, and its directory has no copy of its output file.
    #[error(
        "the output file lacks what the job has printed, which was too large to retain; use a new \
         --dir to compute it again"
    )]
    OutputLost,
    /// The job has finished, and only the start of its output has gone to this file.
    #[error(
        "the job has finished, but cannot print its output again, because the start went to {} and \
         the rest elsewhere; use a new --dir to compute it again",
        .0.display()
    )]
    OutputSplit(PathBuf),
    /// The job's files cannot be accessed.
    #[error(transparent)]
    Process(#[from] plurix_checkpointer::Error),
}
