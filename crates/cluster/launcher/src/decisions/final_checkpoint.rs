//! Decides when a run that has been asked to stop takes its final checkpoint, and when it ends.
//!
//! The run stops as soon as `FinalCheckpoint::result` is set. To *abandon* the checkpoint is to set
//! that result to an error, unless there already is a result.

use std::time::Duration;

use crate::checkpoint::{CheckpointError, START_TIMEOUT};

/// A SIGINT within this time of the first signal is a duplicate, such as `timeout(1)` sends.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(300);

/// How far the program of a run has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The cluster is starting, or the program is being stored in the heap.
    #[default]
    Setup,
    /// The stations run the program.
    Work,
    /// All work is done, and the result is being collected.
    Finish,
}

/// Why a run stops before its program has finished.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StopCause {
    /// SIGINT to the launcher.
    #[error("press Ctrl-C again to stop without it")]
    Interrupt,
    /// Another stop signal to the launcher.
    #[error("plurix run has received a stop signal")]
    Signal,
    /// A stop signal to the named member or host.
    #[error("{0} has received a stop signal")]
    Reported(String),
    /// A request of the run's observer, with its reason.
    #[error("{0}")]
    Requested(&'static str),
    /// The launcher cannot deliver the program's output.
    #[error("the job's output cannot be written")]
    Output,
}

/// The state of a run's final checkpoint.
#[derive(Debug, Default)]
pub(crate) struct FinalCheckpoint {
    /// Whether the job takes checkpoints, and stores them in a directory that outlives the run.
    pub(crate) is_resumable: bool,
    pub(crate) program_stage: Stage,
    /// Since when a final checkpoint has been wanted.
    pub(crate) wanted_since: Option<Duration>,
    /// When the launcher first received a stop signal.
    pub(crate) signaled_at: Option<Duration>,
    is_requested: bool,
    /// Set once the run should stop: whether the final checkpoint has committed, or why not.
    pub(crate) result: Option<Result<(), CheckpointError>>,
}

impl FinalCheckpoint {
    /// Returns the state for a job that takes a final checkpoint. The default takes none.
    pub(crate) fn resumable() -> Self {
        Self {
            is_resumable: true,
            ..Self::default()
        }
    }

    pub(crate) fn is_saved(&self) -> bool {
        matches!(self.result, Some(Ok(())))
    }

    /// Handles a request to stop the run, and returns whether it newly calls for a final
    /// checkpoint. A job that cannot be resumed, or has finished its work, stops without one.
    pub(crate) fn on_stop(&mut self, now: Duration, cause: &StopCause) -> bool {
        if matches!(cause, StopCause::Interrupt | StopCause::Signal) {
            self.on_signal_to_launcher(now, cause);
        }
        if self.wanted_since.is_some() {
            // An earlier request has already called for the checkpoint.
            return false;
        }
        if !self.is_resumable || self.program_stage == Stage::Finish {
            // Recording any result makes the run stop immediately.
            self.abandon(CheckpointError::Disabled);
            return false;
        }
        self.wanted_since = Some(now);
        true
    }

    /// Records the time of the first signal, and abandons the checkpoint on a later Ctrl-C. Other
    /// signals never abandon it, because schedulers and shells repeat them.
    fn on_signal_to_launcher(&mut self, now: Duration, cause: &StopCause) {
        let first_signal_at = *self.signaled_at.get_or_insert(now);
        if *cause == StopCause::Interrupt && now - first_signal_at > DUPLICATE_WINDOW {
            self.abandon(CheckpointError::Interrupted);
        }
    }

    /// Returns, once, for how long the checkpoint has been wanted if it must be requested now.
    pub(crate) fn take_request(&mut self, now: Duration) -> Option<Duration> {
        let since = self.wanted_since?;
        if self.is_requested || self.program_stage == Stage::Setup {
            return None;
        }
        self.is_requested = true;
        Some(now - since)
    }

    /// Abandons a checkpoint that has waited for the program's setup for `START_TIMEOUT`.
    pub(crate) fn abandon_if_setup_is_overdue(&mut self, now: Duration) {
        if self.program_stage == Stage::Setup
            && self.wanted_since.is_some_and(|it| now - it > START_TIMEOUT)
        {
            self.abandon(CheckpointError::NotStarted);
        }
    }

    /// Whether the checkpoint is stored or abandoned, so that the run can stop.
    pub(crate) fn has_ended(&self) -> bool {
        self.result.is_some()
    }

    pub(crate) fn on_checkpoint(&mut self, result: Result<(), CheckpointError>) {
        // A job that has ended meanwhile reports its result.
        if self.program_stage != Stage::Finish {
            self.result = Some(result);
        }
    }

    pub(crate) fn abandon(&mut self, error: CheckpointError) {
        self.result.get_or_insert(Err(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checkpoint_follows_the_setup_and_only_a_second_interrupt_skips_it() {
        let ms = Duration::from_millis;
        let mut run = FinalCheckpoint::resumable();
        assert!(run.on_stop(ms(0), &StopCause::Interrupt));
        assert!(!run.on_stop(ms(1), &StopCause::Interrupt));
        assert!(!run.on_stop(ms(900), &StopCause::Signal));
        assert_eq!(run.take_request(ms(900)), None);
        run.program_stage = Stage::Work;
        let requests = [950, 960].map(|now| run.take_request(ms(now)));
        assert_eq!(requests, [Some(ms(950)), None]);
        run.abandon_if_setup_is_overdue(ms(960));
        assert!(!run.has_ended());
        run.on_stop(ms(999), &StopCause::Interrupt);
        let result = run.result.unwrap();
        assert!(matches!(result, Err(CheckpointError::Interrupted)));
    }
}
