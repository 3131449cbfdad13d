//! Decides what becomes of a job when one of its workers cannot be restarted on its host.

use plurix::{Incarnation, Result, Transaction};

use crate::Obstacle;
use crate::record::running_record;
use crate::supervisor::Exit;
use crate::unmodified::UnmodifiedState;

/// A worker process has exited and will not be restarted on this host.
#[derive(Debug)]
pub(crate) struct WorkerExit {
    /// The incarnation of this station that claimed the slot.
    pub(crate) owner: Incarnation,
    /// The number of the job.
    pub(crate) number: u64,
    pub(crate) slot_index: usize,
    pub(crate) exit: Exit,
}

/// How a job survives a worker that cannot be restarted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preserved {
    /// The job waits until the user resumes it.
    Suspended,
    /// The job waits for a host that can run it.
    Moved,
    /// The worker's exit code decides: it either ends the job, or names an [`Obstacle`].
    No,
}

/// What an unmodified job has to lose when its companion fails.
#[derive(Debug, Clone, Copy)]
enum Stake {
    /// The user can resume the job by repeating its command.
    ResumableRun,
    /// No command resumes the job, but it has a checkpoint.
    Checkpoint,
    Nothing,
}

impl WorkerExit {
    /// Returns the error for the user, unless the program has chosen the exit code.
    pub(crate) fn failure(&self) -> Option<String> {
        let text = self.exit.failure.as_ref()?;
        Some(format!("worker {}: {text}", self.slot_index))
    }

    /// Keeps an unmodified job's checkpoints from being lost with this exit of its worker. That
    /// worker records the program's end itself, so any exit that arrives here is a failure of
    /// Plurix or of the host.
    ///
    /// Either suspends the job in `tx`, or returns `Moved`, so that the caller leaves it to another
    /// host. `Preserved::No` leaves the outcome to the exit code.
    pub(crate) fn preserve_job(&self, tx: &mut Transaction<'_>) -> Result<Preserved> {
        let Some(at) = running_record(tx, self.number)? else {
            return Ok(Preserved::No);
        };
        // A station that has been declared failed no longer decides about the job.
        if !tx.is_alive(self.owner) || !UnmodifiedState::exists(tx, self.number)? {
            return Ok(Preserved::No);
        }
        // What the job would lose by ending. Its progress counter counts its checkpoints.
        let stake = if UnmodifiedState::get(tx, self.number)?.is_resumable != 0 {
            Stake::ResumableRun
        } else if *tx.get(tx.get(at)?.progress)? > 0 {
            Stake::Checkpoint
        } else {
            Stake::Nothing
        };

        let preserved = classify(&self.exit, stake);
        if preserved == Preserved::Suspended {
            let reason = self.failure().unwrap_or_default();
            UnmodifiedState::update(tx, self.number, |tx, job| {
                job.suspend(tx, self.exit.code, &reason)
            })?;
        }
        Ok(preserved)
    }
}

/// Decides whether an unmodified job outlives the `exit` of its worker, given the `stake` that it
/// would lose. A job that the user can resume is suspended. One with a checkpoint moves to another
/// host if restarts have kept failing on this one.
fn classify(exit: &Exit, stake: Stake) -> Preserved {
    if Obstacle::of_exit(exit.code).is_some() {
        // The exit code itself already makes the station leave the job to other hosts.
        return Preserved::No;
    }
    match stake {
        Stake::ResumableRun => Preserved::Suspended,
        Stake::Checkpoint if exit.is_restart_limit => Preserved::Moved,
        Stake::Checkpoint | Stake::Nothing => Preserved::No,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EXIT_EXCLUDED;

    #[test]
    fn a_recurring_error_of_a_companion_never_discards_a_checkpoint() {
        // This is also the outcome of a violated assertion.
        let recurring = Exit {
            is_restart_limit: true,
            ..Exit::failed(1, String::new())
        };
        let refusal = Exit::failed(1, String::new());
        let obstacle = Exit::failed(EXIT_EXCLUDED, String::new());
        for (exit, stake, expected) in [
            (&recurring, Stake::ResumableRun, Preserved::Suspended),
            (&recurring, Stake::Checkpoint, Preserved::Moved),
            (&recurring, Stake::Nothing, Preserved::No),
            (&refusal, Stake::ResumableRun, Preserved::Suspended),
            (&refusal, Stake::Checkpoint, Preserved::No),
            (&obstacle, Stake::ResumableRun, Preserved::No),
        ] {
            assert_eq!(classify(exit, stake), expected, "{exit:?}, {stake:?}");
        }
    }
}
