//! Decides when threads that run at home are distributed, and those of which process.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. Each node leaves `RESERVE_BYTES` of its host's memory free.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plurix_coherence::Micros;
use plurix_sys::cgroup::available_memory;

use super::distribution_payoff::Stay;
use crate::distributed::node::{RESERVE_BYTES, measurement_period};
use crate::distributed::openmp::Team;
use crate::distributed::{HomeOptions, now};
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
/// The cost of an attempt to distribute threads that does not pay: a fixed part, and one for each
/// page, which moves there and back.
const ATTEMPT_COST: Micros = 100_000;
const ATTEMPT_COST_PER_PAGE: Micros = 12;
/// The interval between two counts of the runnable threads: a minimum, and a part for each thread.
const SAMPLE_PERIOD_MIN: Micros = 40_000;
const SAMPLE_PERIOD_PER_THREAD: Micros = 2000;

/// The CPUs on which threads can run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Capacity {
    /// Number of CPUs of the home, and of all nodes.
    pub(super) home: f64,
    pub(super) total: f64,
}

impl Capacity {
    /// Returns the share of their time that `runnable` threads would save on all nodes, if they did
    /// not communicate.
    fn possible_saving(self, runnable: usize) -> f64 {
        let busy_cpus = self.total.min(runnable as f64);
        (1.0 - self.home / busy_cpus).max(0.0)
    }
}

/// A process that waits for the distribution of its threads.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    pid: Pid,
    sampled_at: Micros,
    /// The time that the process could have saved on all nodes.
    forgone_gain: Micros,
}

/// Extends the stay of a process that grows after its distribution has not paid.
#[derive(Debug, Default)]
struct Growth {
    /// The gathered process, and its largest measured size in pages.
    pid: Pid,
    pages: u64,
    /// See [`Stay::per_new_page`].
    per_new_page: Micros,
}

impl Growth {
    /// Records that process `pid` has this many `pages`, and returns the resulting extension.
    fn extension(&mut self, pid: Pid, pages: u64) -> Micros {
        if pid != self.pid {
            return 0;
        }
        let new_pages = pages.saturating_sub(self.pages);
        self.pages += new_pages;
        new_pages * self.per_new_page
    }
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The earliest time at which the threads are distributed.
    pub(super) stay_until: Micros,
    /// When the home must next be called, even if there is no process to distribute.
    pub(super) check_at: Micros,
    /// Whether this host was running out of memory at the latest such call.
    pub(super) is_short_of_memory: bool,
    /// The latest process that could have been distributed.
    waiting: Option<Waiting>,
    /// When the threads were last distributed.
    distributed_at: Micros,
    /// The duration of the stay after the latest gather.
    latest_stay: Micros,
    growth: Growth,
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
            let size = |pid| resident_pages(pid) * PAGE_BYTES;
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

    /// Postpones `stay_until` if it has passed, but process `pid` has grown meanwhile, or has not
    /// needed more CPUs for long enough. Returns whether the latter is the case.
    ///
    /// The threads move once they could have saved as much time as a failed attempt costs. There is
    /// no wait if the user has asked for distribution, or if the program needs the other hosts'
    /// memory. Neither is there for an OpenMP team, whose pages are best placed by their first use.
    pub(super) fn extend_stay_if_too_short(
        &mut self,
        tree: &ProcessTree,
        pid: Pid,
        capacity: Capacity,
        options: &HomeOptions,
    ) -> bool {
        let is_requested = options.always_distributes || options.is_profiling;
        if now() < self.stay_until || is_requested || self.is_short_of_memory {
            return false;
        }
        let pages = resident_pages(pid);
        self.stay_until += self.growth.extension(pid, pages);
        if now() < self.stay_until || Team::exists(pid) {
            return false;
        }

        let threads = tree.tasks.threads(pid);
        let period = SAMPLE_PERIOD_MIN.max(SAMPLE_PERIOD_PER_THREAD * threads.len() as Micros);
        let runnable = threads.into_iter().filter(|tid| is_runnable(*tid)).count();
        let forgone_gain = self.add_sample(pid, capacity.possible_saving(runnable), period);

        let must_stay = forgone_gain < ATTEMPT_COST + ATTEMPT_COST_PER_PAGE * pages;
        if must_stay {
            self.stay_until = now() + period;
        }
        must_stay
    }

    /// Records that process `pid` could have saved this `share` of the time since its previous
    /// sample, which was due one `period` ago. Returns how much time it could have saved so far.
    fn add_sample(&mut self, pid: Pid, share: f64, period: Micros) -> Micros {
        let previous = self.waiting.filter(|it| it.pid == pid);
        let forgone_gain = previous.map_or(0, |it| {
            // A longer interval includes a pause, or a stay for another reason.
            let elapsed = (now() - it.sampled_at).min(2 * period);
            it.forgone_gain + (share * elapsed as f64) as Micros
        });
        self.waiting = Some(Waiting {
            pid,
            sampled_at: now(),
            forgone_gain,
        });
        forgone_gain
    }

    /// Brings the next check forward to `time`, or to `stay_until` if that is earlier.
    pub(super) fn check_no_later_than(&mut self, time: Micros) {
        self.check_at = self.check_at.min(self.stay_until).min(time);
    }

    pub(super) fn on_distributed(&mut self) {
        self.distributed_at = now();
        self.waiting = None;
        self.growth = Growth::default();
    }

    /// Keeps the threads at home after the next gather, because their distribution has not paid.
    pub(super) fn begin_stay(&mut self, stay: Stay) {
        self.stay_until = now() + stay.duration;
        self.growth.per_new_page = stay.per_new_page;
    }

    /// Keeps the threads of process `pid` at home for a while, after a gather that has begun at
    /// `start`.
    pub(super) fn on_gathered(&mut self, pid: Pid, start: Micros, options: &HomeOptions) {
        self.growth.pid = pid;
        self.growth.pages = resident_pages(pid);

        let mut stay = STAY_MIN.max(STAY_FACTOR * (now() - start));
        let was_brief = start < self.distributed_at + USEFUL_DISTRIBUTION;
        if was_brief && !options.always_distributes {
            stay = stay.max(REPEATED_STAY_MAX.min(2 * self.latest_stay));
        }
        self.latest_stay = stay;
        self.stay_until = self.stay_until.max(now() + stay);
    }
}

/// Returns the number of pages that process `pid` has in memory, or zero if it has ended.
fn resident_pages(pid: Pid) -> u64 {
    procfs::stat(pid).map_or(0, |stat| stat.rss)
}

/// Returns whether thread `tid` is running, or waits for a CPU.
fn is_runnable(tid: Pid) -> bool {
    // The state follows the thread's name, which is in parentheses.
    let stat = procfs::read_text(tid, &format!("task/{tid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ");
    state.is_some_and(|(_, fields)| fields.starts_with('R'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_page_of_the_gathered_process_extends_its_stay_once() {
        let mut growth = Growth {
            pid: 7,
            pages: 100,
            per_new_page: 10,
        };
        let sizes = [(7, 150), (7, 120), (8, 900), (7, 160)];
        let extensions = sizes.map(|(pid, pages)| growth.extension(pid, pages));
        assert_eq!(extensions, [500, 0, 0, 100]);
    }

    #[test]
    fn only_threads_without_a_cpu_at_home_can_gain() {
        let capacity = Capacity {
            home: 4.0,
            total: 16.0,
        };
        let savings = [0, 4, 8, 16, 100].map(|it| capacity.possible_saving(it));
        assert_eq!(savings, [0.0, 0.0, 0.5, 0.75, 0.75]);
    }
}
