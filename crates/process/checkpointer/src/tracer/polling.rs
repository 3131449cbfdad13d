//! Decides whether the tracer polls for the next ptrace event instead of sleeping.
//!
//! Waking a sleeping core takes longer than most system calls, so polling is faster while events
//! are frequent. If other threads need the core, polling is suspended with exponential backoff.
//!
//! The tracer notices only the threads that the kernel has queued on its own core. The kernel may
//! instead queue the stages of a pipeline behind each other, because it finds no idle core. While
//! a process starts as many children as there are cores, the tracer therefore polls only from an
//! `execve` that leaves a core free until the next exit or fork.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Maximum time after an event for which the event loop polls for the next one. It covers the
/// usual gap between two stops of a script, in which a short program is loaded and runs.
pub(super) const POLL_WINDOW: Duration = Duration::from_micros(750);
/// Events count as frequent if they are less than this apart.
const FREQUENT_GAP: Duration = Duration::from_millis(1);
/// About the time that a sleeping core takes to wake up.
pub(super) const SPIN: Duration = Duration::from_micros(50);
/// Maximum time for which the event loop polls for the reply of an I/O thread. It covers a small
/// write to a local file.
pub(super) const REPLY_WINDOW: Duration = Duration::from_micros(120);
/// If other threads have used the core for this long during a yield, they need it. Sleeping then
/// leaves them all of it, and gets it back sooner.
pub(super) const TIME_SLICE: Duration = Duration::from_micros(500);
/// The first and the longest suspension of polling.
const SUSPENSION_MIN: Duration = Duration::from_millis(1);
const SUSPENSION_MAX: Duration = Duration::from_millis(500);
/// Number of quick yields after which the next suspension is only half as long. Polling for that
/// long saves about a [`TIME_SLICE`].
const QUICK_YIELDS_PER_HALVING: u32 = 2048;
/// For how long after parallel children the tracer expects more. It outlasts the pause between two
/// pipelines.
const PARALLEL_PERIOD: Duration = Duration::from_millis(10);

/// Number of cores that the tracer shares with the job.
static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// Whether the tracer polls for events.
#[derive(Debug, Default)]
pub(super) struct Polling {
    /// Whether events are frequent, and a core is free to poll for them.
    pub(super) is_active: bool,
    are_events_frequent: bool,
    /// The tracer does not poll before this time, because all cores are busy.
    suspended_until: Option<Instant>,
    /// Until this time, new processes are likely to need all cores.
    parallel_until: Option<Instant>,
    /// Set from a fork or an exit until an `execve` that leaves a core free.
    expects_forks: bool,
    /// The duration of the latest suspension, reduced for the quick yields since then.
    suspension: Duration,
    /// Number of yields since the latest change of `suspension`.
    quick_yields: u32,
}

impl Polling {
    /// Decides at an event whether to poll for the next one, given the time of the previous one.
    pub(super) fn on_event(&mut self, last_event_at: Instant) {
        self.are_events_frequent = last_event_at.elapsed() < FREQUENT_GAP;
        self.is_active = self.are_events_frequent && !self.is_suspended_at(last_event_at);
    }

    fn is_suspended_at(&self, time: Instant) -> bool {
        self.suspended_until.is_some_and(|end| time < end) || self.leaves_core_to_children(time)
    }

    fn leaves_core_to_children(&self, time: Instant) -> bool {
        self.expects_forks && self.parallel_until.is_some_and(|end| time < end)
    }

    /// Returns whether another event is likely to follow soon, but no core is free to poll for it.
    pub(super) fn must_sleep_between_events(&self, last_event_at: Instant) -> bool {
        self.are_events_frequent && !self.is_active && last_event_at.elapsed() < FREQUENT_GAP
    }

    /// Notes that a process has forked, and now has this number of `children`.
    pub(super) fn on_fork(&mut self, children: usize) {
        if children >= *CORES {
            self.parallel_until = Some(Instant::now() + PARALLEL_PERIOD);
        }
        self.expect_forks();
    }

