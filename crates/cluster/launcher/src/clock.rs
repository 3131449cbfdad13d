//! A clock for timeouts that must not expire because this process was suspended.

use std::time::{Duration, Instant};

/// A longer gap between two readings means that the process was not running.
const MAX_GAP: Duration = Duration::from_millis(500);

/// Measures the time for which this process has been running. It must be read at least every
/// [`MAX_GAP`].
#[derive(Debug)]
pub(super) struct ActiveClock {
    read_at: Instant,
    elapsed: Duration,
}

impl ActiveClock {
    pub(super) fn new() -> Self {
        Self {
            read_at: Instant::now(),
            elapsed: Duration::ZERO,
        }
    }

    /// Active time since the clock was created.
    pub(super) fn now(&mut self) -> Duration {
        let previous = std::mem::replace(&mut self.read_at, Instant::now());
        self.elapsed += MAX_GAP.min(self.read_at - previous);
        self.elapsed
    }
}
