//! Adaptive spinning: decides whether a waiting thread busy-polls or sleeps.
//!
//! Busy-polling has lower latency, but on an oversubscribed host it takes the CPU from the process
//! that has to reply. A spinning thread therefore yields periodically, and infers from the duration
//! of the yield what else is runnable. Another spinning thread returns the CPU quickly; both then
//! keep spinning and yield after every poll, because a context switch is cheaper than a wake-up. A
//! CPU-bound thread keeps the CPU for a whole time slice; the waiter then backs off, which means
//! that it sleeps without spinning. The backoff grows while yields remain slow.
//!
//! ```text
//!   poll 32 times --> yield --no switch, < 3 µs-----> poll 2, 4 ... 32 times
//!                       |
//!                       +--short switch, < 1 ms-----> poll once
//!                       |
//!                       +--lost a time slice, twice
//!                          or while input arrived---> sleep, back off for 1, 2 ... 256 ms,
//!                                                     or 8 times the slice if input arrived
//! ```
//!
//! The backoff bounds the cost of yielding. A yield to a CPU-bound thread delays incoming requests
//! by several milliseconds, even if another CPU is idle, whereas waking a sleeping thread takes
//! microseconds.
//!
//! A yield also forfeits the rest of the caller's time slice, which is more than other spinning
//! threads use. Under sustained contention, a spinner therefore requests short time slices from the
//! scheduler. A page server requests even shorter ones: all clients wait for it, so it should run
//! several times for each time that a client runs.
//!
//! The awaited event may also be slow, such as disk I/O. After two consecutive spins have timed
//! out, the thread therefore backs off briefly.

use std::thread;
use std::time::{Duration, Instant};

use plurix_sys::request_time_slice;

use super::MAX_TIMEOUT;

/// Maximum number of socket polls between two yields, and between two clock reads.
const MAX_POLLS_PER_YIELD: u32 = 32;
/// Number of shared-memory polls, each with a spin-loop hint, that take as long as one socket poll.
pub const SHM_POLLS_PER_SOCKET_POLL: u32 = 5;
/// A yield of at least this duration ran another thread. Without a context switch, a yield takes
/// well under a microsecond.
const CONTEXT_SWITCH_THRESHOLD: Duration = Duration::from_micros(3);
/// A yield of at least this duration ran a CPU-bound thread, to which the scheduler gives a
/// millisecond or more. Even 16 spinning threads that occasionally run a transaction return the CPU
/// sooner. (With 100 µs they misclassified each other and slept, and commit throughput fell by
/// 40%.)
const CPU_BOUND_THRESHOLD: Duration = Duration::from_millis(1);
/// Time slice that a client requests under contention. It is below [`CPU_BOUND_THRESHOLD`], so that
/// other spinners do not classify the client as CPU-bound.
const CLIENT_TIME_SLICE: Duration = Duration::from_micros(400);
/// Time slice that a server requests under contention. This is the scheduler's minimum.
const SERVER_TIME_SLICE: Duration = Duration::from_micros(100);
/// A yield of at least this duration ran several other threads, because a single spinning thread
/// returns the CPU sooner.
const CONTENDED_THRESHOLD: Duration = Duration::from_micros(20);
/// Net number of contended yields that indicates sustained contention rather than a short burst.
const CONTENDED_YIELDS: u32 = 1000;
/// Number of contended yields that one uncontended yield cancels.
const SHORT_YIELD_WEIGHT: u32 = 4;
/// Backoff as a multiple of the time lost in a slow yield. A factor of 64 costs more than it saves,
/// because spinning threads are sometimes misclassified as CPU-bound.
const BACKOFF_FACTOR: u32 = 8;
/// Initial backoff after consecutive slow yields.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
/// Default maximum backoff. An idle host is noticed within this time, and a busy host costs only
/// one slow yield per period.
const MAX_BACKOFF: Duration = Duration::from_millis(256);

/// The spin-or-sleep policy of one waiting thread.
#[derive(Debug)]
pub struct Spinner {
    /// Maximum time to spin in one wait.
    max_spin: Duration,
    polls_per_yield: u32,
    /// Whether the last yield ran a CPU-bound thread.
    last_yield_slow: bool,
    /// Whether the last spin reached its deadline without input.
    last_spin_timed_out: bool,
    /// The duration of the last yield, if it was slow and the previous one was not.
    lost_time: Option<Duration>,
    /// The thread does not spin before this time.
    backoff_until: Instant,
    backoff: Duration,
    max_backoff: Duration,
    /// The time slice to request from the scheduler under sustained contention.
    time_slice: Duration,
    /// Number of contended yields, minus a weighted count of uncontended ones. No longer changes
    /// after reaching [`CONTENDED_YIELDS`].
    contention: u32,
}

