//! Whether to ask a socket again and again, or to sleep: asking answers sooner, but only where
//! nobody else needs the processor.
//!
//! Who asks without sleeping takes the processor from the very process that is to answer, if there
//! are more of them than processors. So whoever asks offers the processor to others now and then,
//! and learns from how long it is gone who they are. One who waits, too, gives it back at once: then
//! both go on asking, in turns after each look, for to be woken costs more than a turn. One who
//! computes keeps it: then it is better to sleep, for this wait and for a while, which grows as long
//! as further offers are kept too.
//!
//! ```text
//!   look 32 times --> offer --not taken, < 3 µs-------> look 2, 4 ... 32 times
//!                       |
//!                       +--given back, < 1 ms---------> look once
//!                       |
//!                       +--kept for a slice, and
//!                          again, or something came---> sleep, and do not ask for 1, 2 ... 256 ms,
//!                                                       and 8 times the slice if something came
//! ```
//!
//! The last of these bounds what offers can cost: to one who computes goes a slice of the
//! scheduler's, some milliseconds, in which whoever asked for something waits, maybe on a processor
//! that is idle. To wake one who sleeps takes some microseconds.
//!
//! An offer gives up the rest of a time slice, too, which is more than others use who wait. So whoever waits in a crowd
//! asks the scheduler for short slices. Those of a page server are shorter, because the crowd waits for it: it has
//! its turn several times while each of them has one.
//!
//! What is awaited may also be far away, such as a disk. Who has asked twice to the end in vain
//! sleeps at once for a while, too.

use std::thread;
use std::time::{Duration, Instant};

use plurix_memory::request_time_slice;

use super::MAX_TIMEOUT;

/// Most looks at a socket between two offers of the processor to others, and two looks at the
/// clock.
const MAX_POLLS_PER_YIELD: u32 = 32;
/// Looks at shared memory, each with a pause, that take as long as one at a socket.
pub const SHM_POLLS_PER_SOCKET_POLL: u32 = 5;
/// An offer that nobody takes costs well below a microsecond; one that is taken, at least the
/// other's looks at its socket.
const CONTEXT_SWITCH_THRESHOLD: Duration = Duration::from_micros(3);
/// Who keeps the processor for longer is computing, not waiting: the scheduler lets a computation go on
/// for a millisecond or more, while sixteen who wait, and now and then have a transaction to run,
/// give it back soon. (With 100 µs they took each other for computations, slept, and had 0.6 of the commits.)
const CPU_BOUND_THRESHOLD: Duration = Duration::from_millis(1);
/// The slices that one who waits among others asks for: less than [`CPU_BOUND_THRESHOLD`], so that an offer is not taken for one to somebody
/// who computes.
const CLIENT_TIME_SLICE: Duration = Duration::from_micros(400);
/// Those of one for whom they wait; the scheduler grants no shorter ones.
const SERVER_TIME_SLICE: Duration = Duration::from_micros(100);
/// Offers that take at least so long are taken by a crowd: one who waits gives back the processor sooner.
const CONTENDED_THRESHOLD: Duration = Duration::from_micros(20);
/// So many more of them than others show that there is one all the time, and not only a disturbance.
const CONTENDED_YIELDS: u32 = 1000;
/// A shorter one outweighs so many.
const SHORT_YIELD_WEIGHT: u32 = 4;
/// How much longer than such a loss to sleep at once. With 64 it costs those who wait, and are
/// taken for one who computes, more than it saves.
const BACKOFF_FACTOR: u32 = 8;
/// How long to sleep at once after the processor was kept.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
/// How long at most: a machine that is quiet again is noticed by then, and on one that is not, one
/// offer in this time is all that is lost.
const MAX_BACKOFF: Duration = Duration::from_millis(256);

/// Decides for one thread that waits.
#[derive(Debug)]
pub struct Spinner {
    /// How long to ask in one wait, at most.
    max_spin: Duration,
    polls_per_yield: u32,
    /// The last offer was taken by somebody who kept the processor.
    last_yield_slow: bool,
    /// The last wait was asked through to the end, for nothing.
    last_spin_timed_out: bool,
    /// The last offer cost a slice.
    lost_time: Option<Duration>,
    /// Nothing is asked before this.
    backoff_until: Instant,
    backoff: Duration,
    /// How long at most.
    max_backoff: Duration,
    /// The time slices that it asks for in a crowd.
    time_slice: Duration,
    /// Offers that a crowd has taken, less those that nobody has or one; enough of them count once.
    contention: u32,
}

impl Spinner {
    /// One that asks for up to `max_spin` in each wait.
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

