//! Decides whether the tracer polls for the next ptrace event instead of sleeping.
//!
//! Waking a sleeping core takes longer than most system calls, so polling is faster while events
//! are frequent. If other threads need the core, polling is suspended with exponential backoff.
//!
//! The tracer notices only the threads that the kernel has queued on its own core. The kernel may
//! instead queue the stages of a pipeline behind each other, because it finds no idle core. Polling
//! is therefore also suspended when a process starts as many children as there are cores.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Maximum time after an event for which the event loop polls for the next one. It covers the
/// usual gap between two stops of a script, in which a short program is loaded and runs.
pub(super) const POLL_WINDOW: Duration = Duration::from_micros(750);
/// Events count as frequent if they are less than this apart.
const FREQUENT_GAP: Duration = Duration::from_millis(1);
/// About the time that a sleeping core takes to wake up.
pub(super) const SPIN: Duration = Duration::from_micros(50);
/// If other threads have used the core for this long during yields, they need it. Sleeping then
/// leaves them all of it, and gets it back sooner.
pub(super) const TIME_SLICE: Duration = Duration::from_micros(500);
/// A yield that takes longer has let another thread run.
const QUICK_YIELD_MAX: Duration = Duration::from_micros(8);
/// The first and the longest suspension of polling.
const SUSPENSION_MIN: Duration = Duration::from_millis(1);
const SUSPENSION_MAX: Duration = Duration::from_millis(500);
/// Number of quick yields after which the next suspension is only half as long. Polling for that
/// long saves about a [`TIME_SLICE`].
const QUICK_YIELDS_PER_HALVING: u32 = 2048;
/// Duration of the suspension for parallel children. It outlasts the pause between two pipelines.
const SUSPENSION_FOR_CHILDREN: Duration = Duration::from_millis(10);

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
    /// The duration of the latest suspension, reduced for the quick yields since then.
    suspension: Duration,
    /// Number of yields since the latest change of `suspension`.
    quick_yields: u32,
    /// The time that other threads have run during recent yields, less what polling has saved.
    displaced: Duration,
}

impl Polling {
    /// Decides at an event whether to poll for the next one, given the time of the previous one.
    pub(super) fn on_event(&mut self, last_event_at: Instant) {
        self.are_events_frequent = last_event_at.elapsed() < FREQUENT_GAP;
        self.is_active = self.are_events_frequent && !self.is_suspended_at(last_event_at);
    }

    fn is_suspended_at(&self, time: Instant) -> bool {
        self.suspended_until.is_some_and(|end| time < end)
    }

    /// Returns whether another event is likely to follow soon, but no core is free to poll for it.
    pub(super) fn must_sleep_between_events(&self, last_event_at: Instant) -> bool {
        self.are_events_frequent && !self.is_active && last_event_at.elapsed() < FREQUENT_GAP
    }

    /// Notes that a process has forked, and now has this number of `children`.
    pub(super) fn on_fork(&mut self, children: usize) {
        if children >= *CORES {
            self.suspend(SUSPENSION_FOR_CHILDREN);
        }
    }

    /// Prevents polling for at least `duration`, from the next event on.
    fn suspend(&mut self, duration: Duration) {
        self.suspended_until = self.suspended_until.max(Some(Instant::now() + duration));
    }

    /// Yields the core. Slow returns mean that other threads need it, which suspends polling.
    pub(super) fn yield_core(&mut self) {
        let start = Instant::now();
        std::thread::yield_now();
        if let Some(suspension) = self.suspension_after_yield(start.elapsed()) {
            self.suspend(suspension);
        }
    }

    /// Returns for how long polling must stop after a yield that has taken `duration`.
    ///
    /// Even an idle host has an occasional slow yield, for a kernel thread or a checkpoint. Only
    /// repeated ones show that all cores are busy. Short-lived processes cause many moderately slow
    /// yields instead of one long one, so the durations are added up.
    fn suspension_after_yield(&mut self, duration: Duration) -> Option<Duration> {
        if duration > QUICK_YIELD_MAX {
            self.displaced += duration;
            if self.displaced <= TIME_SLICE {
                return None;
            }
            self.suspension = (2 * self.suspension).clamp(SUSPENSION_MIN, SUSPENSION_MAX);
            (self.quick_yields, self.displaced) = (0, Duration::ZERO);
            return Some(self.suspension);
        }
        let saved = TIME_SLICE / QUICK_YIELDS_PER_HALVING;
        self.displaced = self.displaced.saturating_sub(saved);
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
    fn short_processes_on_the_same_core_suspend_polling_only_if_they_are_frequent() {
        let is_suspended = |quick_yields_between: u32| {
            let mut polling = Polling::default();
            let round = (0..quick_yields_between).map(|_| Duration::ZERO);
            let mut yields = round.chain([2 * SPIN]).cycle().take(100_000);
            yields.any(|duration| polling.suspension_after_yield(duration).is_some())
        };
        assert_eq!([50, 1000].map(is_suspended), [true, false]);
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
