//! An agent's reaction to a stop signal on its host.
//!
//! The agent reports the signal. A launcher that stops the whole job answers with `Hold`, and takes
//! the final checkpoint. Otherwise the agent takes a checkpoint. If the agent itself was signaled,
//! its host is probably shutting down, so it then exits and the other hosts continue the job.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::Duration;

use super::members::Members;
use crate::final_checkpoint::{self, START_TIMEOUT};
use crate::run::hosts::protocol::Reply;
use crate::threads::spawn;

/// Time for a signal to reach all processes of the host.
const REPORT_AFTER: Duration = Duration::from_millis(500);
/// Time after the signal until which the agent waits for a launcher's answer.
const CHECKPOINT_AFTER: Duration = Duration::from_millis(1000);

/// A stop signal that the agent is handling.
#[derive(Debug, Default)]
pub(super) struct StopSignal {
    /// Whether the agent itself has received the signal.
    pub(super) is_leaving: bool,
    /// The time of the first poll, on the daemon's clock.
    since: Option<Duration>,
    /// The value of `is_leaving` in the latest report.
    reported: Option<bool>,
    checkpoint: Option<Receiver<anyhow::Result<()>>>,
}

impl StopSignal {
    /// Appends the messages for the launchers to `replies`. Returns whether the signal has been
    /// handled, which is never the case while a launcher `is_holding` the agent.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        members: Option<&Members>,
        is_holding: bool,
        replies: &mut Vec<Reply>,
    ) -> bool {
        let (elapsed, is_leaving) = (now - *self.since.get_or_insert(now), self.is_leaving);
        if (is_leaving || elapsed >= REPORT_AFTER)
            && self.reported.replace(is_leaving) != Some(is_leaving)
        {
            replies.push(Reply::Signaled { is_leaving });
        }
        if is_holding || elapsed < CHECKPOINT_AFTER {
            return false;
        }
        let Some(members) = members.filter(|it| it.job.is_committed) else {
            return elapsed > START_TIMEOUT;
        };
        let checkpoint = self.checkpoint.get_or_insert_with(|| {
            let (address, credentials) = (members.address.clone(), members.credentials.clone());
            let (sender, result) = channel();
            // If the thread does not start, the channel is disconnected.
            let _ = spawn("plurix-preempt", move || {
                drop(sender.send(final_checkpoint::take_if_running(&address, &credentials)));
            });
            result
        });
        match checkpoint.try_recv() {
            Err(TryRecvError::Empty) => return false,
            Ok(Err(error)) => replies.push(Reply::Notice(format!(
                "warning: there is no checkpoint after the stop signal: {error}"
            ))),
            _ => {}
        }
        true
    }
}
