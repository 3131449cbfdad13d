//! The run's own member: an observer that sets the program up, looks how far it is, and finishes it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::Sender;
use std::time::Duration;

use plurix::net::Address;
use plurix_apps::{App, AppError, Report};

use super::event::{CoordinatorEvent, Event};
use crate::join::{is_leader_unreachable, is_lost_session, is_shutdown, join};
use crate::output;

/// It looks this often how far the program is.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// So many lives it has at most; each ends with a session that was lost.
const MAX_SESSIONS: u32 = 100;

/// What the thread needs.
pub(super) struct Coordinator {
    pub(super) app: Box<dyn App>,
    pub(super) address: Address,
    pub(super) options: plurix::Options,
    pub(super) events: Sender<Event>,
    /// Whether an earlier session has got as far as the setup.
    pub(super) has_joined: bool,
}

impl Coordinator {
    /// Does everything, on a thread of its own, and ends with [`CoordinatorEvent::Finished`].
    pub(super) fn spawn(mut self) -> std::io::Result<()> {
        std::thread::Builder::new()
            .name("plurix-coordinator".to_owned())
            .spawn(move || {
                let outcome = catch_unwind(AssertUnwindSafe(|| self.run_with_retries()));
                let result = outcome.unwrap_or_else(|_| {
                    Err(AppError::Input(
                        "the program panicked; this is a bug".to_owned(),
                    ))
                });
                self.send(CoordinatorEvent::Finished(result));
            })
            .map(drop)
    }

    /// Goes on after a lost session: what was done is in the heap, and each step can be repeated.
    fn run_with_retries(&mut self) -> Result<Report, AppError> {
        for _ in 1..MAX_SESSIONS {
            match self.run_session() {
                Err(AppError::Heap(error)) if is_lost_session(&error) || is_shutdown(&error) => {}
                // The job is healthy, and giving up would stop it. The supervisor reports the wait.
                Err(AppError::Heap(error)) if is_leader_unreachable(&error) => {}
                result => return result,
            }
        }
        self.run_session()
    }

    /// One membership; it is over when this returns.
    fn run_session(&mut self) -> Result<Report, AppError> {
        let mut station = join(&self.address, &self.options, |_| {})?;
        self.send(CoordinatorEvent::Joined(station.interrupt_handle()));
        plurix_apps::register_all(&mut station);
        station.latest()?;
        let root = self.app.root();
        let has_run = station.roots()?.iter().any(|found| found.name == root);
        // After a lost session the heap holds the run that this process has started.
        let mut is_resuming = has_run && !self.has_joined;
        self.has_joined = true;
        self.app.setup(&mut station)?;
        if is_resuming {
            output::eprint_line(
                "resuming the run that is stored in the heap; use a new --dir to start over",
            );
        }
        self.send(CoordinatorEvent::SetUp(station.snapshot().0));
        loop {
            let progress = self.app.progress(&mut station)?;
            let commit = station.snapshot().0;
            self.send(CoordinatorEvent::Progress { progress, commit });
            if std::mem::take(&mut is_resuming) && progress.is_finished() {
                output::eprint_line("that run had already finished: this is its stored result");
            }
            if progress.is_finished() {
                break;
            }
            // News alone would wake it for every commit, at the workers' cost.
            std::thread::sleep(POLL_INTERVAL);
        }
        self.send(CoordinatorEvent::WorkDone);
        self.report_status();
        station.latest()?;
        self.app.finish(&mut station)
    }

    fn report_status(&self) {
        // A leader that is away just now is asked again later.
        if let Ok(status) = plurix::status(&self.address, &self.options.credentials) {
            self.send(CoordinatorEvent::Status(Box::new(status)));
        }
    }

    fn send(&self, event: CoordinatorEvent) {
        // Without a supervisor there is nobody to tell.
        let _ = self.events.send(Event::Coordinator(event));
    }
}
