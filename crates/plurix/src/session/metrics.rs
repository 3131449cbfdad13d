//! What a station counts of itself for others to see. It is kept with the driver, whose lock is held
//! anyway wherever there is something to count, and times are those that the driver has read.

use std::time::Duration;

use plurix_protocol::station::Station as Machine;
use plurix_wire::PAGE_BYTES;
use plurix_wire::message::introspection::StationStats;

/// The counts of one handle, over all its sessions.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    stats: StationStats,
    waited: Duration,
    /// The last wait that came to its end.
    last_wait: Duration,
}

impl Metrics {
    /// An attempt begins.
    #[inline]
    pub(crate) fn record_attempt(&mut self, restarts_so_far: u64) {
        self.stats.attempts += 1;
        self.stats.restarts = restarts_so_far;
    }

    /// A transaction that only read has ended.
    #[inline]
    pub(crate) fn record_read(&mut self) {
        self.stats.reads += 1;
    }

    /// The driver has waited so long.
    #[inline]
    pub(crate) fn record_wait(&mut self, time: Duration) {
        self.last_wait = time;
        self.waited += time;
    }

    /// The last wait was for the answer to a commit, which is in the heap or not.
    #[inline]
    pub(crate) fn record_commit(&mut self, committed: bool) {
        self.stats.commits += u64::from(committed);
        self.stats.commit_latency.record(nanos(self.last_wait));
    }

    /// A commit that nobody waited for alone is in the heap.
    #[inline]
    pub(crate) fn record_pipelined_commit(&mut self) {
        self.stats.commits += 1;
    }

    /// The last wait was for a page.
    #[inline]
    pub(crate) fn record_miss(&mut self) {
        self.stats.misses += 1;
        self.stats.miss_latency.record(nanos(self.last_wait));
    }

    /// The connection was made again.
    pub(crate) fn record_reconnect(&mut self) {
        self.stats.reconnects += 1;
    }

    /// What others are told.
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