impl Spinner {
    /// Creates a spinner that spins for up to `max_spin` in each wait.
    pub fn new(max_spin: Duration, now: Instant) -> Self {
        Self {
            max_spin: max_spin.min(MAX_TIMEOUT),
            polls_per_yield: MAX_POLLS_PER_YIELD,
            last_yield_slow: false,
            last_spin_timed_out: false,
            lost_time: None,
            backoff_until: now,
            backoff: Duration::ZERO,
            max_backoff: MAX_BACKOFF,
            time_slice: CLIENT_TIME_SLICE,
            contention: 0,
        }
    }

    /// Configures the spinner for a server, which requests shorter time slices than its clients.
    pub fn for_server(mut self) -> Self {
        self.time_slice = SERVER_TIME_SLICE;
        self
    }

    /// Limits the backoff to `max`. Useful for waits that receive many replies, each of which a
    /// wake-up would delay.
    pub fn with_max_backoff(mut self, max: Duration) -> Self {
        self.max_backoff = max;
        self
    }

    /// Returns the time until which to spin in a wait that starts at `begin`, or `begin` itself
    /// while backing off.
    pub fn spin_deadline(&self, begin: Instant) -> Instant {
        if self.is_backing_off(begin) {
            begin
        } else {
            begin + self.max_spin
        }
    }

    /// Whether a wait at `now` should sleep without spinning, because the CPU is busy or recent
    /// spins have timed out.
    pub fn is_backing_off(&self, now: Instant) -> bool {
        now < self.backoff_until
    }

    /// Records that a spin reached its deadline at `now` without input.
    pub fn on_spin_timeout(&mut self, now: Instant) {
        self.lost_time = None;
        if std::mem::replace(&mut self.last_spin_timed_out, true) {
            // After two consecutive timeouts, stop spinning for the minimum backoff only, because
            // the next wait may be short.
            self.backoff_until = now + MIN_BACKOFF;
        }
    }

    /// Records that input arrived while spinning.
    pub fn on_input(&mut self) {
        self.last_spin_timed_out = false;
        if let Some(lost_time) = self.lost_time.take() {
            // The last yield was slow and delayed this input, so stop spinning for a multiple of
            // the time lost.
            self.back_off(Instant::now(), lost_time * BACKOFF_FACTOR);
        }
    }

    /// Starts a backoff at `now`: twice the previous one and at least `min`, up to the maximum.
    fn back_off(&mut self, now: Instant, min: Duration) {
        self.backoff = (self.backoff * 2).max(min).min(self.max_backoff);
        self.backoff_until = now + self.backoff;
    }

    /// Returns the number of socket polls before the next yield.
    pub fn polls_per_yield(&self) -> u32 {
        self.polls_per_yield
    }

    /// Yields the CPU. Returns the time at which the thread resumed, or `None` if it should stop
    /// spinning and sleep.
    pub fn yield_cpu(&mut self) -> Option<Instant> {
        let begin = Instant::now();
        thread::yield_now();
        let end = Instant::now();
        let was_contended = self.contention == CONTENDED_YIELDS;
        let keep_spinning = self.record_yield(begin, end);
        if self.contention == CONTENDED_YIELDS && !was_contended {
            request_time_slice(self.time_slice);
        }
        keep_spinning.then_some(end)
    }

