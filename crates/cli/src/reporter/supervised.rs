//! Makes a member process exit when its supervisor exits or is killed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use clap::Args;
use plurix_launcher::Alert;
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use crate::client::args::IS_LAUNCHED;
use crate::output;
use crate::reporter::Reporter;
use crate::signals::{self, SHUT_DOWN};
use crate::timeline::{Kind, Lane, Timeline, TimelineFile};
use crate::timestamp::Timestamp;

/// Set by `plurix run` for the processes it starts.
#[derive(Debug, Args)]
pub(crate) struct SupervisorArgs {
    /// Process id of the supervisor.
    #[arg(long, value_name = "PID", hide = true)]
    supervisor: Option<i32>,
    /// Report stop signals to the supervisor instead of exiting.
    #[arg(long, hide = true)]
    pub(crate) report_signals: bool,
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
        reporter.switch_span(Kind::Start, "start");
        Ok(reporter)
    }

    /// Calls `handler` whenever this process should shut down.
    pub(crate) fn on_stop(
        &self,
        mut handler: impl FnMut() + Send + 'static,
    ) -> plurix_launcher::Result<()> {
        let reports = self.report_signals;
        signals::survive_user_signals();
        let others = [Some(SHUT_DOWN), reports.then_some(plurix::STOP_REPORT)];
        let others = others.into_iter().flatten().map(Signal::as_raw);
        let on_signal = move |signal| match reports && signal != SHUT_DOWN.as_raw() {
            true => output::print_line(serde_json::json!(Alert::Signaled)),
            false => handler(),
        };
        signals::on_signals(signals::stop_signals().chain(others), on_signal)
    }

    /// Asks the kernel to send `signal` to this process when the supervisor exits.
    pub(crate) fn exit_with_supervisor(&self, signal: Signal) -> anyhow::Result<()> {
        let Some(supervisor) = self.supervisor else {
            return Ok(());
        };
        IS_LAUNCHED.store(self.report_signals, Ordering::Relaxed);
        set_parent_process_death_signal(Some(signal))?;
        // The supervisor may have exited before the signal was registered.
        let parent = getppid().map(|parent| parent.as_raw_nonzero().get());
        anyhow::ensure!(parent == Some(supervisor), "the supervisor has exited");
        Ok(())
    }
}
