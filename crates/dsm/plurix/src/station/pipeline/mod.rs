//! Pipelined transactions: a station submits transactions without waiting for their commits.
//!
//! ```text
//!  submit --> queued --closure runs--> in flight --Committed--> settled
//!                ^                          |
//!                +--- with all later ones --+ Refused
//! ```
//!
//! Each transaction sees the unacknowledged changes of its predecessors. If one is rejected, it and
//! all later ones run again in order, which is invisible to the program because closures are
//! restartable. The protocol side is in `station/pipeline.rs` of `plurix_protocol`.

mod advance;
mod submission;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use plurix_wire::CommitSequence;

use crate::error::{ErrorKind, Result};
use crate::station::Station;
use crate::threading::MutexExt as _;
use crate::transaction::{CommitCallbacks, Transaction};
pub use submission::Commit;
use submission::{AnySubmission, Submission, UnreportedErrors};

/// A station's submitted transactions that have no final outcome yet.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// Submissions whose closures have yet to run, in order.
    queued: VecDeque<Queued>,
    /// Submissions whose closures have run and whose commits await the leader's response.
    in_flight: VecDeque<InFlight>,
    /// Number of commit requests not yet passed to the connection.
    unsent: u32,
    /// The errors that `flush` reports. Shared with the handles, which add theirs when dropped.
    unreported: Arc<Mutex<UnreportedErrors>>,
}

struct Queued {
    submission: Arc<dyn AnySubmission>,
    /// Number of times the leader has rejected this submission.
    rejections: u32,
}

struct InFlight {
    sequence: CommitSequence,
    queued: Queued,
    on_commit: CommitCallbacks,
    writes: bool,
}

impl Station {
    /// Runs `body` as a [transaction](Self::transaction) without waiting for its commit, and
    /// returns a handle to wait on. Later submissions see its changes, and all commit in submission
    /// order. After a conflict, `body` and all later submissions run again during any call on this
    /// station that waits or submits.
    ///
    /// At most 64 commits are in flight, which is the number of outcomes that the page server
    /// retains. Beyond that, this call waits for the oldest one. [`transaction`](Self::transaction)
    /// first waits for all of them. If a submission fails after its handle was dropped,
    /// [`flush`](Self::flush) returns the error.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let counter = station.transaction(|tx| tx.alloc(0u64))?;
    /// let mut last = None;
    /// for _ in 0..1000 {
    ///     last = Some(station.submit(move |tx| {
    ///         let counter = tx.get_mut(counter)?;
    ///         *counter += 1;
    ///         Ok(*counter)
    ///     }));
    /// }
    /// assert_eq!(last.unwrap().wait(station)?, 1000);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    ///
    /// A closure that returns an error has no effect, and later submissions proceed. It may have
    /// read its predecessors' changes, so it runs again if they are rejected.
    ///
    /// Commit requests are batched. Call [`flush`](Self::flush) before leaving the station idle for
    /// a long time. If the station is dropped, the outcome of unacknowledged submissions is
    /// unknown.
    pub fn submit<R: Send + 'static>(
        &mut self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<R> + Send + 'static,
    ) -> Commit<R> {
        let submission = Arc::new(Submission::new(body));
        self.pipeline.queued.push_back(Queued {
            submission: Arc::clone(&submission) as Arc<dyn AnySubmission>,
            rejections: 0,
        });
        if let Err(error) = self.advance() {
            self.fail(error);
        }
        Commit {
            submission,
            unreported: Arc::clone(&self.pipeline.unreported),
        }
    }

    /// Waits until every submitted transaction has committed or failed.
    ///
    /// # Errors
    /// If the station has failed, returns the cause, unless an earlier call has returned it. The
    /// outcome of the commits that were in flight is then unknown.
    ///
    /// Otherwise returns the first error since the previous `flush` among the submissions whose
    /// handles were dropped. Other errors take precedence over a closure's abort.
    pub fn flush(&mut self) -> Result<()> {
        while self.submitted() > 0 {
            self.progress();
        }
        match self.pipeline.unreported.lock_unpoisoned().take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Number of submitted transactions that have no final outcome yet.
    #[must_use]
    pub fn submitted(&self) -> usize {
        self.pipeline.queued.len() + self.pipeline.in_flight.len()
    }

    /// Settles all submissions before an operation that requires an empty pipeline.
    pub(crate) fn drain_pipeline(&mut self) -> Result<()> {
        while self.submitted() > 0 {
            let progressed = self.advance().and_then(|()| self.await_responses());
            if let Err(error) = progressed {
                // The caller receives the cause, so the submissions need none.
                self.fail(ErrorKind::NotRun.into());
                return Err(error);
            }
        }
        Ok(())
    }

    /// Waits until at least one submission is settled. Errors are reported through the submissions.
    fn progress(&mut self) {
        let progressed = self.advance().and_then(|()| self.await_responses());
        if let Err(error) = progressed {
            self.fail(error);
        }
    }
}
