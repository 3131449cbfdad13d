//! Measures how long checkpoints keep the program paused, for the slowdown in `plurix status`.

use std::time::{Duration, Instant};

/// Adds up the program's pauses.
#[derive(Debug, Default)]
pub(crate) struct PauseClock {
    paused_at: Option<Instant>,
    total: Duration,
    /// The part of `total` that [`Self::take`] has returned.
    taken: Duration,
}

impl PauseClock {
    /// Starts a pause, unless one is in progress.
    pub(crate) fn start(&mut self) {
        self.paused_at.get_or_insert_with(Instant::now);
    }

    /// Ends the pause in progress, if there is one.
    pub(crate) fn stop(&mut self) {
        if let Some(paused_at) = self.paused_at.take() {
            self.total += paused_at.elapsed();
        }
    }

    /// Returns the duration of the pauses that have ended since the previous call.
    pub(crate) fn take(&mut self) -> Duration {
        self.total - std::mem::replace(&mut self.taken, self.total)
    }

    /// Returns the duration of all pauses that have ended.
    pub(crate) fn total(&self) -> Duration {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_once_from_its_first_start() {
        let pause = Duration::from_millis(2);
        let mut clock = PauseClock::default();
        clock.start();
        std::thread::sleep(pause);
        clock.start();
        clock.stop();
        assert!(clock.take() >= pause);
        clock.stop();
        assert_eq!(clock.take(), Duration::ZERO);
    }
}
