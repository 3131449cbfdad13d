//! Makes a member process exit when its supervisor exits or is killed.

use clap::Args;
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use crate::reporter::Reporter;
use crate::reporter::timeline::MemberTimeline;
use crate::timeline::{Lane, TimelineFile};

/// Set by `plurix run` for the processes it starts.
#[derive(Debug, Args)]
pub(crate) struct SupervisorArgs {
    /// Process id of the supervisor.
    #[arg(long, value_name = "PID", hide = true)]
    supervisor: Option<i32>,
}

impl SupervisorArgs {
    /// Creates the event reporter of this process, with a timeline if a file is given.
    pub(crate) fn reporter(
        &self,
        lane: Lane,
        timeline: Option<&TimelineFile>,
    ) -> anyhow::Result<Reporter> {
        let timeline = timeline.map(|file| MemberTimeline::start(lane, file.clone()));
        Ok(Reporter::new(
            self.supervisor.is_some(),
            timeline.transpose()?,
        ))
    }

    /// Asks the kernel to send `signal` to this process when the supervisor exits.
    pub(crate) fn exit_with_supervisor(&self, signal: Signal) -> anyhow::Result<()> {
        let Some(supervisor) = self.supervisor else {
            return Ok(());
        };
        set_parent_process_death_signal(Some(signal))?;
        // The supervisor may have exited before the signal was registered.
        let parent = getppid().map(|parent| parent.as_raw_nonzero().get());
        anyhow::ensure!(parent == Some(supervisor), "the supervisor has exited");
        Ok(())
    }
}
