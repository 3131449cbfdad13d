//! Errors of job submission, lookup and startup.

use std::path::PathBuf;

/// An error while submitting, looking up or starting a job.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// An operation on the heap or the cluster failed.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// A file cannot be read.
    #[error("{path}: {source}")]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file is neither an ELF executable nor a script.
    #[error("{0} is neither an ELF executable nor a script; name its interpreter first")]
    NotExecutable(PathBuf),
    /// The executable was built for another CPU architecture.
    #[error("{path} was built for {found}, but this machine is {expected}; recompile it here")]
    WrongArchitecture {
        /// Path of the executable.
        path: PathBuf,
        /// The executable's architecture.
        found: String,
        /// This machine's architecture.
        expected: &'static str,
    },
    /// The executable is linked with an incompatible version of Plurix.
    #[error("{path} was linked for Plurix protocol {found}, but this is protocol {own}; \
             rebuild it", own = crate::INTERFACE)]
    WrongInterfaceVersion {
        /// Path of the executable.
        path: PathBuf,
        /// The executable's interface version.
        found: String,
    },
    /// The previous worker of a slot is still a member of the cluster after this time.
    #[error("the job's previous worker is still running after {0:?}; kill it, or stop its host")]
    PredecessorAlive(std::time::Duration),
    /// No job has this number.
    #[error("job {0} does not exist; run 'plurix cluster jobs' to list the jobs")]
    Unknown(u64),
    /// The job has finished, and its record and output were removed to free space for later jobs.
    #[error(
        "job {0} has expired: only the last {jobs} finished jobs, and at most {gibibytes} GiB of \
         their output, are retained",
        jobs = crate::RETAINED_JOBS,
        gibibytes = crate::RETAINED_BYTES >> 30
    )]
    Expired(u64),
    /// The start of a job's output was freed after it had been printed.
    #[error(
        "the output of job {0} was too large to be retained after 'plurix run' had printed it; to \
         get it again, run the program with a new --dir"
    )]
    OutputDiscarded(u64),
    /// A file with a part of a job's input or output cannot be read, for the given reason.
    #[error(
        "cannot read the job's input or output from {0}: {1}; put the file back, or start over \
         with a new --dir"
    )]
    Spool(PathBuf, String),
    /// The number of workers is out of range.
    #[error("invalid number of workers {found}: expected 1 to {most}", most = crate::SLOTS_MAX)]
    WorkerCount {
        /// The requested number of workers.
        found: u64,
    },
}
