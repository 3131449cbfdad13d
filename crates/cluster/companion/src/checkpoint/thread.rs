//! The checkpoint thread, which decides when to take a checkpoint, and handles the outcome.
//!
//! - The job's *journals* are its undo log, input and output. Only a checkpoint frees them.
//! - An *obstacle* is state of the program that prevents checkpoints.
//! - An *output commit* is an early checkpoint after the program has changed files under a lock.
//!   Other processes may rely on those changes, so a rollback should not undo them.
//! - A *final* checkpoint precedes a stop of the job, and leaves the program paused.
//! - A *backup* preserves a file that the program has overwritten or deleted, for a rollback.
//! - The *heap* is the cluster's shared memory, which has the job's state.
//! - The *store* is the connection to the servers that store checkpoints. It also has the schedule
//!   of checkpoints, and sends the job's status to the cluster.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use plurix::checkpoint::latest_final_request;
use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix_checkpointer::{Error, Loader, PAGE_BYTES, Result};
use plurix_jobs::Job;
use plurix_jobs::unmodified::{UnmodifiedState, tag};
use tracing::debug;

use super::obstacle_warnings::{ObstacleWarnings, WARN_AFTER};
use super::page_writer::PageWriter;
use super::{Checkpointer, Source};
use crate::error::CheckpointError::{self, Process};
use crate::process_stats::{self, JobMemory};
use crate::{BundleOptions, host_error, lock};

/// Interval between two checks whether a checkpoint is due, if one can become due quickly.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// Growth of the journals between two checks from which on they may fill quickly.
const BUSY_JOURNAL_BYTES: u64 = 1 << 20;
/// Minimum interval between two reports of the program's processes.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// Time for which the program stays paused after a final checkpoint. It continues if the command
/// that wanted to stop it has been killed.
const FINAL_PAUSE: Duration = Duration::from_secs(15);

/// The time between two measurements of the processes is this multiple of the duration of one,
/// which grows with their number.
const MEASUREMENT_COST_FACTOR: u32 = 500;
/// A checkpoint follows early after the program has published changes to files under a lock,
/// because other processes may rely on them. Such *output commits* take at most one part in this
/// many of the time, averaged over [`OUTPUT_COMMIT_WINDOW`].
const OUTPUT_COMMIT_SHARE: u32 = 30;
const OUTPUT_COMMIT_WINDOW: Duration = Duration::from_secs(30);
/// A checkpoint is taken early if the journals have grown by this much, plus a tenth of the
/// program's memory.
const JOURNAL_GROWTH_BYTES: u64 = 32 << 20;
/// Replaces [`JOURNAL_GROWTH_BYTES`] if the streams are in files instead of the heap.
const SPOOLED_JOURNAL_GROWTH_BYTES: u64 = 96 << 20;

/// The state of the checkpoint thread.
pub(crate) struct CheckpointThread {
    checkpointer: Checkpointer,
    obstacles: ObstacleWarnings,
    /// Whether the job takes checkpoints at all.
    is_enabled: bool,
    /// Whether the schedule's interval is so short that the thread always polls quickly.
    always_polls_quickly: bool,
    poll_period: Duration,
    /// The total length of the journals at the latest poll.
    journal_bytes_at_last_poll: u64,
    /// The total length of the journals at the latest attempt to take a checkpoint.
    journal_bytes_at_last_attempt: u64,
    /// The time by which the output commits so far are within their share of the time.
    output_commits_amortized_at: Instant,
    /// The number of the latest request for a final checkpoint that needs no further action.
    handled_stop_request: u64,
    /// The latest measurement of the program's resident pages, and the time of the next one.
    measured_pages: u64,
    next_measurement: Instant,
    next_report: Instant,
}

/// A decision to take a checkpoint.
struct Due {
    journal_bytes: u64,
    is_output_commit: bool,
}

/// The outcome of repeated attempts to take a checkpoint.
enum Attempts {
    Committed,
    /// All have failed, the last one with this error.
    Failed(CheckpointError),
    /// The job takes no checkpoints.
    Skipped,
}