    /// Notes that processes may be created next, as after the exit of a shell's child.
    pub(super) fn expect_forks(&mut self) {
        self.expects_forks = true;
        self.is_active &= !self.leaves_core_to_children(Instant::now());
    }

    /// Notes an `execve`, by which the kernel has chosen the core of a process. `count_busy`
    /// estimates how many threads need a core, and is called only if that matters.
    pub(super) fn on_executed(&mut self, count_busy: impl FnOnce() -> usize) {
        let now = Instant::now();
        if self.leaves_core_to_children(now) && count_busy() < *CORES {
            self.expects_forks = false;
            self.is_active = self.are_events_frequent && !self.is_suspended_at(now);
        }
    }

    /// Yields the core. Slow returns mean that other threads need it, which suspends polling.
    pub(super) fn yield_core(&mut self) {
        let start = Instant::now();
        std::thread::yield_now();
        if let Some(suspension) = self.suspension_after_yield(start.elapsed()) {
            self.suspended_until = Some(Instant::now() + suspension);
        }
    }

    /// Returns for how long polling must stop after a yield that has taken `duration`.
    ///
    /// Even an idle host has an occasional slow yield, for a kernel thread or a checkpoint. Only
    /// repeated ones show that all cores are busy. A thread that runs for less than a time slice,
    /// such as a new one that exits immediately, has lost nothing by the polling.
    fn suspension_after_yield(&mut self, duration: Duration) -> Option<Duration> {
        if duration > TIME_SLICE {
            self.suspension = (2 * self.suspension).clamp(SUSPENSION_MIN, SUSPENSION_MAX);
            self.quick_yields = 0;
            return Some(self.suspension);
        }
        self.quick_yields += 1;
        if self.quick_yields == QUICK_YIELDS_PER_HALVING {
            self.suspension /= 2;
            self.quick_yields = 0;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the suspension after `count` quick yields and a slow one.
    fn suspension_after(polling: &mut Polling, count: u32) -> Duration {
        for _ in 0..count {
            assert_eq!(polling.suspension_after_yield(Duration::ZERO), None);
        }
        polling.suspension_after_yield(2 * TIME_SLICE).unwrap()
    }

    #[test]
    fn short_threads_on_the_same_core_do_not_suspend_polling() {
        let mut polling = Polling::default();
        for _ in 0..100_000 {
            assert_eq!(polling.suspension_after_yield(2 * SPIN), None);
        }
    }

    #[test]
    fn parallel_children_suspend_polling_once_they_need_all_cores() {
        let is_suspended = |children: usize| {
            let (mut polling, forked_at) = (Polling::default(), Instant::now());
            polling.on_fork(children);
            polling.is_suspended_at(forked_at)
        };
        assert_eq!([*CORES - 1, *CORES].map(is_suspended), [false, true]);
    }

    #[test]
    fn a_loop_of_pipelines_is_polled_only_while_a_core_is_free() {
        let start = Instant::now();
        let mut polling = Polling {
            parallel_until: Some(start + Duration::from_hours(1)),
            ..Polling::default()
        };
        for _ in 0..2 {
            polling.on_fork(*CORES - 1);
            assert!(polling.is_suspended_at(start));
            polling.on_executed(|| *CORES);
            assert!(polling.is_suspended_at(start));
            polling.on_executed(|| *CORES - 1);
            assert!(!polling.is_suspended_at(start));
        }
    }

    #[test]
    fn only_lasting_contention_suspends_polling_for_long() {
        let mut polling = Polling::default();
        let (rare, frequent) = (10 * QUICK_YIELDS_PER_HALVING, QUICK_YIELDS_PER_HALVING - 1);
        for _ in 0..20 {
            assert_eq!(suspension_after(&mut polling, rare), SUSPENSION_MIN);
        }
        for _ in 0..20 {
            suspension_after(&mut polling, frequent);
        }
        assert_eq!(suspension_after(&mut polling, frequent), SUSPENSION_MAX);
        assert_eq!(suspension_after(&mut polling, rare), SUSPENSION_MIN);
    }
}
