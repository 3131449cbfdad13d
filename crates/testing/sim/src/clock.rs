//! Simulated per-machine clocks. Each clock has its own offset from virtual time and may run fast
//! or slow. Like `CLOCK_MONOTONIC`, it never runs backward, which is the only property that the
//! protocol may rely on.

use plurix_protocol::{Span, Time};

/// Rate of a clock without drift, in thousandths.
pub(crate) const EXACT_PERMILLE: u64 = 1000;

/// The local clock of one machine.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    /// Virtual time of the last rate change, at which the clock read `base_reading`.
    base_time: Time,
    base_reading: Time,
    /// Rate relative to virtual time, in thousandths.
    rate_permille: u64,
}

impl Clock {
    /// Creates a clock that shows `reading` at virtual time zero.
    pub(crate) fn new(reading: Time, rate_permille: u64) -> Self {
        Self {
            base_time: Time(0),
            base_reading: reading,
            rate_permille,
        }
    }

    /// Returns the clock's reading at the virtual time `now`.
    pub(crate) fn read(&self, now: Time) -> Time {
        let elapsed = u128::from(now.since(self.base_time).0) * u128::from(self.rate_permille);
        self.base_reading + Span((elapsed / u128::from(EXACT_PERMILLE)) as u64)
    }

    /// Returns the earliest virtual time at which the clock shows at least `reading`.
    pub(crate) fn virtual_time_of(&self, reading: Time) -> Time {
        let ahead = u128::from(reading.since(self.base_reading).0) * u128::from(EXACT_PERMILLE);
        let span = ahead.div_ceil(u128::from(self.rate_permille));
        self.base_time + Span(u64::try_from(span).unwrap_or(u64::MAX))
    }

    /// Advances the clock by `jump` and changes its rate from `now` on.
    pub(crate) fn skew(&mut self, now: Time, rate_permille: u64, jump: Span) {
        self.base_reading = self.read(now) + jump;
        self.base_time = now;
        self.rate_permille = rate_permille;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_time_of_is_the_inverse_of_read() {
        for rate_permille in [500, 999, 1000, 1001, 2000] {
            let mut clock = Clock::new(Time(12_345), rate_permille);
            clock.skew(Time(7), rate_permille + 1, Span(3));
            for reading in 12_400..12_500 {
                let due = clock.virtual_time_of(Time(reading));
                assert!(clock.read(due) >= Time(reading));
                assert!(clock.read(Time(due.0 - 1)) < Time(reading));
            }
        }
    }

    #[test]
    fn distant_deadline_does_not_overflow() {
        let clock = Clock::new(Time(5), 2000);
        assert!(clock.virtual_time_of(Time(u64::MAX)) > Time(u64::MAX / 3));
        let slow = Clock::new(Time(5), 500);
        assert_eq!(slow.virtual_time_of(Time(u64::MAX)), Time(u64::MAX));
    }
}