impl CheckpointThread {
    /// Creates the state of the thread that decides when `job` takes a checkpoint. The caller
    /// spawns that thread, and calls `run` on it.
    pub(crate) fn new(checkpointer: Checkpointer, job: &Job, options: BundleOptions) -> Self {
        // The interval depends on the cost of a checkpoint, and is shortest for a cost of zero.
        let shortest_interval = checkpointer.policy.schedule.interval(Duration::ZERO);
        // Polling only once per `IDLE_PERIOD` would lengthen a short interval noticeably.
        let always_polls_quickly = shortest_interval < 10 * IDLE_PERIOD;
        Self {
            obstacles: ObstacleWarnings::new(options),
            is_enabled: job.checkpoint_policy.is_some(),
            always_polls_quickly,
            poll_period: POLL_PERIOD,
            journal_bytes_at_last_poll: 0,
            journal_bytes_at_last_attempt: checkpointer.journal_positions.total(),
            output_commits_amortized_at: Instant::now(),
            handled_stop_request: 0,
            measured_pages: 0,
            next_measurement: Instant::now(),
            next_report: Instant::now(),
            checkpointer,
        }
    }

    /// Loads the remaining pages of a restored program, which is already running.
    pub(crate) fn load_pages(&mut self, loader: &mut Loader) -> Result<()> {
        let PageWriter { store, map, .. } = &mut self.checkpointer.writer;
        let start = Instant::now();
        Source { store, map }.load_with(loader)?;
        debug!(target: "plurix::jobs", elapsed = ?start.elapsed(), "all pages are loaded");
        // Wait for one iteration of the tracer's loop.
        self.checkpointer.tracer.call(|_, _| Ok(()))
    }

    /// The body of the checkpoint thread. Periodically publishes the program's status, and takes a
    /// checkpoint when one is due or when the program waits for disk space. Runs until the program
    /// ends or the cluster fails.
    pub(crate) fn run(&mut self) -> Result<()> {
        // If the program was restored, keep that checkpoint, in case the restore was faulty.
        self.checkpointer.retain_fallback()?;
        // Requests to stop the job are numbered. Ignore those that predate this thread.
        self.handled_stop_request = self.latest_stop_request()?;
        loop {
            // Wake at a multiple of the period, so that all polling threads disturb the program
            // at the same time.
            self.idle(until_tick(self.poll_period))?;
            let job = self.poll_obstacles_and_requests()?;
            let now = Instant::now();
            self.measure_memory(now);
            self.publish_status()?;
            // Start the writeback of growing files, so that a checkpoint has less to sync.
            self.checkpointer.recorder.write_behind();

            let resident_pages = self.estimate_resident_pages();
            let shared = &self.checkpointer.shared;
            let needs_disk_space = shared.needs_space.swap(false, Ordering::Relaxed);
            if needs_disk_space {
                self.free_disk_space(resident_pages)?;
            } else {
                self.checkpoint_if_due(&job, resident_pages, now)?;
            }
        }
    }

    /// Estimates the program's memory. If its threads run on several hosts, its modified pages are
    /// cached there, and the measurement of the local processes misses them.
    fn estimate_resident_pages(&self) -> u64 {
        let shared = &self.checkpointer.shared;
        let cached_pages = shared.modified_pages.load(Ordering::Relaxed);
        self.measured_pages.max(cached_pages)
    }

    /// Waits for `duration`, and meanwhile maintains the connections to the shard stores.
    fn idle(&mut self, duration: Duration) -> Result<()> {
        let store = &mut self.checkpointer.writer.store;
        store.idle(duration, &[]).map_err(host_error)
    }

    /// Warns the user if the program has an obstacle. Also passes the user's latest request for a
    /// checkpoint from the heap to the store's schedule, which makes a checkpoint due if the
    /// request is new. Returns the job's current state.
    fn poll_obstacles_and_requests(&mut self) -> Result<UnmodifiedState> {
        let heap = &self.checkpointer.shared.heap;
        if self.is_enabled {
            self.obstacles.poll(&self.checkpointer.tracer, heap)?;
        }
        heap.transaction(|tx, job| {
            self.checkpointer.writer.store.poll_requests(tx)?;
            Ok(*job)
        })
    }

    /// Updates the number of the program's resident pages, if a measurement is due at `now`.
    fn measure_memory(&mut self, now: Instant) {
        if now >= self.next_measurement {
            self.measured_pages = JobMemory::measure().resident_bytes / PAGE_BYTES;
            let delay = MEASUREMENT_COST_FACTOR * now.elapsed();
            self.next_measurement = now + delay.min(Duration::from_secs(1));
        }
    }

