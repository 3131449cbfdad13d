//! Decides whether a command may report the stored result of a finished job as its own.
//!
//! Plurix does not know every file that a program has read, so it cannot prove that a stored result
//! is still valid. `plurix run` therefore succeeds with a result only once. The exception is a
//! requeued batch script, which repeats its finished steps on the way to the unfinished one.
//!
//! A run that has received a stop signal does not count, because its caller will retry it.

use serde::{Deserialize, Serialize};

/// The context of a command that reports a job's result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Recipient {
    /// The id of the Slurm job that the command is part of.
    batch_job: Option<String>,
    /// Number of times that Slurm has requeued that job.
    restarts: u32,
}

impl Recipient {
    pub(super) fn of_this_command() -> Self {
        let restarts = std::env::var("SLURM_RESTART_COUNT").unwrap_or_default();
        Self {
            batch_job: std::env::var("SLURM_JOB_ID").ok(),
            restarts: restarts.parse().unwrap_or(0),
        }
    }

    /// Returns whether this is a later allocation of the batch job of `earlier`.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.batch_job.is_some()
            && self.batch_job == earlier.batch_job
            && self.restarts > earlier.restarts
    }
}
