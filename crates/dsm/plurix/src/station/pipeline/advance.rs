//! Advances the pipeline: runs queued closures, sends commit requests and processes responses.

use std::sync::Arc;

use plurix_protocol::station::Outcome;
use plurix_wire::WriteSet;
use plurix_wire::message::{COMMIT_BYTES_MAX, CommitRejection};
use tracing::{debug, debug_span};

use super::{AnySubmission, InFlight, Queued};
use crate::error::{Error, ErrorKind, Result};
use crate::station::Station;
use crate::station::transaction_loop::RetryState;
use crate::threading::MutexExt as _;
use crate::transaction::{AttemptStart, CommitCallbacks, Transaction};

/// Number of commit requests that are batched while others are in flight.
const SEND_BATCH: u32 = 8;
/// After this many rejections, a submission runs as an ordinary transaction, which backs off and
/// can request the priority token.
const REJECTIONS_MAX: u32 = 3;

enum LaunchResult {
    /// The submission has been sent to the page server, or already has its final outcome.
    Done,
    /// Earlier commits must be acknowledged first.
    Blocked,
    /// The submission must run with no other commit in flight.
    Unpipelined,
}

impl Station {
    /// Runs all queued closures, waiting for responses whenever the pipeline is full.
    pub(super) fn advance(&mut self) -> Result<()> {
        while !self.pipeline.queued.is_empty() {
            match self.launch()? {
                LaunchResult::Done => {}
                LaunchResult::Blocked => self.await_responses()?,
                LaunchResult::Unpipelined => {
                    while !self.pipeline.in_flight.is_empty() {
                        self.await_responses()?;
                    }
                    self.run_unpipelined();
                }
            }
        }
        Ok(())
    }

    /// Waits until at least one in-flight commit is settled. Returns immediately if there is none.
    pub(super) fn await_responses(&mut self) -> Result<()> {
        let before = self.pipeline.in_flight.len();
        while !self.pipeline.in_flight.is_empty() && self.pipeline.in_flight.len() == before {
            self.pipeline.unsent = 0;
            let mut driver = self.shared.driver();
            driver.wait(None, |machine| machine.has_outcomes())?;
            driver.machine.apply_updates(&mut self.pages);
            drop(driver);
            self.settle_responses();
        }
        Ok(())
    }

    /// Tries to start the oldest queued submission.
    fn launch(&mut self) -> Result<LaunchResult> {
        if self.pipeline.queued[0].rejections >= REJECTIONS_MAX {
            return Ok(LaunchResult::Unpipelined);
        }
        let mut driver = self.shared.driver();
        driver.check_usable()?;
        driver.poll_if_stale()?;
        driver.machine.apply_updates(&mut self.pages);
        if driver.machine.has_outcomes() {
            drop(driver);
            self.settle_responses();
            driver = self.shared.driver();
        }
        if !driver.machine.can_submit() {
            return Ok(LaunchResult::Blocked);
        }
        let start = if self.pipeline.in_flight.is_empty() {
            AttemptStart::begin(&mut driver, &mut self.pages)?
        } else if driver.machine.begin(&mut self.pages).is_some() {
            AttemptStart::current(&driver)
        } else {
            return Ok(LaunchResult::Blocked);
        };
        driver.metrics.record_attempt(self.statistics.restarts);
        drop(driver);
        self.attempt_oldest(start)
    }

    /// Runs the closure of the oldest queued submission in a transaction that has already begun.
    fn attempt_oldest(&mut self, start: AttemptStart) -> Result<LaunchResult> {
        let queued = self.pipeline.queued.pop_front().expect("one is queued");
        let guard = PanicGuard(&*queued.submission);
        let is_pipelined = !self.pipeline.in_flight.is_empty();
        let span = debug_span!(target: "plurix::pipeline", "attempt", snapshot = start.snapshot.0);
        let mut body = |tx: &mut Transaction<'_>| queued.submission.run(tx);
        let retry = RetryState::default();
        let executed = span.in_scope(|| self.execute(start, &mut body, &retry, is_pipelined));
        std::mem::forget(guard);
        let request = executed.effects().map(|effects| match effects {
            Some(effects) => (self.pages.write_set(), effects),
            // The closure failed, but its reads must still be validated: it may have seen changes
            // that are later rejected.
            None => Default::default(),
        });
        let request = request.filter(|(writes, _)| writes.as_bytes().len() <= COMMIT_BYTES_MAX);
        let Some((writes, effects)) = request else {
            self.shared.driver().machine.abort(&mut self.pages);
            self.pipeline.queued.push_front(queued);
            return Ok(LaunchResult::Unpipelined);
        };
        if writes.is_empty() && !is_pipelined {
            self.end_read();
            self.settle(queued.submission, None, effects);
        } else {
            self.send(queued, writes, effects);
        }
        Ok(LaunchResult::Done)
    }