    /// Publishes the program's status for `plurix status` and `plurix top`: its largest processes,
    /// what prevents checkpoints, conflicts with other users of its files, and its gain from other
    /// stations. Does nothing until the next report is due.
    fn publish_status(&mut self) -> Result<()> {
        let now = Instant::now();
        if now < self.next_report {
            return Ok(());
        }
        let tracer = &self.checkpointer.tracer;
        let (ids, distribution) =
            tracer.call(|tree, _| Ok((tree.ids(), tree.distribution_stats())))?;
        let start = Instant::now();
        let processes = process_stats::largest(&ids);
        // Measuring many processes is slow, so the interval grows with the measurement's duration.
        let delay = MEASUREMENT_COST_FACTOR * start.elapsed();
        self.next_report = now + delay.clamp(REPORT_PERIOD, 10 * REPORT_PERIOD);

        let obstacle = self.obstacles.reported_cause.clone();
        let conflicts = self.checkpointer.recorder.find_conflicts();
        self.checkpointer.writer.store.report(|status| {
            status.obstacle = obstacle;
            status.conflicts = conflicts;
            status.processes = processes;
            status.distribution = distribution;
        });
        Ok(())
    }

    /// Brings the schedule up to date, takes a checkpoint if one is due, and chooses the time until
    /// the next poll.
    fn checkpoint_if_due(
        &mut self,
        job: &UnmodifiedState,
        resident_pages: u64,
        now: Instant,
    ) -> Result<()> {
        self.record_backup_and_pause_time();
        let journal_bytes = self.journal_bytes(job);
        self.adapt_poll_period(journal_bytes);

        if let Some(due) = self.decide_checkpoint(job, journal_bytes, resident_pages, now) {
            self.take_checkpoint(&due, resident_pages, now)?;
            // Check again soon, because a failed attempt may have to be repeated.
            self.poll_period = POLL_PERIOD;
        }
        Ok(())
    }

    /// Decides whether to take a checkpoint now: early, according to the schedule, or to retry a
    /// failed attempt. Returns `None` if none is due.
    fn decide_checkpoint(
        &mut self,
        job: &UnmodifiedState,
        journal_bytes: u64,
        resident_pages: u64,
        now: Instant,
    ) -> Option<Due> {
        // The reasons for an early checkpoint. Only a checkpoint frees the job's journals.
        let journal_bytes_max =
            self.journal_bytes_at_last_attempt + journal_growth_max(job, resident_pages);
        let are_journals_long = journal_bytes > journal_bytes_max;
        let is_output_commit = self.needs_output_commit(now);
        // With `--hold-output`, only a checkpoint releases the output.
        let has_much_held_output = || self.checkpointer.shared.has_much_held_output();
        let is_due_early =
            self.is_enabled && (are_journals_long || is_output_commit || has_much_held_output());

        let is_due =
            self.is_scheduled(resident_pages) || self.obstacles.wants_retry() || is_due_early;
        is_due.then_some(Due {
            journal_bytes,
            is_output_commit,
        })
    }

    /// Adds the time recently spent on backing up files to the cost of checkpoints in the schedule.
    /// Reports that time and the recent pauses as time that the program has lost.
    fn record_backup_and_pause_time(&mut self) {
        let backup_time = std::mem::take(&mut *lock(&self.checkpointer.shared.saving_time));
        let pause_time = self.checkpointer.tracer.pause_clock().take();
        let store = &mut self.checkpointer.writer.store;
        store.add_cost(backup_time);
        store.add_lost_time(backup_time + pause_time);
    }

    /// Returns the total length of the undo log, the fetched input and the output of `job`. This
    /// includes freed entries, so a checkpoint does not reduce it.
    fn journal_bytes(&self, job: &UnmodifiedState) -> u64 {
        let output_end = job.output.end + lock(&self.checkpointer.shared.output).queued();
        job.undo.end + job.input_fetched + output_end
    }

    /// Returns whether the program needs an output commit, and their time budget allows one. Each
    /// moves `output_commits_amortized_at` forward, which must stay within a window from `now`.
    fn needs_output_commit(&self, now: Instant) -> bool {
        let has_time_budget = self.output_commits_amortized_at < now + OUTPUT_COMMIT_WINDOW;
        has_time_budget && self.checkpointer.recorder.has_published_changes()
    }

