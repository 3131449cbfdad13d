//! The statistics that a station reports to the leader. They live in the driver, whose lock is
//! already held wherever something is counted, and reuse the driver's clock readings.

use std::time::Duration;

use plurix_protocol::station::Station as Machine;
use plurix_wire::PAGE_BYTES;
use plurix_wire::message::introspection::StationStats;

/// A station's counters, accumulated over all of its sessions.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) stats: StationStats,
    waited: Duration,
    /// Duration of the most recently completed wait.
    last_wait: Duration,
    /// Number of messages sent to and received from the leader.
    pub(super) messages: u64,
}

impl Metrics {
    #[inline]
    pub(crate) fn record_attempt(&mut self, restarts_so_far: u64) {
        self.stats.attempts += 1;
        self.stats.restarts = restarts_so_far;
    }

    #[inline]
    pub(crate) fn record_wait(&mut self, time: Duration) {
        self.last_wait = time;
        self.waited += time;
    }

    /// Records the response to a commit request, using the last wait as its latency.
    #[inline]
    pub(crate) fn record_commit(&mut self, committed: bool) {
        self.stats.commits += u64::from(committed);
        self.stats.commit_latency.record(nanos(self.last_wait));
    }

    /// Records a page miss, using the last wait as its latency.
    #[inline]
    pub(crate) fn record_miss(&mut self) {
        self.stats.misses += 1;
        self.stats.miss_latency.record(nanos(self.last_wait));
    }

    /// Returns the statistics to send to the leader.
    pub(crate) fn report(&self, machine: &Machine) -> StationStats {
        let pages = machine.pages_held() as u64;
        StationStats {
            waited_us: u64::try_from(self.waited.as_micros()).unwrap_or(u64::MAX),
            cache_pages: pages,
            cache_bytes: pages * PAGE_BYTES as u64,
            ..self.stats.clone()
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