    /// Submits the commit request of a closure that has run.
    fn send(&mut self, queued: Queued, writes: WriteSet, on_commit: CommitCallbacks) {
        let reads = self.pages.read_set();
        if writes.is_empty() {
            self.pages.rollback();
        }
        let changes = !writes.is_empty();
        let mut driver = self.shared.driver();
        let Some(sequence) = driver.machine.submit(reads, writes, &mut self.pages) else {
            // The station's session ended while the closure ran. Requeue the closure, so that it
            // runs again after the station has rejoined.
            self.pipeline.queued.push_front(queued);
            return;
        };
        self.pipeline.unsent += 1;
        // Send now if the leader has no other request from this station, or if the batch is full.
        if self.pipeline.in_flight.is_empty() || self.pipeline.unsent >= SEND_BATCH {
            driver.send_pending();
            self.pipeline.unsent = 0;
        }
        drop(driver);
        self.pipeline.in_flight.push_back(InFlight {
            sequence,
            queued,
            on_commit,
            writes: changes,
        });
    }

    /// Processes the outcomes that the state machine has received.
    fn settle_responses(&mut self) {
        loop {
            let mut driver = self.shared.driver();
            let Some((sequence, outcome)) = driver.machine.poll_outcome() else {
                return;
            };
            let oldest = self.pipeline.in_flight.pop_front();
            let oldest = oldest.expect("only in-flight commits are settled");
            assert_eq!(oldest.sequence, sequence, "outcomes arrive in order");
            match outcome {
                Outcome::Committed(number) if oldest.writes => {
                    driver.metrics.stats.commits += 1;
                    self.statistics.commits += 1;
                    self.statistics.last_commit = number;
                }
                Outcome::Committed(_) => {
                    driver.metrics.stats.reads += 1;
                    self.statistics.reads += 1;
                }
                Outcome::Rejected(_) | Outcome::SessionLost | Outcome::Unknown => {}
            }
            drop(driver);
            debug!(target: "plurix::pipeline", sequence = sequence.0, ?outcome, "settled");
            let queued = oldest.queued;
            match outcome {
                Outcome::Committed(_) => self.settle(queued.submission, None, oldest.on_commit),
                Outcome::Rejected(reason) => self.requeue(queued, reason),
                Outcome::SessionLost => self.requeue(queued, CommitRejection::PredecessorRejected),
                Outcome::Unknown => {
                    let error = ErrorKind::OutcomeUnknown.into();
                    self.settle(queued.submission, Some(error), Vec::new());
                }
            }
        }
    }

    /// Requeues a rejected submission and all later ones, in order.
    fn requeue(&mut self, mut first: Queued, reason: CommitRejection) {
        first.rejections += match reason {
            CommitRejection::Conflict(_) | CommitRejection::PredecessorRejected => 1,
            CommitRejection::LogFull => REJECTIONS_MAX,
        };
        let later = self.pipeline.in_flight.drain(..).map(|other| other.queued);
        let again: Vec<_> = std::iter::once(first).chain(later).collect();
        self.statistics.restarts += again.len() as u64;
        debug!(target: "plurix::pipeline", count = again.len(), "requeued");
        for queued in again.into_iter().rev() {
            self.pipeline.queued.push_front(queued);
        }
    }

    fn run_unpipelined(&mut self) {
        let queued = self.pipeline.queued.pop_front().expect("one is queued");
        let guard = PanicGuard(&*queued.submission);
        let result = self.run(&mut |tx| queued.submission.run(tx));
        std::mem::forget(guard);
        self.settle(queued.submission, result.err(), Vec::new());
    }

    /// Records the final outcome of a submission and runs its commit callbacks.
    fn settle(
        &mut self,
        submission: Arc<dyn AnySubmission>,
        error: Option<Error>,
        effects: CommitCallbacks,
    ) {
        submission.settle(error);
        effects.into_iter().for_each(|effect| effect());
        // If the program has dropped its handle, keep the error for `flush` to report.
        if Arc::strong_count(&submission) == 1
            && let Some(error) = submission.take_error()
        {
            self.pipeline
                .unreported
                .lock_unpoisoned()
                .store_dropped(error);
        }
    }

    /// Fails the pipeline after a fatal station error. In-flight commits get an unknown outcome,
    /// and queued submissions are not run. The program receives `error` from `flush`, or from the
    /// handle of a queued submission, whichever it calls first.
    pub(super) fn fail(&mut self, error: Error) {
        self.settle_responses();
        self.pipeline
            .unreported
            .lock_unpoisoned()
            .store_fatal(error);
        if !self.pipeline.in_flight.is_empty() {
            self.shared.driver().abandon_pipeline(&mut self.pages);
        }
        // The state machine now reports an unknown outcome for each in-flight commit.
        self.settle_responses();
        let not_run: Vec<_> = self.pipeline.queued.drain(..).collect();
        for queued in not_run {
            let error = ErrorKind::NotRun.into();
            self.settle(queued.submission, Some(error), Vec::new());
        }
    }
}

/// Settles a submission as not run if its closure panics. It is forgotten if the closure returns.
struct PanicGuard<'s>(&'s dyn AnySubmission);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        self.0.settle(Some(ErrorKind::NotRun.into()));
    }
}
