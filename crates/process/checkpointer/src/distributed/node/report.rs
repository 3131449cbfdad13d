//! Measures how a node's threads spend their time, and reports that to the home.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. A page is
//! *pushed* if another node sends it at a barrier, before a thread faults on it.

use plurix_coherence::{Cache, Micros, Outcome};

use super::shadow::Shadow;
use super::spin_detection::Sampler;
use super::thread::Threads;
use super::{RESERVE_BYTES, Record};
use crate::distributed::message::Report;
use crate::distributed::profile::Usage;
use crate::distributed::{REPORT_PERIOD_MIN, now};
use crate::sys::Pid;

/// Interval between two counts of the modified pages, which visit the whole cache.
const COUNT_PERIOD: Micros = 500_000;
/// This much of a futex wait counts as communication. A thread that waits longer is idle.
const FUTEX_LATENCY_MAX: Micros = 1000;
/// This much of a wait for the OpenMP team counts as communication. A longer one is imbalance.
const BARRIER_LATENCY_MAX: Micros = 500;

/// The schedule of the [reports](Report).
#[derive(Debug)]
pub(super) struct Reporter {
    /// The interval that the home has asked for.
    pub(super) period: Micros,
    /// The time of the latest report, and the available memory in it.
    reported_at: Micros,
    available: u64,
    /// The number of modified pages, and when they were counted.
    modified_pages: u64,
    counted_at: Micros,
}

impl Reporter {
    pub(super) fn new() -> Self {
        Self {
            period: REPORT_PERIOD_MIN,
            reported_at: 0,
            available: 0,
            modified_pages: 0,
            counted_at: 0,
        }
    }

    /// Returns the current interval. It is short if little memory is `available`, or an eighth less
    /// than in the latest report.
    pub(super) fn current_period(&self, available: u64) -> Micros {
        let is_urgent = available < 2 * RESERVE_BYTES || available < self.available / 8 * 7;
        if is_urgent {
            REPORT_PERIOD_MIN
        } else {
            self.period
        }
    }

    /// Returns when the next report is due if the interval is `period`.
    pub(super) fn due_at(&self, period: Micros) -> Micros {
        self.reported_at + period
    }

    /// Returns a report of the node's `usage`, its threads' CPU `times` and `active_times`, and its
    /// memory.
    pub(super) fn compose(
        &mut self,
        usage: Usage,
        times: Vec<(Pid, u64)>,
        active_times: Vec<(Pid, Micros)>,
        available: u64,
        cache: &Cache,
    ) -> Report {
        Report {
            usage,
            times,
            active_times,
            available,
            resident: cache.resident_bytes(),
            modified_pages: self.modified_pages(cache),
        }
    }

    /// Notes that a report of this much `available` memory has been queued, which determines when
    /// the next report is due.
    pub(super) fn on_reported(&mut self, available: u64) {
        self.reported_at = now();
        self.available = available;
    }

    /// Returns a recent count of the modified pages in `cache`.
    fn modified_pages(&mut self, cache: &Cache) -> u64 {
        if now() >= self.counted_at + COUNT_PERIOD {
            self.modified_pages = cache.modified_pages();
            self.counted_at = now();
        }
        self.modified_pages
    }
}

/// How a node's threads have spent their time so far.
#[derive(Debug, Default)]
pub(super) struct Statistics {
    pub(super) usage: Usage,
    /// The time of the event that is being handled. `usage` is complete up to this time.
    current_time: Micros,
}

impl Statistics {
    /// Returns the time of the event that is being handled.
    pub(super) fn current_time(&self) -> Micros {
        self.current_time
    }

    /// Advances `current_time` to the present, and returns it. Adds the elapsed time to the node's
    /// statistics, once for each thread, under what that thread is doing. Call this before any
    /// thread changes its state.
    pub(super) fn update(&mut self, threads: &mut Threads, cache: &Cache) -> Micros {
        let now = now();
        let elapsed = now - self.current_time;
        self.current_time = now;
        threads.add_time(&mut self.usage, cache, elapsed);
        now
    }

    /// Adds the threads' CPU `times`, in nanoseconds, to the statistics and to any recording.
    /// Spinning is not useful work, so its sampled share is deducted.
    pub(super) fn add_computing_time(
        &mut self,
        times: &[(Pid, u64)],
        sampler: &Sampler,
        shadow: &Shadow,
    ) {
        let nanoseconds: u64 = times.iter().map(|(_, time)| time).sum();
        let microseconds = nanoseconds / 1000;
        let computing = sampler.without_spin_loops(microseconds);
        self.usage.computing += computing;
        if let Some(recorder) = &shadow.recorder {
            // An error such as a full disk can be ignored here, because it recurs when the next
            // page access is recorded, and is reported then.
            let _ = recorder.log(Record::Compute(computing));
        }
    }

    /// Counts a futex call that has begun at `started_at`, and has now ended with `outcome`.
    pub(super) fn count_futex_wait(&mut self, outcome: Outcome, started_at: Micros) {
        let waited = self.current_time.saturating_sub(started_at);

        // Only the start of a wait for another node counts as communication, because a thread that
        // waits longer would be idle on one host too.
        let latency = waited.min(FUTEX_LATENCY_MAX);
        match outcome {
            Outcome::Woken {
                is_lock: is_probably_lock,
                is_managed: came_through_manager_node,
            } => {
                // A wake-up of a single waiter is taken for an unlock.
                if is_probably_lock {
                    self.usage.lock_waits += waited;
                }

                // A wake-up that has bypassed the manager came from a thread on this node.
                if came_through_manager_node {
                    self.usage.wake_latency += latency;
                }
            }
            Outcome::Passed { .. } => self.usage.wake_latency += latency,
            _ => {}
        }
    }

    /// Counts a wait at an OpenMP barrier that has begun at `started_at`, and has now ended.
    pub(super) fn count_barrier_wait(&mut self, started_at: Micros) {
        let waited = self.current_time.saturating_sub(started_at);
        self.usage.wake_latency += waited.min(BARRIER_LATENCY_MAX);
    }
}
