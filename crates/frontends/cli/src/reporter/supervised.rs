//! Makes a member process exit when its supervisor exits or is killed.

use std::sync::{Arc, Mutex};

use clap::Args;
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use crate::reporter::Reporter;
use crate::timeline::{Lane, SpanKind, Timeline, TimelineFile};
use crate::timestamp::Timestamp;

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
        file: Option<&TimelineFile>,
    ) -> anyhow::Result<Reporter> {
        file.map_or(Ok(()), TimelineFile::check)?;
        let timeline = Arc::new(Mutex::new(Timeline::new(Timestamp::now())));
        let reporter = Reporter {
            is_supervised: self.supervisor.is_some(),
            lane,
            timeline: file.map(|file| (file.clone(), timeline)),
        };
        reporter.switch_span(SpanKind::Start, "start");
        Ok(reporter)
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
