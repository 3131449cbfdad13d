//! Timestamps that are comparable between the processes of one host, so that a supervisor can merge
//! its members' events with its own.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Nanoseconds on `CLOCK_MONOTONIC`, which all processes of a host share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Timestamp(u64);

impl Timestamp {
    pub(crate) fn now() -> Self {
        let time = clock_gettime(ClockId::Monotonic);
        Self(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
    }

    /// Returns a timestamp on a scale of the caller's choice.
    pub(crate) fn from_millis(ms: u64) -> Self {
        Self(ms.saturating_mul(1_000_000))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    pub(crate) fn after(self, time: Duration) -> Self {
        Self(self.0.saturating_add(nanos(time)))
    }

    pub(crate) fn before(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(time)))
    }
}

impl From<Instant> for Timestamp {
    /// An [`Instant`] uses the same clock, but does not expose its value.
    fn from(instant: Instant) -> Self {
        let (now, now_instant) = (Self::now(), Instant::now());
        match now_instant.checked_duration_since(instant) {
            Some(ago) => now.before(ago),
            None => now.after(instant.duration_since(now_instant)),
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_preserves_distance_between_instants() {
        let first = Instant::now();
        let second = first + Duration::from_millis(70);
        let distance = Timestamp::from(second).since(first.into());
        // Each conversion reads the clocks again, which adds a small error.
        assert!(distance >= Duration::from_millis(69), "{distance:?}");
        let reverse = Timestamp::from(first).since(second.into());
        assert_eq!(reverse, Duration::ZERO);
    }
}
