//! A clock for timeouts that must not expire because this process was suspended.

use std::time::{Duration, Instant};

/// A longer gap between two readings means that the process was not running.
const MAX_GAP: Duration = Duration::from_millis(500);

/// The longest wait of a thread that has a clock. It is also the resolution of coarse timeouts.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(250);

/// Measures the time for which this process has been running. It must be read at least every
/// [`MAX_GAP`].
#[derive(Debug)]
pub(crate) struct ActiveClock {
    read_at: Instant,
    elapsed: Duration,
}

impl ActiveClock {
    pub(crate) fn new() -> Self {
        Self {
            read_at: Instant::now(),
            elapsed: Duration::ZERO,
        }
    }

    /// Active time since the clock was created.
    pub(crate) fn now(&mut self) -> Duration {
        let previous = std::mem::replace(&mut self.read_at, Instant::now());
        self.elapsed += MAX_GAP.min(self.read_at - previous);
        self.elapsed
    }
}

/// Formats a duration, such as `7.3 ms` or `1.00 s`.
pub fn format_duration(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{:.1} ms", time.as_secs_f64() * 1e3)
    } else {
        format!("{:.2} s", time.as_secs_f64())
    }
}
