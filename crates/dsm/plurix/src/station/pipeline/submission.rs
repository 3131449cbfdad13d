//! A submitted transaction: its closure, its result, and the handle that waits for it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::error::{Error, ErrorKind, Result};
use crate::station::Station;
use crate::threading::MutexExt as _;
use crate::transaction::Transaction;

/// The errors of a pipeline that the program has not received yet.
#[derive(Default)]
pub(super) struct UnreportedErrors {
    /// The station error that has failed the pipeline. It explains why submissions were not run or
    /// have an unknown outcome.
    fatal: Option<Error>,
    /// The first error of a submission whose handle was dropped.
    dropped: Option<Error>,
}

impl UnreportedErrors {
    /// Stores the station error that has failed the pipeline, unless it is only the consequence of
    /// an earlier one.
    pub(super) fn store_fatal(&mut self, error: Error) {
        if !matches!(error.kind(), ErrorKind::NotRun) {
            self.fatal.get_or_insert(error);
        }
    }

    /// Stores the error of a submission whose handle was dropped. An abort by the closure is
    /// replaced by any other error, which the program has no other way to learn.
    pub(super) fn store_dropped(&mut self, error: Error) {
        let is_abort = |error: &Error| matches!(error.kind(), ErrorKind::Aborted(_));
        let first = self.dropped.as_ref();
        if first.is_none_or(|first| is_abort(first) && !is_abort(&error)) {
            self.dropped = Some(error);
        }
    }

    /// Removes all errors, and returns the most important one.
    pub(super) fn take(&mut self) -> Option<Error> {
        let Self { fatal, dropped } = std::mem::take(self);
        fatal.or(dropped)
    }
}

/// The pipeline's view of a submission, with the closure and result types erased.
pub(super) trait AnySubmission: Send + Sync {
    /// Runs the closure and stores its result.
    ///
    /// # Errors
    /// Fails if the closure fails. The closure's error is stored, unless it is a restart.
    fn run(&self, tx: &mut Transaction<'_>) -> Result<()>;

    /// Marks the submission as settled. `error` replaces the closure's result, unless that result
    /// is already an error.
    fn settle(&self, error: Option<Error>);

    /// Takes the error of a settled submission, if it failed.
    fn take_error(&self) -> Option<Error>;
}

pub(super) struct Submission<R, F>(Mutex<Inner<R, F>>);

struct Inner<R, F> {
    body: F,
    /// The result of the closure's latest run.
    result: Option<Result<R>>,
    is_settled: bool,
}

impl<R, F> Submission<R, F> {
    pub(super) fn new(body: F) -> Self {
        Self(Mutex::new(Inner {
            body,
            result: None,
            is_settled: false,
        }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner<R, F>> {
        // Poisoning can be ignored, because a closure that panicked never runs again.
        self.0.lock_unpoisoned()
    }
}

impl<R, F> AnySubmission for Submission<R, F>
where
    R: Send,
    F: FnMut(&mut Transaction<'_>) -> Result<R> + Send,
{
    fn run(&self, tx: &mut Transaction<'_>) -> Result<()> {
        let inner = &mut *self.inner();
        inner.result = None;
        match (inner.body)(tx) {
            Ok(value) => {
                inner.result = Some(Ok(value));
                Ok(())
            }
            Err(error) if matches!(error.kind(), ErrorKind::Restart) => Err(error),
            Err(error) => {
                inner.result = Some(Err(error));
                Err(tx.abort("the actual error is stored in the submission"))
            }
        }
    }

    fn settle(&self, error: Option<Error>) {
        let mut inner = self.inner();
        inner.is_settled = true;
        if let (Some(error), None | Some(Ok(_))) = (error, &inner.result) {
            inner.result = Some(Err(error));
        }
    }

    fn take_error(&self) -> Option<Error> {
        let mut inner = self.inner();
        if !inner.is_settled {
            return None;
        }
        inner.result.take_if(|result| result.is_err())?.err()
    }
}

/// The handle's view of a submission, with the closure type erased.
pub(super) trait SubmissionResult<R>: Send + Sync {
    fn is_settled(&self) -> bool;
    fn take(&self) -> Option<Result<R>>;
}

impl<R: Send, F: Send> SubmissionResult<R> for Submission<R, F> {
    fn is_settled(&self) -> bool {
        self.inner().is_settled
    }

    fn take(&self) -> Option<Result<R>> {
        let mut inner = self.inner();
        let is_settled = inner.is_settled;
        inner.result.take_if(|_| is_settled)
    }
}

/// The handle of a transaction that was [submitted](Station::submit).
#[must_use = "the outcome is known only after waiting on this handle or flushing the station"]
pub struct Commit<R> {
    pub(super) submission: Arc<dyn SubmissionResult<R>>,
    pub(super) unreported: Arc<Mutex<UnreportedErrors>>,
}

impl<R: Send + 'static> Commit<R> {
    /// Waits until this transaction and all earlier submissions are settled, and returns the
    /// closure's result. `station` must be the station to which it was submitted.
    ///
    /// # Errors
    /// The closure's error, in which case the transaction has no effect, and the errors of
    /// [`Station::transaction`]. [`ErrorKind::NotRun`] if the station became unusable before the
    /// transaction ran and an earlier call has returned the cause, or if it is the wrong station.
    pub fn wait(self, station: &mut Station) -> Result<R> {
        while !self.submission.is_settled() && station.submitted() > 0 {
            station.progress();
        }
        match self.submission.take().ok_or(ErrorKind::NotRun)? {
            Err(error) if matches!(error.kind(), ErrorKind::NotRun) => {
                let cause = self.unreported.lock_unpoisoned().fatal.take();
                Err(cause.unwrap_or(error))
            }
            result => result,
        }
    }
}

impl<R> Drop for Commit<R> {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.submission.take() {
            self.unreported.lock_unpoisoned().store_dropped(error);
        }
    }
}

impl<R> fmt::Debug for Commit<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_settled = self.submission.is_settled();
        f.debug_struct("Commit")
            .field("is_settled", &is_settled)
            .finish()
    }
}