    /// Charges a multiple of the duration of the output commit that began at `start` to the time
    /// budget, so that such checkpoints take at most one part in `OUTPUT_COMMIT_SHARE` of the time.
    fn charge_output_commit(&mut self, start: Instant) {
        let charge = start.elapsed() * OUTPUT_COMMIT_SHARE;
        self.output_commits_amortized_at = self.output_commits_amortized_at.max(start) + charge;
    }

    /// Makes the thread poll quickly if a checkpoint can become due soon: if the schedule's
    /// interval is short, or if the job's journals, now `journal_bytes` long, are growing fast.
    fn adapt_poll_period(&mut self, journal_bytes: u64) {
        // The length can shrink, because a poll may miss or double-count output being published.
        let growth = journal_bytes.abs_diff(self.journal_bytes_at_last_poll);
        self.journal_bytes_at_last_poll = journal_bytes;
        self.poll_period = if self.always_polls_quickly || growth >= BUSY_JOURNAL_BYTES {
            POLL_PERIOD
        } else {
            IDLE_PERIOD
        };
    }

    /// Returns whether the schedule or a request from the user calls for a checkpoint now.
    fn is_scheduled(&mut self, resident_pages: u64) -> bool {
        let expected_pages = self.checkpointer.last_upload.expected_pages(resident_pages);
        let is_overdue = self.obstacles.is_checkpoint_overdue();
        let store = &mut self.checkpointer.writer.store;
        store.is_due(expected_pages, is_overdue)
    }

    /// Attempts the checkpoint that was found `due` at time `start`, and resumes the program. An
    /// attempt that fails for a reason that is not fatal is repeated later.
    ///
    /// After a final checkpoint, this first waits for the stopping command to kill this process.
    fn take_checkpoint(&mut self, due: &Due, resident_pages: u64, start: Instant) -> Result<()> {
        // The growth that causes an early checkpoint counts from here, even if this attempt fails.
        self.journal_bytes_at_last_attempt = due.journal_bytes;
        // The older checkpoint that is retained after a restore may no longer be worth its space.
        self.checkpointer.expire_fallback(due.journal_bytes);

        // If a command wants to stop the job, this checkpoint is final, and the program stays
        // paused after it.
        let is_final = self.latest_stop_request()? > self.handled_stop_request;
        let outcome = if is_final {
            self.checkpointer.final_checkpoint(resident_pages)
        } else {
            self.checkpointer.checkpoint(resident_pages)
        };

        if is_final && outcome.is_ok() {
            self.await_stop()?;
            // The command has not killed this process after all, so the job continues. That
            // command may have repeated its request, so mark all requests so far as handled.
            self.handled_stop_request = self.latest_stop_request()?;
        }
        if due.is_output_commit {
            // Output commits may take only a share of the time.
            self.charge_output_commit(start);
        }
        self.resume_after_attempt(outcome)
    }

    /// Resumes the program after an attempt to take a checkpoint, and updates the warnings for the
    /// user according to its `outcome`. After a fatal error, returns that instead of resuming.
    fn resume_after_attempt(&mut self, outcome: Result<(), CheckpointError>) -> Result<()> {
        let outcome = match outcome {
            Err(Process(error)) if error.is_fatal() => return Err(error),
            not_fatal => not_fatal,
        };
        self.checkpointer.tracer.resume_program()?;

        match outcome {
            Ok(()) => self.withdraw_obstacle_warning(),
            // The program has ended, which the tracer thread handles.
            Err(Process(Error::Gone)) => Ok(()),
            Err(error) => self.record_failure_and_back_off(&error),
        }
    }

    /// Withdraws any warning that checkpoints are paused, after one has succeeded.
    fn withdraw_obstacle_warning(&mut self) -> Result<()> {
        let Checkpointer { shared, writer, .. } = &mut self.checkpointer;
        self.obstacles.on_checkpoint(&shared.heap)?;
        writer.store.report(|status| status.obstacle = None);
        Ok(())
    }

    /// Returns the number of the latest request to stop the job after a final checkpoint.
    fn latest_stop_request(&self) -> Result<u64> {
        let heap = &self.checkpointer.shared.heap;
        heap.transaction(|tx, _| latest_final_request(tx))
    }

