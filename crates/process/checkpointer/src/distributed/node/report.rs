//! Measures how a node's threads spend their time, and reports that to the home.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. A page is
//! *pushed* if another node sends it at a barrier, before a thread faults on it.

use plurix_coherence::{Cache, Micros};

use super::{Node, RESERVE_BYTES, Record};
use crate::distributed::message::{Report, ToHome};
use crate::distributed::{REPORT_PERIOD_MIN, now};
use crate::error::Result;
use crate::sys::Pid;

/// Interval between two counts of the modified pages, which visit the whole cache.
const COUNT_PERIOD: Micros = 500_000;

/// The schedule of the [reports](ToHome::Report).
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
    fn current_period(&self, available: u64) -> Micros {
        let is_urgent = available < 2 * RESERVE_BYTES || available < self.available / 8 * 7;
        if is_urgent {
            REPORT_PERIOD_MIN
        } else {
            self.period
        }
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

impl Node {
    /// Advances `current_time` to the present, and returns it. Adds the elapsed time to the node's
    /// statistics, once for each thread, under what that thread is doing. Call this before any
    /// thread changes its state.
    pub(super) fn update_time_statistics(&mut self) -> Micros {
        let now = now();
        let elapsed = now - self.current_time;
        self.current_time = now;
        self.threads.add_time(&mut self.usage, &self.cache, elapsed);
        now
    }

    /// Sends a report if one is due, and returns when the next one is.
    pub(super) fn report_if_due(&mut self, now: Micros) -> Micros {
        let period = self.reporter.current_period(self.capacity.available);
        if now >= self.reporter.reported_at + period {
            self.report();
        }
        self.reporter.reported_at + period
    }

    /// Sends this node's statistics to the home: how its threads have spent their time, the CPU
    /// time of each since the last report, and the state of its memory. If page accesses are being
    /// recorded, also appends the computing time to that recording.
    pub(super) fn report(&mut self) {
        let times = self.threads.take_cpu_times();
        self.add_computing_time(&times);
        self.usage.pushed_pages += self.cache.take_pushed_pages();

        let report = Report {
            usage: self.usage,
            times,
            available: self.capacity.available,
            resident: self.cache.resident_bytes(),
            modified_pages: self.reporter.modified_pages(&self.cache),
        };
        self.send(ToHome::Report(Box::new(report)));

        // These two values determine when the next report is due.
        self.reporter.reported_at = now();
        self.reporter.available = self.capacity.available;
    }

    /// Adds the threads' CPU `times`, in nanoseconds, to the statistics and to any recording.
    /// Spinning is not useful work, so its sampled share is deducted.
    fn add_computing_time(&mut self, times: &[(Pid, u64)]) {
        let nanoseconds: u64 = times.iter().map(|(_, time)| time).sum();
        let microseconds = nanoseconds / 1000;
        let computing = self.sampler.without_spin_loops(microseconds);
        self.usage.computing += computing;
        if let Some(recorder) = &self.shadow.recorder {
            // An error such as a full disk can be ignored here, because it recurs when the next
            // page access is recorded, and is reported then.
            let _ = recorder.log(Record::Compute(computing));
        }
    }

    /// If page accesses are being recorded, and the program has passed a barrier on any node,
    /// starts a new phase of this node's recording. Call this before resuming a thread, so that its
    /// accesses are attributed to the right phase.
    pub(super) fn update_recorded_phase(&mut self) -> Result<()> {
        let Some(recorder) = &self.shadow.recorder else {
            return Ok(());
        };
        let Some(phase) = recorder.next_phase(&self.shadow)? else {
            return Ok(());
        };

        // `report` also appends the threads' CPU time to the recording, for the phase that ends.
        self.report();
        self.shadow.begin_recorded_phase(phase)
    }
}
