//! Warns the user if checkpoints are impossible: because of an *obstacle*, which is state of the
//! program that cannot be restored, or because the attempts keep failing.
//!
//! The program is also examined between checkpoints, because the next one may be due only in an
//! hour.

use std::time::{Duration, Instant};

use plurix_checkpointer::{Error, ProcessTree, Result};
use plurix_jobs::unmodified::tag;

use crate::error::CheckpointError;
use crate::job_heap::JobHeap;
use crate::process_stats::thread_cpu_time;
use crate::tracer_thread::TracerThread;
use crate::{BundleOptions, CompanionError, host_error};

/// Minimum time between two checks.
const CHECK_PERIOD: Duration = Duration::from_millis(200);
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
    requires_checkpoints: bool,
    /// The obstacle that has been reported since the latest checkpoint.
    pub(super) reported_cause: Option<String>,
    next_check: Instant,
    /// The start of the period in which every check has found an obstacle.
    obstacle_since: Option<Instant>,
    /// How long checks must find an obstacle. Libraries open devices briefly to probe them.
    obstacle_grace_period: Duration,
    failed_attempts: Option<FailedAttempts>,
    /// How long attempts must fail before they are reported.
    failure_grace_period: Duration,
}

impl ObstacleWarnings {
    /// Creates the state of a job that has had no obstacle and no failed attempt yet.
    pub(super) fn new(options: BundleOptions) -> Self {
        Self {
            requires_checkpoints: options.requires_checkpoints,
            reported_cause: None,
            next_check: Instant::now() + CHECK_PERIOD,
            obstacle_since: None,
            obstacle_grace_period: CHECK_PERIOD,
            failed_attempts: None,
            failure_grace_period: WARN_AFTER,
        }
    }

    /// Checks the running program for an *obstacle*, which is state that a checkpoint cannot
    /// restore, and warns the user about one that persists for a grace period. Also looks for lock
    /// files that the program has released, which can make a checkpoint due early.
    ///
    /// Does nothing before the next check is due, or if a warning has been printed since the latest
    /// checkpoint.
    pub(super) fn poll(&mut self, tracer: &TracerThread, heap: &JobHeap) -> Result<()> {
        if self.reported_cause.is_some() || Instant::now() < self.next_check {
            return Ok(());
        }
        let Check { obstacle, cpu_cost } = tracer.call(|tree, _| Ok(check_program(tree)))?;
        if let Some(cause) = obstacle {
            let since = self.obstacle_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= self.obstacle_grace_period {
                self.warn_or_fail(heap, cause.to_string())?;
            }
            // Check again soon, whatever the cost, to see whether the obstacle persists.
            self.next_check = Instant::now() + CHECK_PERIOD;
        } else {
            self.obstacle_since = None;
            // Check an expensive program less often, so that checks take a tiny share of the time.
            self.next_check = Instant::now() + CHECK_PERIOD.max(cpu_cost * COST_FACTOR);
        }
        Ok(())
    }

    /// Records that `cause` has prevented a checkpoint. Warns the user once if attempts have been
    /// failing for a grace period. Returns the time of the first failed attempt since the latest
    /// checkpoint.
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
        // Retry soon if the program's state was the cause. After a storage failure (`NotStored`),
        // wait for the next scheduled checkpoint instead.
        attempts.wants_retry = !matches!(cause, CheckpointError::NotStored);
        let since = attempts.since;
        if !attempts.is_reported && since.elapsed() >= self.failure_grace_period {
            attempts.is_reported = true;
            // Wait longer before the next warning, so that a recurring failure cannot flood the
            // output.
            self.failure_grace_period *= 4;
            self.warn_or_fail(heap, cause.to_string())?;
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

    /// Warns in the job's output that `cause` prevents checkpoints, at most once between two
    /// checkpoints. With `--require-checkpoints`, returns an error instead, which fails the job.
    fn warn_or_fail(&mut self, heap: &JobHeap, cause: String) -> Result<()> {
        if self.requires_checkpoints {
            return Err(host_error(CompanionError::Unprotected(cause)));
        }
        let text = format!("warning: checkpoints are paused: {cause}");
        let has_warned = self.reported_cause.is_some();
        self.reported_cause = Some(cause);
        if has_warned {
            return Ok(());
        }
        // The next obstacle must last longer before it is reported, so that a program that keeps
        // opening and closing a device does not flood the output with warnings.
        self.obstacle_grace_period *= 4;
        heap.notify(tag::WARNING, &text)
    }

    /// Forgets all obstacles after a commit, and withdraws the warning if there was one.
    pub(super) fn on_checkpoint(&mut self, heap: &JobHeap) -> Result<()> {
        self.failed_attempts = None;
        self.obstacle_since = None;
        if self.reported_cause.take().is_some() {
            heap.notify(tag::WARNING, "checkpoints have resumed")?;
        }
        Ok(())
    }
}

/// The outcome of one check of the running program.
struct Check {
    obstacle: Option<Error>,
    cpu_cost: Duration,
}

/// Looks for an obstacle and for released lock files. This runs on the thread that traces `tree`.
fn check_program(tree: &mut ProcessTree) -> Check {
    let start = thread_cpu_time();
    // Lock files are unrelated to obstacles. They are polled here because that also reads all the
    // program's descriptors, and so needs the same rate limit.
    tree.poll_lock_files();
    let obstacle = match tree.check() {
        Err(cause @ Error::Unsupported(_)) => Some(cause),
        // No other error denotes an obstacle.
        _ => None,
    };
    let cpu_cost = thread_cpu_time() - start;
    Check { obstacle, cpu_cost }
}