    /// Waits after the checkpoint that precedes a stop of the job, until the stopping command ends
    /// this process. Returns only if that has not happened within `FINAL_PAUSE`.
    fn await_stop(&mut self) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < FINAL_PAUSE {
            // Show in the job's status that there is no upload and no obstacle. Repeating this
            // keeps the checkpoint timing current, which `report` also sends.
            self.checkpointer.writer.store.report(|status| {
                status.transfer = None;
                status.obstacle = None;
            });
            self.idle(POLL_PERIOD)?;
        }
        Ok(())
    }

    /// Makes room for a program that is blocked on a disk which the backups of its files have
    /// filled. Tries for up to `WARN_AFTER` to take a checkpoint, which makes the backups
    /// unnecessary. In any case, deletes those that the latest checkpoint does not need, and
    /// unblocks the program.
    fn free_disk_space(&mut self, resident_pages: u64) -> Result<()> {
        // Drop the older checkpoint that is retained after a restore, to free its backups too.
        self.checkpointer.drop_fallback();
        let attempts = self.checkpoint_with_retries(resident_pages)?;

        // A commit keeps what the previous checkpoint needs. Free that too.
        let latest_positions = self.checkpointer.journal_positions;
        self.checkpointer
            .free_rollback_data_before(latest_positions)?;

        // `end_reclaim` unblocks the program. Without a new checkpoint, it may delete even the
        // needed backups, and the job then cannot roll back until its next checkpoint.
        let reclaim = match attempts {
            Attempts::Committed => plurix_undo::Reclaim::Checkpointed,
            Attempts::Failed(_) | Attempts::Skipped => plurix_undo::Reclaim::CheckpointImpossible,
        };
        self.checkpointer.recorder.end_reclaim(reclaim)?;

        match attempts {
            Attempts::Committed => self.withdraw_obstacle_warning(),
            // Record the failure, so that the main loop retries the checkpoint.
            Attempts::Failed(error) => self.record_failure_and_back_off(&error),
            Attempts::Skipped => Ok(()),
        }
    }

    /// Attempts checkpoints until one succeeds, for up to `WARN_AFTER`, the time after which
    /// failing attempts deserve a warning. Fails immediately after a fatal error.
    fn checkpoint_with_retries(&mut self, resident_pages: u64) -> Result<Attempts> {
        let start = Instant::now();
        let mut attempts = Attempts::Skipped;
        while self.is_enabled && start.elapsed() < WARN_AFTER {
            match self.checkpointer.checkpoint(resident_pages) {
                Ok(()) => return Ok(Attempts::Committed),
                Err(Process(error)) if error.is_fatal() => return Err(error),
                Err(error) => attempts = Attempts::Failed(error),
            }
            // Unlike a commit, a failed attempt may leave the program paused.
            self.checkpointer.tracer.resume_program()?;
            self.idle(POLL_PERIOD)?;
        }
        Ok(attempts)
    }

    /// Records that `cause` has prevented a checkpoint, and waits before the next attempt.
    ///
    /// With `--hold-output`, output waits for a checkpoint. If much has accumulated and attempts
    /// keep failing, it is released anyway, because the program's writes would otherwise block.
    fn record_failure_and_back_off(&mut self, cause: &CheckpointError) -> Result<()> {
        let shared = &self.checkpointer.shared;
        let failing_since = self.obstacles.on_failed_attempt(&shared.heap, cause)?;
        if shared.has_much_held_output() && failing_since.elapsed() >= WARN_AFTER {
            self.release_held_output_with_warning()?;
        }
        // Retry less often the longer the attempts have been failing, up to a limit.
        let retry_delay = (failing_since.elapsed() / 16).min(WARN_AFTER / 4);
        self.idle(retry_delay)
    }

    /// Releases all held output although no checkpoint covers it.
    fn release_held_output_with_warning(&self) -> Result<()> {
        let shared = &self.checkpointer.shared;
        let text = "warning: releasing held output without a checkpoint, because there is too much";
        shared.heap.notify(tag::WARNING, text)?;
        let mut output = lock(&shared.output);
        let accepted = output.accepted_bytes();
        output.release(accepted);
        Ok(())
    }
}

/// Returns by how many bytes the journals of `job` may grow before a checkpoint is taken early.
fn journal_growth_max(job: &UnmodifiedState, resident_pages: u64) -> u64 {
    let base = if job.output.is_spooling() {
        SPOOLED_JOURNAL_GROWTH_BYTES
    } else {
        JOURNAL_GROWTH_BYTES
    };
    base + resident_pages * PAGE_BYTES / 10
}
