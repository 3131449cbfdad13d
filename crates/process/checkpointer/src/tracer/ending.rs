//! The exit status of a job, and the end of its *orphans*: descendants that outlive the program.

use std::time::{Duration, Instant};

use super::{Exit, Host, Tasks};
use crate::{procfs, sys};

/// Time after the program's exit in which orphans can finish unnoticed, as `tee` does.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);

/// What becomes of the processes that are still running two seconds after the program's exit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Orphans {
    /// The job waits for them.
    #[default]
    Await,
    /// They are killed, as a batch scheduler does at the end of a script.
    Kill,
}

/// The progress of a job from the program's exit to the end of its last process.
#[derive(Debug, Default)]
pub(crate) struct Ending {
    pub(crate) exit: Option<Exit>,
    orphans: Orphans,
    /// The end of [`ORPHAN_GRACE`], until it has been handled.
    grace_ends_at: Option<Instant>,
    is_killing_orphans: bool,
}

impl Ending {
    pub(super) fn new(orphans: Orphans) -> Self {
        Self {
            orphans,
            ..Self::default()
        }
    }

    /// Records the job's status, and starts the grace period of its orphans.
    pub(crate) fn on_exit(&mut self, exit: Exit) {
        // The death of an orphan that Plurix has killed is no failure.
        if !self.is_killing_orphans {
            self.exit = Some(exit);
            self.grace_ends_at = Some(Instant::now() + ORPHAN_GRACE);
        }
    }

    /// Returns the job's status once the job is over. After a normal exit of the program, the
    /// remaining `tasks` may finish first, because they would die with the companion.
    pub(super) fn final_exit(&self, tasks: &Tasks) -> Option<Exit> {
        match self.exit {
            Some(Exit::Code(_)) if !tasks.by_id.is_empty() => None,
            exit => exit,
        }
    }

    /// Returns the time until the orphans' grace period ends, if it is running.
    pub(super) fn remaining_grace(&self) -> Option<Duration> {
        Some(
            self.grace_ends_at?
                .saturating_duration_since(Instant::now()),
        )
    }

    /// Once the grace period is over, warns of the remaining `tasks`, and kills them if the job
    /// does not await them. Call this after every event, because an orphan may have forked.
    pub(super) fn handle_orphans(&mut self, tasks: &Tasks, host: &mut dyn Host) {
        if self.grace_ends_at.is_some_and(|at| Instant::now() >= at) {
            self.end_grace(tasks, host);
        }
        if self.is_killing_orphans {
            for task in tasks.iter() {
                // The process may be exiting already.
                let _ = sys::kill(task.id.pid, libc::SIGKILL);
            }
        }
    }

    /// Ends the grace period. If any `tasks` remain, warns of them and applies the job's policy.
    fn end_grace(&mut self, tasks: &Tasks, host: &mut dyn Host) {
        self.grace_ends_at = None;
        let Some(orphan) = tasks.by_id.keys().next() else {
            return;
        };
        self.is_killing_orphans = self.orphans == Orphans::Kill;
        let action = match self.orphans {
            Orphans::Await => "waiting for",
            Orphans::Kill => "killing",
        };
        host.warn(format!(
            "the program has exited; {action} the processes that it has left running ({})",
            procfs::name(*orphan)
        ));
    }
}
