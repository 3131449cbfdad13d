//! Decides when threads that run at home are distributed, and those of which process.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. Each node leaves `RESERVE_BYTES` of its host's memory free.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plurix_coherence::Micros;
use plurix_sys::cgroup::available_memory;

use crate::distributed::node::{RESERVE_BYTES, measurement_period};
use crate::distributed::openmp::Team;
use crate::distributed::{HomeOptions, REPORT_PERIOD_MAX, now};
use crate::sys::Pid;
use crate::tracer::ProcessTree;
use crate::{PAGE_BYTES, procfs};

/// Minimum time that gathered threads stay at home.
const STAY_MIN: Micros = 20_000;
/// Gathered threads stay at home this many times as long as it took to gather them, so that a
/// program that needs it often does not spend its time moving.
const STAY_FACTOR: Micros = 10;
/// A gather that ends a shorter distribution than this doubles the stay, up to the maximum. The
/// threads of a program that constantly needs the home thus remain there.
const USEFUL_DISTRIBUTION: Micros = 1_000_000;
const REPEATED_STAY_MAX: Micros = 60_000_000;
/// The time at home before a program without an OpenMP team is distributed. It is about eight times
/// as long as moving a page there and back takes.
const DELAY_PER_PAGE: Micros = 250;
const DELAY_MAX: Micros = 600_000_000;
/// The usual size of a thread's stack, which is mostly unused.
const STACK_BYTES: u64 = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The earliest time at which the threads are distributed.
    pub(super) stay_until: Micros,
    /// When the home must next be called, even if there is no process to distribute.
    pub(super) check_at: Micros,
    /// Whether this host was running out of memory at the latest such call.
    pub(super) is_short_of_memory: bool,
    /// The latest process that could have been distributed, and since when.
    candidate_since: Option<(Pid, Micros)>,
    /// When the threads were last distributed.
    distributed_at: Micros,
    /// The duration of the stay after the latest gather.
    latest_stay: Micros,
}

impl Schedule {
    /// Returns whether the memory must be measured again, or a process may be distributed.
    pub(super) fn is_due(&self, tree: &ProcessTree) -> bool {
        now() >= self.check_at || (now() >= self.stay_until && self.candidate(tree).is_some())
    }

    /// Measures the available memory. The start of a shortage ends any stay at home.
    pub(super) fn measure_memory(&mut self) {
        let available = available_memory();
        let is_short = available < 2 * RESERVE_BYTES;
        if is_short && !self.is_short_of_memory {
            self.stay_until = 0;
        }
        self.is_short_of_memory = is_short;
        self.check_at = now() + measurement_period(available);
    }

    /// Returns the process whose threads should be distributed over the nodes, if there is one.
    ///
    /// Normally, that is the process with the most threads, if it has several. If this host is
    /// running out of memory, it is the largest process instead, whose pages can then move to other
    /// hosts.
    pub(super) fn candidate(&self, tree: &ProcessTree) -> Option<Pid> {
        let mut thread_counts = BTreeMap::<Pid, u64>::new();
        for task in tree.tasks.iter() {
            *thread_counts.entry(task.id.pid).or_default() += 1;
        }
        if self.is_short_of_memory {
            let size = |pid| procfs::stat(pid).map_or(0, |stat| stat.rss * PAGE_BYTES);
            let largest = thread_counts.into_keys().max_by_key(|pid| size(*pid))?;

            // Moving a small process would not relieve the shortage.
            return (size(largest) > RESERVE_BYTES / 2).then_some(largest);
        }

        // Among equals, the lowest pid wins.
        let (pid, count) = thread_counts
            .into_iter()
            .max_by_key(|&(pid, count)| (count, Reverse(pid)))?;
        (count > 1).then_some(pid)
    }

    /// Postpones `stay_until` if it has passed, but process `pid` has not run at home long enough.
    /// Returns whether it has done so.
    pub(super) fn extend_stay_if_too_short(
        &mut self,
        tree: &ProcessTree,
        pid: Pid,
        options: &HomeOptions,
    ) -> bool {
        if now() < self.stay_until {
            return false;
        }
        let delay = self.remaining_delay(tree, pid, options);
        // The delay changes with the size of the process, so it is computed again soon.
        self.stay_until = now() + delay.min(REPORT_PERIOD_MAX);
        delay > 0
    }

    /// Returns how much longer process `pid` should run on this host alone, before its threads are
    /// distributed. The wait starts at the first call for that process.
    ///
    /// Few programs without an OpenMP team gain from distribution, so such a program must first run
    /// much longer than moving its data would take.
    fn remaining_delay(&mut self, tree: &ProcessTree, pid: Pid, options: &HomeOptions) -> Micros {
        let since = self.note_candidate(pid);

        // There is no wait if the user has asked for distribution, if the program needs the other
        // hosts' memory, or if it uses OpenMP.
        let is_requested = options.always_distributes || options.is_profiling;
        if is_requested || self.is_short_of_memory || Team::is_openmp_program(pid) {
            return 0;
        }

        let delay = (estimate_data_pages(tree, pid) * DELAY_PER_PAGE).min(DELAY_MAX);
        (since + delay).saturating_sub(now())
    }

    /// Records that process `pid` is the candidate for distribution, and returns since when.
    fn note_candidate(&mut self, pid: Pid) -> Micros {
        let since = match self.candidate_since {
            Some((candidate, since)) if candidate == pid => since,
            _ => now(),
        };
        self.candidate_since = Some((pid, since));
        since
    }

    /// Brings the next check forward to `time`, or to `stay_until` if that is earlier.
    pub(super) fn check_no_later_than(&mut self, time: Micros) {
        self.check_at = self.check_at.min(self.stay_until).min(time);
    }

    pub(super) fn on_distributed(&mut self) {
        self.distributed_at = now();
    }

    /// Keeps the threads at home for a while, after a gather that has begun at `start`.
    pub(super) fn on_gathered(&mut self, start: Micros, options: &HomeOptions) {
        let mut stay = STAY_MIN.max(STAY_FACTOR * (now() - start));
        let was_brief = start < self.distributed_at + USEFUL_DISTRIBUTION;
        if was_brief && !options.always_distributes {
            stay = stay.max(REPEATED_STAY_MAX.min(2 * self.latest_stay));
        }
        self.latest_stay = stay;
        self.stay_until = self.stay_until.max(now() + stay);
    }
}

/// Estimates the number of pages with data of process `pid`.
fn estimate_data_pages(tree: &ProcessTree, pid: Pid) -> u64 {
    // `VmData` is in KiB. It includes the mostly unused stacks of all threads but the main one.
    let stack_bytes = (tree.tasks.threads(pid).len() as u64 - 1) * STACK_BYTES;
    let data_bytes = procfs::status(pid).map_or(0, |status| status.vmdata.unwrap_or(0) << 10);
    data_bytes.saturating_sub(stack_bytes) / PAGE_BYTES
}
