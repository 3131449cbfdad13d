//! The transaction loop: begin, run the closure, commit, and on a conflict back off and retry.

use std::cell::Cell;
use std::time::{Duration, Instant};

use plurix_protocol::station::Outcome;
use plurix_wire::WriteSet;
use plurix_wire::message::CommitRejection::{Conflict, LogFull, PredecessorRejected};
use tracing::debug_span;
use tracing::field::Empty;

use super::Station;
use super::fairness::Fairness;
use super::waiting::WaitState;
use crate::error::{ErrorKind, Result};
use crate::heap::INLINE_ZEROING_BYTES_MAX;
use crate::transaction::{AttemptStart, CommitCallbacks, Guarantees, Retry, Transaction};

/// Initial back-off, about the duration of one commit. It doubles with each consecutive conflict.
const BACKOFF_MIN: Duration = Duration::from_micros(10);
const BACKOFF_MAX: Duration = Duration::from_millis(5);
/// A large allocation normally has its reused pages zeroed in separate transactions. After this
/// many consecutive failures to do so, the allocating transaction zeroes them itself. The likely
/// cause is that it has freed those pages itself, so other transactions do not see them as free.
const FAILED_ZEROINGS_MAX: u32 = 8;
/// The pause between two attempts while the page server's write-ahead log is full.
const LOG_FULL_PAUSE: Duration = Duration::from_millis(20);

/// A type-erased transaction closure that stores its own result, so that the code below is not
/// monomorphized for every transaction in a program.
type Body<'b> = dyn FnMut(&mut Transaction<'_>) -> Result<()> + 'b;

/// The outcome of an attempt that did not fail permanently.
type Attempt = std::result::Result<(), Retry>;

/// The result of running a closure whose transaction is still open.
pub(crate) struct Executed {
    result: Result<()>,
    poison: Option<Retry>,
    on_commit: CommitCallbacks,
    guarantees: Guarantees,
}

impl Executed {
    /// For a pipelined attempt, returns the commit callbacks, or `Some(None)` if the closure
    /// returned an error. Returns `None` if the transaction must restart, or needs a guarantee that
    /// is unavailable while other commits are in flight.
    pub(crate) fn effects(self) -> Option<Option<CommitCallbacks>> {
        if self.poison.is_some() || self.guarantees.is_durable {
            return None;
        }
        match self.result {
            Ok(()) => Some(Some(self.on_commit)),
            Err(error) if matches!(error.kind(), ErrorKind::Restart) => None,
            Err(_) => Some(None),
        }
    }
}

/// State that persists across the attempts of one transaction.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    conflicts: u32,
    expired_snapshots: u32,
    failed_zeroings: u32,
    log_full_since: Option<Instant>,
    pub(super) fairness: Fairness,
    pub(super) waits: WaitState,
    /// Guarantees obtained in one attempt also hold for later attempts.
    guarantees: Guarantees,
}

impl Station {
    /// Runs `body` as a transaction. It reads one consistent snapshot of the heap, and either all
    /// of its changes are committed when this call returns, or none are. `body` runs again after a
    /// conflict, so it must not have side effects outside the heap.
    ///
    /// A read-only transaction sends no commit request. Its snapshot is never older than this
    /// station's own commits.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let counter = station.transaction(|tx| tx.alloc(0u64))?;
    /// let now = station.transaction(|tx| {
    ///     let counter = tx.get_mut(counter)?;
    ///     *counter += 1;
    ///     Ok(*counter)
    /// })?;
    /// assert_eq!(now, 1);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    ///
    /// # Errors
    /// Any error that `body` returns; [`ErrorKind::OutcomeUnknown`], [`ErrorKind::TooLarge`],
    /// [`ErrorKind::LogFull`], [`ErrorKind::SnapshotTooOld`], [`ErrorKind::TimedOut`] and
    /// [`ErrorKind::TooLong`]; or the reason why the station can no longer be a cluster member.
    pub fn transaction<R>(
        &mut self,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
    ) -> Result<R> {
        self.drain_pipeline()?;
        self.run(&mut body)
    }

    /// Runs `body` until it commits or fails permanently. The pipeline must be empty.
    pub(crate) fn run<R>(
        &mut self,
        body: &mut dyn FnMut(&mut Transaction<'_>) -> Result<R>,
    ) -> Result<R> {
        let mut retry_state = RetryState::default();
        loop {
            let mut value = None;
            let mut body = |tx: &mut Transaction<'_>| {
                value = Some(body(tx)?);
                Ok(())
            };
            self.before_attempt(&mut retry_state.fairness)?;
            let attempt = self.attempt(&mut body, &mut retry_state);
            let is_conflict = matches!(attempt, Ok(Err(Retry::Conflict)));
            self.after_attempt(&mut retry_state.fairness, is_conflict)?;
            match attempt? {
                Ok(()) => return Ok(value.expect("a successful attempt stores its value")),
                Err(reason) => {
                    // Drop the value before waiting: it may hold a lock that is needed by the
                    // threads that this station is about to wait for.
                    drop(value);
                    self.prepare_retry(&mut retry_state, reason)?;
                }
            }
        }
    }

