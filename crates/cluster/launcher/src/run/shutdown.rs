//! The end of a run: determines its outcome, and stops the coordinator and the agents.
//!
//! The *coordinator* is the launcher's thread that prints the program's output and collects its
//! result. An *agent* runs the job's page servers and stations on one host. A run that is asked to
//! stop first takes a *final checkpoint*, from which a later run resumes. An *unmodified*
//! executable is a program that was not written for Plurix.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use plurix_jobs::app;

use super::{Outcome, Run};
use crate::checkpoint::CheckpointError;
use crate::config::Recovery;
use crate::coordinator::CoordinatorEvent;
use crate::decisions::final_checkpoint::{Stage, StopCause};
use crate::error::{Error, Result};
use crate::event::{Input, Level};
use crate::hosts::connections::FinalBackup;
use crate::protocol::Request;

/// Grace period for the coordinator, which may be in the middle of a computation.
const COORDINATOR_GRACE: Duration = Duration::from_millis(500);
/// Time allowed for printing the output up to a final checkpoint and recording its position, or for
/// deleting the backups of a job that cannot be resumed.
const LONG_COORDINATOR_GRACE: Duration = Duration::from_secs(5);

impl Run<'_> {
    /// Has the hosts delete the older data of a finished job, which needs only its final state.
    pub(super) fn delete_obsolete_data(&self, report: &app::Report) {
        if let Some(commit) = report.final_commit {
            for host in &self.remote.hosts {
                host.send(Request::Shrink(commit));
            }
        }
    }

    /// Converts the `result` of the event loop into the outcome of the run. If the run was asked to
    /// stop (`Error::Interrupted`), informs the user whether its final checkpoint was stored. Fails
    /// if the job's output could not be written, unless a signal has stopped the run.
    pub(super) fn conclude(&mut self, result: Result<app::Report>) -> Result<Outcome> {
        if matches!(result, Err(Error::Interrupted)) {
            // The user wants the job to stop, even if this launcher has only just attached.
            self.remote.may_stop_job = true;
        }
        // If a final checkpoint was wanted and has no result yet, the error has prevented it.
        // `abandon` keeps a result that is already there.
        if self.final_checkpoint.wanted_since.is_some() && result.is_err() {
            self.final_checkpoint.abandon(CheckpointError::JobFailed);
        }
        self.report_final_checkpoint();

        match self.program.output_error.take() {
            // A signal usually also closes the terminal, or ends the reader of a pipe. The failure
            // to write the job's output is then expected, and only a warning.
            Some(error) if self.final_checkpoint.signaled_at.is_some() => self.view.warning(error),
            Some(error) => return Err(error.into()),
            None => {}
        }
        match result {
            Err(Error::Interrupted) if self.final_checkpoint.is_saved() => Ok(Outcome::Preempted),
            Err(Error::Interrupted) => Ok(Outcome::Interrupted),
            result => result.map(Outcome::Finished),
        }
    }

    /// Informs the user that the final checkpoint of a stopped run is stored, or warns that it is
    /// missing. Prints nothing if the run was not asked to stop.
    fn report_final_checkpoint(&self) {
        let view = &self.view;
        // A missing checkpoint matters only for an unfinished job that can be resumed, and that
        // does not commit all its work to the heap anyway.
        let loses_work = self.config.dir.is_some()
            && self.config.settings.recovery != Recovery::Heap
            && self.final_checkpoint.program_stage != Stage::Finish;
        match &self.final_checkpoint.result {
            Some(Ok(())) => view.print(Level::Failures, "the final checkpoint is stored"),
            Some(Err(error)) if loses_work => view.warning(format_args!(
                "there is no final checkpoint: {error}; the job will resume from its previous \
                 checkpoint, or start over if it has none"
            )),
            _ => {}
        }
    }

    /// Ends the run: stops the coordinator thread, which prints the job's output, and then the
    /// agents with their page servers and stations.
    pub(super) fn shut_down(&mut self) {
        self.stop_coordinator();

        // If backups are configured, wait for the page servers' last heap backup.
        let backup = match self.config.settings.backup {
            Some(_) => FinalBackup::Expected,
            None => FinalBackup::None,
        };
        self.remote
            .shut_down(backup, |at, event| self.view.emit(at, event));
    }

    /// Asks the coordinator to stop, and gives it time for its remaining work. Then makes its heap
    /// operations fail, in case it is blocked in one.
    fn stop_coordinator(&mut self) {
        self.program.should_stop.store(true, Ordering::Release);
        if let Some(grace) = self.time_for_remaining_work() {
            self.await_coordinator(grace);
        }
        if let Some(interrupt) = &self.program.interrupt {
            interrupt.interrupt();
        }
        self.await_coordinator(COORDINATOR_GRACE);
    }

    /// Returns how long a stopping coordinator may still use the heap, or `None` if it can be
    /// interrupted immediately.
    fn time_for_remaining_work(&self) -> Option<Duration> {
        if self.final_checkpoint.is_saved() {
            // The coordinator prints the output up to the final checkpoint.
            return Some(LONG_COORDINATOR_GRACE);
        }
        if self.final_checkpoint.program_stage != Stage::Work {
            return None;
        }
        if self.config.is_unmodified && self.config.dir.is_none() {
            // An unmodified executable's files are backed up before it changes them. Without
            // `--dir`, they will never be rolled back, so the coordinator deletes the backups.
            return Some(LONG_COORDINATOR_GRACE);
        }
        // The coordinator records what it has printed, so that a resumed run does not repeat that.
        Some(COORDINATOR_GRACE)
    }

    /// During the shutdown, waits until the coordinator thread has ended, for up to `grace` or
    /// until another Ctrl-C. Meanwhile passes on the events for the user, and discards other
    /// inputs.
    fn await_coordinator(&mut self, grace: Duration) {
        let deadline = Instant::now() + grace;
        let mut is_interrupted = false;
        while self.program.is_running
            && !is_interrupted
            && let Some(wait) = deadline.checked_duration_since(Instant::now())
        {
            // Errors no longer matter, because the run already has its result.
            let _ = self.remote.poll(wait);
            for (at, input) in self.remote.pending.drain(..) {
                match input {
                    Input::Coordinator(CoordinatorEvent::Finished(_)) => {
                        self.program.is_running = false
                    }
                    Input::Stop(StopCause::Interrupt) => is_interrupted = true,
                    Input::Event(event) => self.view.emit(at, event),
                    _ => {}
                }
            }
        }
    }
}
