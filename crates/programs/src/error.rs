//! Why a program cannot be run, and what to do.

use std::path::PathBuf;

/// Why a program cannot be run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// The heap or the cluster.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// A file cannot be read.
    #[error("{path}: {source}")]
    File {
        /// Which.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// It is a script, or no program at all.
    #[error("{0} is no program for Linux; give an executable that a compiler has made")]
    NotExecutable(PathBuf),
    /// It is for another processor.
    #[error("{path} is for {found}, and this machine is {expected}; compile it here")]
    WrongArchitecture {
        /// The program.
        path: PathBuf,
        /// What it is for.
        found: String,
        /// What this is.
        expected: &'static str,
    },
    /// Its variables would have other addresses in each process.
    #[error(
        "{0} is position-independent, so that its variables have other addresses in each process; compile and link \
         it with -no-pie, as `pkg-config --cflags --libs plurix` says"
    )]
    PositionIndependent(PathBuf),
    /// It does not know Plurix.
    #[error(
        "{0} is not linked with Plurix as a job: a Rust program must call plurix::team::launch, and \
         a C program must be built with `$(pkg-config --cflags --libs plurix)`"
    )]
    NotLinked(PathBuf),
    /// It was linked with another version.
    #[error("{path} was linked with a Plurix that speaks protocol {found}, and this one speaks {own}; link it again", own = crate::INTERFACE)]
    WrongInterfaceVersion {
        /// The program.
        path: PathBuf,
        /// Which interface it has.
        found: String,
    },
    /// It does something that cannot be done on several machines.
    #[error("{path} {reason}")]
    Unsupported {
        /// The program.
        path: PathBuf,
        /// What it does, and what to change.
        reason: String,
    },
    /// There is none of this number.
    #[error("there is no program {0}; 'plurix programs' lists them")]
    Unknown(u64),
    /// The job has finished, and its record and output were removed to make room for later ones.
    #[error(
        "job {0} has expired: only the last {jobs} finished jobs, and at most {gibibytes} GiB of \
         their output, are retained",
        jobs = crate::RETAINED_JOBS,
        gibibytes = crate::RETAINED_BYTES >> 30
    )]
    Expired(u64),
    /// The heap has no free address range for the job's memory.
    #[error(
        "the job needs {} MiB of contiguous address space, which the heap does not have; lower \
         --memory or --workers, or use a larger heap (page-server --heap-bytes). The \
         default heap shrinks to fit `ulimit -v`, so if that is set, run `ulimit -v unlimited`: \
         jobs reserve far more address space than they use memory",
        bytes >> 20
    )]
    AddressSpace {
        /// The size of the range.
        bytes: u64,
    },
    /// It can have no more workers.
    #[error("a program has 1 to {most} workers, not {found}", most = crate::SLOTS_MAX)]
    WorkerCount {
        /// How many were asked for.
        found: u64,
    },
    /// Its memory would have no room among the addresses.
    #[error(
        "a program has 64 KiB to 12 GiB of memory of each kind, not {found} bytes; change --memory"
    )]
    MemorySize {
        /// How much was asked for.
        found: u64,
    },
}
