//! Warns the user about *obstacles*: state of the program, or a failure, that prevents checkpoints.
//!
//! The program is also examined between checkpoints, because the next one may be due only in an
//! hour.

use std::time::{Duration, Instant};

use plurix_checkpointer::{Error, Result};
use plurix_jobs::unmodified::tag;

use crate::error::CheckpointError;
use crate::job_heap::JobHeap;
use crate::tracer_thread::TracerThread;
use crate::{CompanionError, host_error};

/// Minimum time between two checks.
const PERIOD: Duration = Duration::from_millis(200);
/// The time between two checks is at least this multiple of the duration of one.
const COST_FACTOR: u32 = 200;

/// Time after which the user is first warned that a due checkpoint is not possible.
pub(super) const WARN_AFTER: Duration = Duration::from_secs(1);

/// A period in which every attempt to take a checkpoint has failed.
struct FailedAttempts {
    since: Instant,
    /// Whether to try again before the next checkpoint is due.
    wants_retry: bool,
    is_reported: bool,
}

/// Looks for obstacles, and reports each pause of the checkpoints once.
pub(super) struct ObstacleWarnings {
    /// Whether an obstacle fails the job, because of `--require-checkpoints`.
    are_fatal: bool,
    /// The obstacle that has been reported since the latest checkpoint.
    pub(super) reported: Option<String>,
    next_check: Instant,
    /// The start of the period in which every check has found an obstacle.
    found_since: Option<Instant>,
    /// How long checks must find an obstacle. Libraries open devices briefly to probe them.
    check_grace: Duration,
    failed_attempts: Option<FailedAttempts>,
    /// How long attempts must fail before they are reported.
    attempt_grace: Duration,
}

impl ObstacleWarnings {
    pub(super) fn new(are_fatal: bool) -> Self {
        Self {
            are_fatal,
            reported: None,
            next_check: Instant::now() + PERIOD,
            found_since: None,
            check_grace: PERIOD,
            failed_attempts: None,
            attempt_grace: WARN_AFTER,
        }
    }

    /// Examines the running program if a check is due.
    pub(super) fn poll(&mut self, tracer: &TracerThread, heap: &JobHeap) -> Result<()> {
        if self.reported.is_some() || Instant::now() < self.next_check {
            return Ok(());
        }
        let (result, cost) = tracer.call(|tree, _| {
            let start = cpu_time();
            // This reads the same descriptors as the check, and needs the same bound on its cost.
            tree.poll_lock_files();
            Ok((tree.check(), cpu_time() - start))
        })?;

        if let Err(cause @ Error::Unsupported(_)) = result {
            let since = self.found_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= self.check_grace {
                self.report(heap, cause.to_string())?;
            }
            self.next_check = Instant::now() + PERIOD;
        } else {
            self.found_since = None;
            self.next_check = Instant::now() + PERIOD.max(cost * COST_FACTOR);
        }
        Ok(())
    }

    /// Records that `cause` has prevented a checkpoint, and reports it once it has lasted. Returns
    /// the time of the first failed attempt since the latest checkpoint.
    pub(super) fn on_failed_attempt(
        &mut self,
        heap: &JobHeap,
        cause: &CheckpointError,
    ) -> Result<Instant> {
        let attempts = self.failed_attempts.get_or_insert(FailedAttempts {
            since: Instant::now(),
            wants_retry: false,
            is_reported: false,
        });
        attempts.wants_retry = !matches!(cause, CheckpointError::NotStored);
        let since = attempts.since;
        if !attempts.is_reported && since.elapsed() >= self.attempt_grace {
            attempts.is_reported = true;
            // An obstacle that recurs must not flood the output.
            self.attempt_grace *= 4;
            self.report(heap, cause.to_string())?;
        }
        Ok(since)
    }

    /// Returns whether to repeat a failed attempt without waiting for the schedule.
    pub(super) fn wants_retry(&self) -> bool {
        let attempts = self.failed_attempts.as_ref();
        attempts.is_some_and(|it| it.wants_retry)
    }

    /// Returns whether attempts have failed for so long that the user has been warned.
    pub(super) fn is_checkpoint_overdue(&self) -> bool {
        let attempts = self.failed_attempts.as_ref();
        attempts.is_some_and(|it| it.is_reported)
    }

    /// Warns that `cause` prevents checkpoints, or fails if they are required.
    fn report(&mut self, heap: &JobHeap, cause: String) -> Result<()> {
        if self.are_fatal {
            return Err(host_error(CompanionError::Unprotected(cause)));
        }
        let text = format!("warning: checkpoints are paused: {cause}");
        let has_warned = self.reported.replace(cause).is_some();
        if has_warned {
            return Ok(());
        }
        // A program that opens a device in a loop must not flood its output.
        self.check_grace *= 4;
        heap.notify(tag::WARNING, &text)
    }

    /// Forgets all obstacles after a commit, and withdraws the warning if there was one.
    pub(super) fn on_checkpoint(&mut self, heap: &JobHeap) -> Result<()> {
        self.failed_attempts = None;
        self.found_since = None;
        if self.reported.take().is_some() {
            heap.notify(tag::WARNING, "checkpoints have resumed")?;
        }
        Ok(())
    }
}

fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}