    fn record_yield(&mut self, begin: Instant, end: Instant) -> bool {
        let elapsed = end.saturating_duration_since(begin);
        let previous_slow =
            std::mem::replace(&mut self.last_yield_slow, elapsed >= CPU_BOUND_THRESHOLD);
        if self.contention < CONTENDED_YIELDS {
            self.contention = match elapsed >= CONTENDED_THRESHOLD && !self.last_yield_slow {
                true => self.contention + 1,
                false => self.contention.saturating_sub(SHORT_YIELD_WEIGHT),
            };
        }
        self.lost_time = (self.last_yield_slow && !previous_slow).then_some(elapsed);
        if self.last_yield_slow {
            self.polls_per_yield = 1;
            // Back off only after two consecutive slow yields, which indicate a CPU-bound thread. A
            // single slow yield can also be caused by another spinning thread.
            if previous_slow {
                self.back_off(end, MIN_BACKOFF);
            }
            return !previous_slow;
        }
        // After a fast yield, halve the backoff instead of resetting it, because a CPU-bound thread
        // may return to this CPU.
        self.backoff /= 2;
        self.polls_per_yield = if elapsed >= CONTEXT_SWITCH_THRESHOLD {
            1
        } else {
            (self.polls_per_yield * 2).min(MAX_POLLS_PER_YIELD)
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(1);

    /// Returns the current time and a spinner that starts at that time.
    fn start() -> (Instant, Spinner) {
        let now = Instant::now();
        (now, Spinner::new(LONG, now))
    }

    #[test]
    fn spins_until_the_deadline_on_an_idle_cpu() {
        let (now, mut spinner) = start();
        assert!(spinner.record_yield(now, now));
        assert_eq!(spinner.spin_deadline(now), now + LONG);
        assert_eq!(spinner.polls_per_yield(), MAX_POLLS_PER_YIELD);
    }

    #[test]
    fn yields_after_each_poll_when_other_threads_spin() {
        let (now, mut spinner) = start();
        for _ in 0..20 {
            assert!(spinner.record_yield(now, now + CONTEXT_SWITCH_THRESHOLD));
            assert_eq!(spinner.polls_per_yield(), 1);
        }
        assert_eq!(spinner.spin_deadline(now), now + LONG);
        (0..20).for_each(|_| assert!(spinner.record_yield(now, now)));
        assert_eq!(spinner.polls_per_yield(), MAX_POLLS_PER_YIELD);
    }

    #[test]
    fn single_slow_yield_causes_no_backoff() {
        let (now, mut spinner) = start();
        for _ in 0..20 {
            assert!(spinner.record_yield(now, now + CPU_BOUND_THRESHOLD));
            assert!(spinner.record_yield(now, now + CONTEXT_SWITCH_THRESHOLD));
        }
        assert_eq!(spinner.spin_deadline(now), now + LONG);
    }

    #[test]
    fn backs_off_after_a_slow_yield_that_delayed_input() {
        let (now, mut spinner) = start();
        assert!(spinner.record_yield(now, now + 4 * CPU_BOUND_THRESHOLD));
        spinner.on_input();
        let backoff = 4 * CPU_BOUND_THRESHOLD * BACKOFF_FACTOR;
        assert_eq!(spinner.backoff, backoff);
        assert!(spinner.is_backing_off(now + backoff));
        assert!(!spinner.is_backing_off(now + 2 * backoff));
    }

    #[test]
    fn slow_yield_that_delayed_no_input_causes_no_backoff() {
        let (now, mut spinner) = start();
        assert!(spinner.record_yield(now, now + 4 * CPU_BOUND_THRESHOLD));
        assert!(spinner.record_yield(now, now));
        spinner.on_input();
        assert!(spinner.record_yield(now, now + 4 * CPU_BOUND_THRESHOLD));
        spinner.on_spin_timeout(now);
        spinner.on_input();
        assert_eq!(spinner.spin_deadline(now), now + LONG);
    }

    #[test]
    fn backoff_grows_with_slow_yields_up_to_the_maximum() {
        let (mut now, mut spinner) = start();
        spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        let mut backoffs = Vec::new();
        for _ in 0..20 {
            assert!(!spinner.record_yield(now, now + CPU_BOUND_THRESHOLD));
            now += CPU_BOUND_THRESHOLD;
            assert_eq!(spinner.spin_deadline(now), now);
            backoffs.push(spinner.backoff_until - now);
            now = spinner.backoff_until;
            assert_eq!(spinner.spin_deadline(now), now + LONG);
        }
        assert!(backoffs.is_sorted());
        assert_eq!((backoffs[0], backoffs[19]), (MIN_BACKOFF, MAX_BACKOFF));
    }

    #[test]
    fn backoff_decays_when_the_cpu_is_idle() {
        let (now, mut spinner) = start();
        for _ in 0..20 {
            spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        }
        (0..20).for_each(|_| assert!(spinner.record_yield(now, now)));
        spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        let resumed = now + CPU_BOUND_THRESHOLD;
        assert_eq!(spinner.backoff_until, resumed + MIN_BACKOFF);
    }

    #[test]
    fn backs_off_after_two_consecutive_spin_timeouts() {
        let (now, mut spinner) = start();
        spinner.on_spin_timeout(now);
        spinner.on_input();
        spinner.on_spin_timeout(now);
        assert!(!spinner.is_backing_off(now));
        spinner.on_spin_timeout(now);
        assert!(spinner.is_backing_off(now) && !spinner.is_backing_off(now + MIN_BACKOFF));
    }

    #[test]
    fn detects_sustained_contention_but_not_short_bursts() {
        let (now, mut spinner) = start();
        for _ in 0..CONTENDED_YIELDS {
            (0..SHORT_YIELD_WEIGHT)
                .for_each(|_| assert!(spinner.record_yield(now, now + CONTENDED_THRESHOLD)));
            spinner.record_yield(now, now + CONTEXT_SWITCH_THRESHOLD);
        }
        assert_eq!(spinner.contention, 0);
        (0..CONTENDED_YIELDS)
            .for_each(|_| assert!(spinner.record_yield(now, now + CONTENDED_THRESHOLD)));
        spinner.record_yield(now, now);
        assert_eq!(spinner.contention, CONTENDED_YIELDS);
    }
}
