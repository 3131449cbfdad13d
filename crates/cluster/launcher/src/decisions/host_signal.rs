//! An agent's reaction to a stop signal on its host.
//!
//! The agent reports the signal. A launcher that stops the whole job answers with `Hold`, and takes
//! the final checkpoint. Otherwise the agent takes a checkpoint. If the agent itself was signaled,
//! its host is probably shutting down, so it then exits and the other hosts continue the job.

use std::time::Duration;

use crate::checkpoint::START_TIMEOUT;

/// Time for a signal to reach all processes of the host.
const REPORT_AFTER: Duration = Duration::from_millis(500);
/// Time after the signal until which the agent waits for a launcher's answer.
const CHECKPOINT_AFTER: Duration = Duration::from_millis(1000);

/// What the agent does next about a stop signal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reaction {
    Report { is_leaving: bool },
    Checkpoint,
    Continue,
    Exit,
}

/// The state of the job on the signaled host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobState {
    /// The host has no job, or the job's cluster has not fully started.
    NotStarted,
    Running,
    /// A launcher takes the final checkpoint, and then stops the job.
    LauncherStopsIt,
}

/// A stop signal that the agent is handling.
#[derive(Debug, Default)]
pub(crate) struct StopSignal {
    /// Whether the agent itself has received the signal.
    pub(crate) is_leaving: bool,
    /// Set once [`Reaction::Checkpoint`] has succeeded or failed.
    pub(crate) has_checkpoint_ended: bool,
    since: Option<Duration>,
    /// The value of `is_leaving` in the latest report.
    reported_is_leaving: Option<bool>,
    is_checkpoint_requested: bool,
}

impl StopSignal {
    /// Returns the agent's next step after a stop signal on its host, if one is due. The steps are:
    /// report the signal to the launchers, take a checkpoint once the `job` is running, and then
    /// exit if the agent itself was signaled (`is_leaving`), or else continue.
    /// The checkpoint is skipped if the job has not started within `START_TIMEOUT`. A launcher that
    /// stops the whole job takes the checkpoint itself, so the agent only reports.
    pub(crate) fn poll(&mut self, now: Duration, job: JobState) -> Option<Reaction> {
        // The first call counts as the time of the signal.
        let elapsed = now - *self.since.get_or_insert(now);

        if self.is_report_due(elapsed) {
            let is_leaving = self.is_leaving;
            self.reported_is_leaving = Some(is_leaving);
            return Some(Reaction::Report { is_leaving });
        }
        if elapsed < CHECKPOINT_AFTER {
            // A launcher may still answer that it takes the checkpoint.
            return None;
        }

        match job {
            JobState::LauncherStopsIt => None,
            _ if self.has_checkpoint_ended => Some(self.final_reaction()),
            JobState::Running if self.is_checkpoint_requested => None,
            JobState::Running => {
                self.is_checkpoint_requested = true;
                Some(Reaction::Checkpoint)
            }
            JobState::NotStarted if elapsed > START_TIMEOUT => Some(self.final_reaction()),
            JobState::NotStarted => None,
        }
    }

    /// The signal is reported once, and again if it reaches the agent itself after that report.
    fn is_report_due(&self, elapsed: Duration) -> bool {
        if self.reported_is_leaving == Some(self.is_leaving) {
            return false;
        }
        // If only another process was signaled, give the signal time to reach the agent too.
        self.is_leaving || elapsed >= REPORT_AFTER
    }

    fn final_reaction(&self) -> Reaction {
        if self.is_leaving {
            Reaction::Exit
        } else {
            Reaction::Continue
        }
    }
}