    /// One that waits for questions, where others wait for the answers.
    pub fn for_server(self) -> Self {
        Self {
            time_slice: SERVER_TIME_SLICE,
            ..self
        }
    }

    /// One that never sleeps at once for longer than `max`: for waits that many answers come to, of
    /// which each would be late.
    pub fn with_max_backoff(self, max: Duration) -> Self {
        Self {
            max_backoff: max,
            ..self
        }
    }

    /// Until when to ask in a wait that begins now; `begin` if not at all.
    pub fn spin_deadline(&self, begin: Instant) -> Instant {
        if self.is_backing_off(begin) {
            begin
        } else {
            begin + self.max_spin
        }
    }

    /// Whether a wait at `now` sleeps at once, because others need the processor, or because the
    /// answer takes longer than one asks.
    pub fn is_backing_off(&self, now: Instant) -> bool {
        now < self.backoff_until
    }

    /// The time for asking was over at `now`, and nothing had come.
    pub fn on_spin_timeout(&mut self, now: Instant) {
        self.lost_time = None;
        if std::mem::replace(&mut self.last_spin_timed_out, true) {
            // Never for longer: the next thing that is waited for may be quick.
            self.backoff_until = now + MIN_BACKOFF;
        }
    }

    /// Something came while it was asked for.
    pub fn on_input(&mut self) {
        self.last_spin_timed_out = false;
        if let Some(lost_time) = self.lost_time.take() {
            // It had to wait for that slice.
            self.back_off(Instant::now(), lost_time * BACKOFF_FACTOR);
        }
    }

    /// From `now` on sleeps at once, for `min` or longer.
    fn back_off(&mut self, now: Instant, min: Duration) {
        self.backoff = (self.backoff * 2).max(min).min(self.max_backoff);
        self.backoff_until = now + self.backoff;
    }

    /// How often to look at the socket before the next offer.
    pub fn polls_per_yield(&self) -> u32 {
        self.polls_per_yield
    }

    /// Offers the processor to others; returns when it came back, or `None` if it is better to sleep now.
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
            // One who waits, too, may be slow for once; one who computes keeps it each time.
            if previous_slow {
                self.back_off(end, MIN_BACKOFF);
            }
            return !previous_slow;
        }
        // By halves, because a crowd is not on this processor all the time.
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

    #[test]
    fn spins_until_the_deadline_on_an_idle_cpu() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
        assert!(spinner.record_yield(now, now));
        assert_eq!(spinner.spin_deadline(now), now + LONG);
        assert_eq!(spinner.polls_per_yield(), MAX_POLLS_PER_YIELD);
    }

    #[test]
    fn yields_after_each_poll_when_other_threads_spin() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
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
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
        for _ in 0..20 {
            assert!(spinner.record_yield(now, now + CPU_BOUND_THRESHOLD));
            assert!(spinner.record_yield(now, now + CONTEXT_SWITCH_THRESHOLD));
        }
        assert_eq!(spinner.spin_deadline(now), now + LONG);
    }

    #[test]
    fn backs_off_after_a_slow_yield_that_delayed_input() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
        assert!(spinner.record_yield(now, now + 4 * CPU_BOUND_THRESHOLD));
        spinner.on_input();
        let backoff = 4 * CPU_BOUND_THRESHOLD * BACKOFF_FACTOR;
        assert_eq!(spinner.backoff, backoff);
        assert!(
            spinner.is_backing_off(now + backoff) && !spinner.is_backing_off(now + 2 * backoff)
        );
    }

    #[test]
    fn slow_yield_that_delayed_no_input_causes_no_backoff() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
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
        let mut now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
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
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
        for _ in 0..20 {
            spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        }
        (0..20).for_each(|_| assert!(spinner.record_yield(now, now)));
        spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        spinner.record_yield(now, now + CPU_BOUND_THRESHOLD);
        assert_eq!(
            spinner.backoff_until,
            now + CPU_BOUND_THRESHOLD + MIN_BACKOFF
        );
    }

    #[test]
    fn backs_off_after_two_consecutive_spin_timeouts() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
        spinner.on_spin_timeout(now);
        spinner.on_input();
        spinner.on_spin_timeout(now);
        assert!(!spinner.is_backing_off(now));
        spinner.on_spin_timeout(now);
        assert!(spinner.is_backing_off(now) && !spinner.is_backing_off(now + MIN_BACKOFF));
    }

    #[test]
    fn detects_sustained_contention_but_not_short_bursts() {
        let now = Instant::now();
        let mut spinner = Spinner::new(LONG, now);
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
