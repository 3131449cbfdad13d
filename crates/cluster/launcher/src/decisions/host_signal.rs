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
        let is_leaving = self.is_leaving;

        // If only another process was signaled, give the signal time to reach the agent too.
        let is_report_due = is_leaving || elapsed >= REPORT_AFTER;
        // Report once, and again if the agent itself is signaled after the first report.
        let is_unreported = self.reported_is_leaving != Some(is_leaving);
        if is_report_due && is_unreported {
            self.reported_is_leaving = Some(is_leaving);
            return Some(Reaction::Report { is_leaving });
        }

        // Give a launcher time to answer that it takes the checkpoint.
        let may_launcher_still_answer = elapsed < CHECKPOINT_AFTER;
        if job == JobState::LauncherStopsIt || may_launcher_still_answer {
            return None;
        }

        // The last step, after the checkpoint below has ended or has proved impossible.
        let has_waited_for_job_in_vain = job == JobState::NotStarted && elapsed > START_TIMEOUT;
        if self.has_checkpoint_ended || has_waited_for_job_in_vain {
            return Some(if is_leaving {
                Reaction::Exit
            } else {
                Reaction::Continue
            });
        }

        if job == JobState::Running && !self.is_checkpoint_requested {
            self.is_checkpoint_requested = true;
            return Some(Reaction::Checkpoint);
        }
        None
    }
}
