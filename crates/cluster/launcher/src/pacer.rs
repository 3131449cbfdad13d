//! Pacing of polling loops, so that they cannot keep a slow host or page server overloaded.

use std::time::{Duration, Instant};

/// A loop pauses this many times as long as a poll takes.
const PAUSE_FACTOR: u32 = 10;
/// Retries lengthen an outage by at most the inverse of this.
const BACKOFF_DIVISOR: u32 = 8;
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Lengthens the pause between polls while the polls are slow.
#[derive(Debug)]
pub(crate) struct Pacer {
    min: Duration,
    max: Duration,
    previous: Duration,
}

impl Pacer {
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        let previous = Duration::ZERO;
        Self { min, max, previous }
    }

    /// Returns the pause after a poll of the given duration. One slow poll has no effect, because
    /// it usually indicates a failover, after which the next poll is urgent.
    pub(crate) fn pause_after(&mut self, poll: Duration) -> Duration {
        let sustained = std::mem::replace(&mut self.previous, poll).min(poll);
        (sustained * PAUSE_FACTOR).clamp(self.min, self.max)
    }
}

/// Returns the pause before the next connection attempt in an outage that began at `since`.
pub(crate) fn backoff(since: Instant) -> Duration {
    (since.elapsed() / BACKOFF_DIVISOR).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_slow_polls_lengthen_the_pause() {
        let ms = Duration::from_millis;
        let mut pacer = Pacer::new(ms(40), ms(1000));
        let pauses = [1, 900, 1, 30, 30, 500, 500, 1].map(|it| pacer.pause_after(ms(it)));
        assert_eq!(pauses, [40, 40, 40, 40, 300, 300, 1000, 40].map(ms));
    }
}
