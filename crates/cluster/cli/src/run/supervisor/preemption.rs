//! The final checkpoint of a job that is stopped by a signal, or whose output cannot be written.

use std::fmt::Display;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use plurix_jobs::app::{AppError, Report};

use super::Supervisor;
use crate::final_checkpoint::{self, START_TIMEOUT};
use crate::run::event::Event;
use crate::threads::{lock, spawn};

/// A SIGINT within this time of the first signal is a duplicate, such as `timeout(1)` sends.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(300);

/// The supervisor's state for a final checkpoint.
#[derive(Debug, Default)]
pub(super) struct Preemption {
    /// When the job was first asked to stop.
    since: Option<Instant>,
    /// When this process first received a stop signal.
    signaled_at: Option<Instant>,
    is_requested: bool,
    /// The latest status of the cluster in which the job was computing.
    pub(super) status: Option<Box<plurix::Status>>,
    /// Set once the run should stop: whether the final checkpoint has committed, or why not.
    pub(super) result: Option<anyhow::Result<()>>,
    /// The error that prevents the job's output from being written.
    pub(super) output_error: Option<AppError>,
}

impl Preemption {
    /// Whether the final checkpoint has committed.
    pub(super) fn is_saved(&self) -> bool {
        matches!(self.result, Some(Ok(())))
    }

    fn abandon(&mut self, reason: &'static str) {
        self.result.get_or_insert(Err(anyhow!(reason)));
    }
}

impl Supervisor {
    /// Handles a stop signal to this process. Only a second Ctrl-C skips the checkpoint, because
    /// schedulers and shells repeat the other signals.
    pub(super) fn on_stop_signal(&mut self, is_interrupt: bool) {
        let first = *self.preemption.signaled_at.get_or_insert_with(Instant::now);
        if is_interrupt && first.elapsed() > DUPLICATE_WINDOW {
            self.preemption.abandon("it was interrupted");
        }
        self.preempt(match is_interrupt {
            true => "press Ctrl-C again to stop without it",
            false => "plurix run has received a stop signal",
        });
    }

    /// Handles a stop signal that another process of the job has received.
    pub(super) fn on_reported_signal(&mut self, receiver: impl Display) {
        let cause = format!("{receiver} has received a stop signal");
        if self.persistent_dir().is_some() {
            self.preempt(cause);
        } else if self.preemption.since.is_none() {
            self.view.warning(format_args!(
                "{cause}, but a job without --dir cannot be resumed; to end it, signal plurix run"
            ));
        }
    }

    /// Whether the job could be resumed from a final checkpoint.
    pub(super) fn needs_final_checkpoint(&self) -> bool {
        self.options.has_team_checkpoints
            && self.persistent_dir().is_some()
            && self.stages.work_done.is_none()
    }

    /// Stops the run, after a final checkpoint if it needs one.
    pub(super) fn preempt(&mut self, detail: impl Display) {
        crate::signals::IS_STOPPING.store(true, Ordering::Relaxed);
        if self.preemption.since.is_some() {
            return;
        }
        if !self.needs_final_checkpoint() {
            self.preemption.abandon("the job takes no checkpoints");
        } else {
            self.preemption.since = Some(Instant::now());
            // Request the checkpoint first, because standard error may be a full pipe.
            self.poll_preemption();
            self.view
                .info(format_args!("taking a final checkpoint; {detail}"));
        }
    }

    /// Requests a due final checkpoint as soon as the job is set up. It is awaited in the
    /// background, so that failures are still handled. Returns whether the run should stop.
    pub(super) fn poll_preemption(&mut self) -> bool {
        let preemption = &mut self.preemption;
        if let Some(since) = preemption.since.filter(|_| !preemption.is_requested) {
            if let Some((address, _)) = self.address.as_ref().zip(self.stages.set_up) {
                self.remote.iter_mut().for_each(|it| it.hold());
                let (address, events) = (lock(address).clone(), self.events.clone());
                let credentials = self.credentials.clone();
                // A signal to an untraced `srun` kills its step before the request can arrive.
                let uses_srun = self.remote.as_ref().is_some_and(|it| it.uses_srun());
                let earlier = preemption.status.take().filter(|_| uses_srun);
                let take = move || {
                    let result =
                        final_checkpoint::take(&address, &credentials, since, earlier.as_deref());
                    // The supervisor may already have exited.
                    let _ = events.send(Event::FinalCheckpoint(result));
                };
                preemption.is_requested = true;
                if spawn("plurix-preempt", take).is_err() {
                    preemption.abandon("cannot start a thread");
                }
            } else if since.elapsed() > START_TIMEOUT {
                preemption.abandon("the job was still starting");
            }
        }
        preemption.result.is_some()
    }

    /// Reports whether a run that has ended with `result` has a final checkpoint. Returns
    /// the result to report.
    pub(super) fn conclude_preemption(
        &mut self,
        result: anyhow::Result<Option<Report>>,
    ) -> anyhow::Result<Option<Report>> {
        if self.preemption.since.is_some() && result.is_err() {
            self.preemption.abandon("the run has failed");
        }
        let is_resumable = self.persistent_dir().is_some() && self.stages.work_done.is_none();
        match &self.preemption.result {
            Some(Ok(())) => self.view.info("the final checkpoint has committed"),
            // Transactions need no checkpoint.
            Some(Err(error)) if is_resumable && self.options.exchanges_pages => {
                self.view.warning(format_args!(
                    "there is no final checkpoint: {error}; the job will resume from its previous \
                     checkpoint, or start over if it has none"
                ));
            }
            _ => {}
        }
        match self.preemption.output_error.take() {
            // A signal usually also closes the terminal, or ends the reader of a pipe.
            Some(error) if self.preemption.signaled_at.is_some() => self.view.warning(error),
            Some(error) => return Err(error.into()),
            None => {}
        }
        result
    }
}