    /// Runs one attempt. An error is permanent; any other result leaves the station ready for the
    /// next attempt.
    fn attempt(&mut self, body: &mut Body<'_>, retry_state: &mut RetryState) -> Result<Attempt> {
        let start = self.begin()?;
        let span = debug_span!(
            target: "plurix::transaction",
            "attempt",
            snapshot = start.snapshot.0,
            outcome = Empty,
            commit = Empty
        );
        let commits = self.statistics.commits;
        let attempt = span.in_scope(|| self.execute_and_commit(start, body, retry_state));
        if !span.is_disabled() {
            let outcome = attempt.as_ref().map_or("error", |attempt| match attempt {
                Ok(()) => "done",
                Err(reason) => reason.name(),
            });
            span.record("outcome", outcome);
            if self.statistics.commits > commits {
                span.record("commit", self.statistics.last_commit.0);
            }
        }
        attempt
    }

    /// Runs the closure of an attempt that has begun, and commits or aborts it.
    fn execute_and_commit(
        &mut self,
        start: AttemptStart,
        body: &mut Body<'_>,
        retry_state: &mut RetryState,
    ) -> Result<Attempt> {
        let executed = self.execute(start, body, retry_state, false);
        retry_state.guarantees.is_latest = executed.guarantees.is_latest;
        let failed = match (executed.poison, executed.result) {
            (None, Ok(())) => return self.commit(executed.on_commit, executed.guarantees),
            (Some(Retry::WaitForChange(timeout)), _) => {
                self.abort_and_watch(timeout)?;
                return Ok(Err(Retry::WaitForChange(timeout)));
            }
            (Some(reason), _) => Ok(Err(reason)),
            (None, Err(error)) if matches!(error.kind(), ErrorKind::Restart) => {
                Ok(Err(Retry::Conflict))
            }
            (None, Err(error)) => Err(error),
        };
        self.shared.driver().machine.abort(&mut self.pages);
        failed
    }

    /// Runs the closure once and leaves the transaction open.
    pub(crate) fn execute(
        &mut self,
        start: AttemptStart,
        body: &mut Body<'_>,
        retry_state: &RetryState,
        is_pipelined: bool,
    ) -> Executed {
        let mut rollback = Rollback(self, true);
        let station = &mut *rollback.0;
        let mut tx = Transaction {
            pages: &mut station.pages,
            shared: &station.shared,
            poison: Cell::new(None),
            misses: Cell::new(0),
            on_commit: Vec::new(),
            start,
            zeroing_budget: match retry_state.failed_zeroings {
                FAILED_ZEROINGS_MAX.. => u64::MAX,
                _ => INLINE_ZEROING_BYTES_MAX,
            },
            has_timed_out: retry_state.waits.timed_out,
            guarantees: retry_state.guarantees,
            is_pipelined,
        };
        let result = body(&mut tx);
        let executed = Executed {
            result,
            poison: tx.poison.get(),
            on_commit: tx.on_commit,
            guarantees: tx.guarantees,
        };
        station.statistics.misses += tx.misses.get();
        rollback.1 = false;
        executed
    }

    /// Applies the received updates to local memory and begins an attempt at that snapshot.
    fn begin(&mut self) -> Result<AttemptStart> {
        let mut driver = self.shared.driver();
        driver.check_usable()?;
        driver.poll_if_stale()?;
        driver.metrics.record_attempt(self.statistics.restarts);
        AttemptStart::begin(&mut driver, &mut self.pages)
    }

