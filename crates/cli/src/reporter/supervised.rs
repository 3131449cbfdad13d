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
        if let Some(file) = file {
            file.check()?;
        }
        let timeline = Arc::new(Mutex::new(Timeline::new(Timestamp::now())));
        let reporter = Reporter {
            is_supervised: self.supervisor.is_some(),
            lane,
            timeline: file.map(|file| (file.clone(), timeline)),
        };
        reporter.switch_span(Kind::Start, "start");
        Ok(reporter)
    }

    /// Calls `handler` whenever this process should shut down. With `--report-signals`, only the
    /// supervisor's own signal does that. Other stop signals are reported to the supervisor, which
    /// takes a final checkpoint first.
    pub(crate) fn on_stop(
        &self,
        mut handler: impl FnMut() + Send + 'static,
    ) -> plurix_launcher::Result<()> {
        let reports = self.report_signals;
        signals::survive_warning_signals();
        let mut others = vec![SHUT_DOWN];
        if reports {
            others.push(plurix::STOP_REPORT);
        }
        let others = others.into_iter().map(Signal::as_raw);
        let on_signal = move |signal| {
            if reports && signal != SHUT_DOWN.as_raw() {
                output::print_line(serde_json::json!(Alert::Signaled));
            } else {
                handler();
            }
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
