//! The exit status of a job, and the wait for its *orphans*: descendants that outlive the program.

use std::time::{Duration, Instant};

use super::{Exit, Host, Tasks};
use crate::procfs;

/// Time after the program's exit at which its remaining descendants are reported.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Ending {
    pub(crate) exit: Option<Exit>,
    /// When to warn that the job waits for processes which outlive the program.
    report_orphans_at: Option<Instant>,
}

impl Ending {
    /// Records the job's status, and starts the grace period of its orphans.
    pub(super) fn on_exit(&mut self, exit: Exit) {
        self.exit = Some(exit);
        self.report_orphans_at = Some(Instant::now() + ORPHAN_GRACE);
    }

    /// Returns the job's status once the job is over. After a normal exit of the program, the
    /// remaining `tasks` may finish first, because they would die with the companion.
    pub(super) fn final_exit(&self, tasks: &Tasks) -> Option<Exit> {
        match self.exit {
            Some(Exit::Code(_)) if !tasks.by_id.is_empty() => None,
            exit => exit,
        }
    }

    /// Returns how long the event loop may sleep while a report of orphans is pending.
    pub(super) fn report_delay(&self) -> Option<Duration> {
        self.report_orphans_at.map(|_| ORPHAN_GRACE)
    }

    /// Warns once if descendants are still running [`ORPHAN_GRACE`] after the program's exit, so
    /// that the user knows why the job has not ended. The warning names one of them.
    pub(super) fn report_orphans(&mut self, tasks: &Tasks, host: &mut dyn Host) {
        let due = self.report_orphans_at.take_if(|at| Instant::now() >= *at);
        if due.is_some()
            && let Some(tid) = tasks.by_id.keys().next()
        {
            host.warn(format!(
                "the program has exited; waiting for the processes that it has left running \
                 ({})",
                procfs::name(*tid)
            ));
        }
    }
}
