//! One submission: the closure, and what becomes of it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::{Error, ErrorKind, Result};
use crate::station::Station;
use crate::transaction::Transaction;

/// An error that nobody asked for. The first one counts, but what a closure returned itself yields to
/// what the program cannot know otherwise.
pub(super) type UnreportedError = Arc<Mutex<Option<Error>>>;

pub(super) fn take_unreported(unreported: &UnreportedError) -> Option<Error> {
    unreported
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take()
}

pub(super) fn store_unreported(unreported: &UnreportedError, error: Error) {
    let mut unreported = unreported.lock().unwrap_or_else(PoisonError::into_inner);
    let is_abort = |error: &Error| matches!(error.kind(), ErrorKind::Aborted(_));
    if unreported
        .as_ref()
        .is_none_or(|known| is_abort(known) && !is_abort(&error))
    {
        *unreported = Some(error);
    }
}

/// What a pipeline does with a submission, whatever its closure returns.
pub(super) trait AnySubmission: Send + Sync {
    /// Runs the closure and keeps what it returns.
    ///
    /// # Errors
    /// Something, if the closure returns an error, which is kept unless the closure is to run again.
    fn run(&self, tx: &mut Transaction<'_>) -> Result<()>;

    /// It has come to its end. An error counts instead of what the closure returned, unless that was
    /// an error, too.
    fn settle(&self, error: Option<Error>);

    /// The error that it was settled with, if it was.
    fn take_error(&self) -> Option<Error>;
}

/// A closure and its answer.
pub(super) struct Submission<R, F>(Mutex<Inner<R, F>>);

struct Inner<R, F> {
    body: F,
    /// What the closure returned the last time.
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
        // A closure that panicked is not run again.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
                Err(ErrorKind::Aborted("the submission keeps the reason".into()).into())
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
        if inner.is_settled && matches!(inner.result, Some(Err(_))) {
            return inner.result.take().and_then(Result::err);
        }
        None
    }
}

/// What a handle asks of a submission.
trait SubmissionResult<R>: Send + Sync {
    fn is_settled(&self) -> bool;
    fn take(&self) -> Option<Result<R>>;
}

impl<R: Send, F: Send> SubmissionResult<R> for Submission<R, F> {
    fn is_settled(&self) -> bool {
        self.inner().is_settled
    }

    fn take(&self) -> Option<Result<R>> {
        let mut inner = self.inner();
        if inner.is_settled {
            inner.result.take()
        } else {
            None
        }
    }
}

/// The handle of a transaction that was [submitted](Station::submit).
#[must_use = "what becomes of the transaction is known once its handle was waited for, or the station flushed"]
pub struct Commit<R> {
    submission: Arc<dyn SubmissionResult<R>>,
    unreported: UnreportedError,
}

impl<R: Send + 'static> Commit<R> {
    pub(super) fn new<F: Send + 'static>(
        submission: Arc<Submission<R, F>>,
        unreported: UnreportedError,
    ) -> Self {
        Self {
            submission,
            unreported,
        }
    }

    /// Whether it has come to its end, as far as the station has heard.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.submission.is_settled()
    }

    /// Waits until the transaction is in the heap, and with it all that were submitted before it;
    /// returns what its closure returned. `station` is the one that it was submitted to.
    ///
    /// # Errors
    /// What the closure returned, in which case the transaction has not happened; the errors of
    /// [`Station::transaction`]; [`ErrorKind::NotRun`] if it has not happened because the station
    /// came to its end, or is not that of this handle.
    pub fn wait(self, station: &mut Station) -> Result<R> {
        while !self.submission.is_settled() && station.submitted() > 0 {
            station.progress();
        }
        self.submission
            .take()
            .unwrap_or_else(|| Err(ErrorKind::NotRun.into()))
    }
}

impl<R> Drop for Commit<R> {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.submission.take() {
            store_unreported(&self.unreported, error);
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