    fn commit(&mut self, on_commit: CommitCallbacks, guarantees: Guarantees) -> Result<Attempt> {
        let (mut writes, mut limit) = (WriteSet::EMPTY, 0);
        if self.pages.has_writes() {
            let driver = self.shared.driver();
            let is_coarse = driver.machine.retains_whole_pages();
            limit = driver.machine.commit_bytes_max();
            drop(driver);
            writes = match is_coarse {
                true => self.pages.coarse_write_set(),
                false => self.pages.write_set(),
            };
        }
        if let Some(hook) = &mut self.write_hook {
            hook(&writes);
        }
        let bytes = writes.as_bytes().len();
        if bytes > limit {
            self.shared.driver().machine.abort(&mut self.pages);
            return Err(ErrorKind::TooLarge { bytes, limit }.into());
        }
        if bytes == 0 {
            self.end_read();
        } else {
            let mut driver = self.shared.driver();
            driver.machine.commit(self.pages.read_set(), writes);
            if let Err(error) = driver.wait(None, |machine| machine.has_commit_result()) {
                // The outcome of this commit is unknown, so the station becomes unusable.
                driver.abandon(&mut self.pages);
                return Err(error);
            }
            let outcome = driver.machine.finish_commit(&mut self.pages);
            let committed = matches!(outcome, Outcome::Committed(_));
            driver.metrics.record_commit(committed);
            drop(driver);
            match outcome {
                Outcome::Committed(number) => {
                    self.statistics.commits += 1;
                    self.statistics.last_commit = number;
                    self.statistics.bytes += bytes as u64;
                }
                Outcome::Rejected(Conflict(_) | PredecessorRejected) => {
                    return Ok(Err(Retry::Conflict));
                }
                Outcome::Rejected(LogFull) => return Ok(Err(Retry::LogFull)),
                Outcome::SessionLost => return Ok(Err(Retry::SessionLost)),
                Outcome::Unknown => return Err(ErrorKind::OutcomeUnknown.into()),
            }
        }
        if guarantees.is_durable {
            self.wait_durable(self.snapshot(), None)?;
        }
        on_commit.into_iter().for_each(|effect| effect());
        Ok(Ok(()))
    }

    pub(super) fn end_read(&mut self) {
        let mut driver = self.shared.driver();
        driver.machine.abort(&mut self.pages);
        driver.metrics.stats.reads += 1;
        self.statistics.reads += 1;
    }

    /// Waits until a retry can succeed: backs off, zeroes pages, or waits for a change. Fails if a
    /// retry limit is reached.
    fn prepare_retry(&mut self, retry_state: &mut RetryState, reason: Retry) -> Result<()> {
        let pause = match reason {
            Retry::WaitForChange(timeout) => {
                return self.wait_until_changed(&mut retry_state.waits, timeout);
            }
            Retry::Conflict if self.needs_token(&retry_state.fairness) => Duration::ZERO,
            Retry::Conflict => {
                retry_state.conflicts += 1;
                // The first retry is immediate, because it has a fresh snapshot and usually
                // succeeds.
                let doublings = retry_state.conflicts.saturating_sub(2).min(16);
                let max = (BACKOFF_MIN * (1 << doublings)).min(BACKOFF_MAX);
                if retry_state.conflicts == 1 {
                    Duration::ZERO
                } else {
                    self.random_below(max)
                }
            }
            Retry::LogFull => {
                let driver = self.shared.driver();
                let now = driver.platform.now();
                let since = *retry_state.log_full_since.get_or_insert(now);
                if now - since > driver.options.log_full_timeout {
                    return Err(ErrorKind::LogFull.into());
                }
                LOG_FULL_PAUSE
            }
            Retry::SnapshotTooOld => {
                retry_state.expired_snapshots += 1;
                let tries = retry_state.expired_snapshots;
                if tries >= self.shared.driver().options.snapshot_tries {
                    return Err(ErrorKind::SnapshotTooOld { tries }.into());
                }
                Duration::ZERO
            }
            Retry::NeedsZeroing(dirty) => {
                retry_state.failed_zeroings = match self.zero_free_pages(dirty)? {
                    true => 0,
                    false => retry_state.failed_zeroings + 1,
                };
                Duration::ZERO
            }
            Retry::SessionLost | Retry::Stale => Duration::ZERO,
        };
        if pause > Duration::ZERO {
            self.shared.driver().wait(Some(pause), |_| false)?;
        }
        self.statistics.restarts += 1;
        Ok(())
    }

    /// Returns a random duration up to `max` (xorshift64*, Vigna 2016), as jitter for the back-off.
    fn random_below(&mut self, max: Duration) -> Duration {
        self.random_state ^= self.random_state >> 12;
        self.random_state ^= self.random_state << 25;
        self.random_state ^= self.random_state >> 27;
        let random = self.random_state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32;
        Duration::from_nanos((max.as_nanos() as u64 * random) >> 32)
    }
}

/// Rolls the transaction back if the program's closure panics. The flag is set while the closure
/// runs.
struct Rollback<'s>(&'s mut Station, bool);

impl Drop for Rollback<'_> {
    fn drop(&mut self) {
        if let Self(station, true) = self {
            station.shared.driver().machine.abort(&mut station.pages);
        }
    }
}
