//! A stand-in for Slurm's `srun`, which runs the tasks of a step inside a checkpointed job.
//!
//! The real `srun` asks Slurm's daemons to start the tasks. They would be outside the job's process
//! tree, where no checkpoint contains them and no rollback ends them. The tracer therefore replaces
//! `srun` by this program, which starts the tasks as its own children. It is an ordinary part of
//! the job, and is checkpointed with them.
//!
//! ```text
//!   job script ── stand-in ──┬── task 0      pipes for the standard streams,
//!                            ├── task 1      and a PMI socket for MPI
//!                            └── mpirun      only as a PMIx server
//! ```
//!
//! **Invariant**: the stand-in runs a step only if it implements everything that the step requests.
//! [`Step::prepare`] decides that before any effect, so that the real `srun` can take over.
//!
//! In Slurm's terms, an *allocation* is the set of CPUs and memory that a batch script has. A
//! *step* is one execution of `srun`, and a *task* is one of the processes that it starts.

mod cpus;
mod environment;
mod file_pattern;
mod options;
mod plan;
mod pmi;
mod pmix;
mod site;
mod step;
mod streams;
mod task;

use std::ffi::OsString;
use std::io::{self, Write as _};

pub use step::Step;

/// Why only the real `srun` can run a step, phrased to follow "because".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(String);

impl Unsupported {
    fn feature(name: impl std::fmt::Display) -> Self {
        Self(format!("Plurix does not implement {name}"))
    }
}

/// The first argument with which the stand-in executes its own program for a helper process. That
/// program must then call [`run_helper`].
pub const HELPER_COMMAND: &str = "srun-helper";

/// Runs a helper process of the stand-in, with the `arguments` that follow [`HELPER_COMMAND`].
/// Returns the exit code.
#[must_use]
pub fn run_helper(arguments: &[OsString]) -> u8 {
    match arguments {
        [role, program, arguments @ ..] if role == task::ROLE => task::execute(program, arguments),
        [role, socket_name] if role == pmix::ROLE => pmix::run_placeholder(socket_name),
        _ => {
            print_message(format_args!("error: {HELPER_COMMAND} is for internal use"));
            2
        }
    }
}

/// Prints a line on standard error, in the format of the real `srun`.
fn print_message(text: impl std::fmt::Display) {
    // The reader may have closed the pipe.
    let _ = io::stderr().write_all(format!("srun: {text}\n").as_bytes());
}
