//! Starts and ends *leases*, the records of the periods in which the job may change files.
//!
//! ```text
//!   no lease ── a request ──▶ ordinary lease ── frequent requests ──▶ lazy lease
//!      ▲                      each change waits for a sync            changes share periodic syncs
//!      └──────────── a checkpoint, or no change for some time ────────────┘
//! ```

use std::sync::OnceLock;
use std::thread::Thread;
use std::time::{Duration, Instant};

use super::change_log::ChangeLog;
use crate::log::journal::Journal;
use crate::stat::{Time, now};

/// Minimum time between two syncs under a lazy lease.
pub(super) const FLUSH_PERIOD: Duration = Duration::from_millis(100);
/// Time without changes after which the lease ends.
const IDLE_AFTER: Duration = Duration::from_millis(300);
/// Changes become lazy once the job would spend more than one part in this many waiting for syncs.
const SYNC_SHARE: u32 = 20;
/// The least time that a request counts as.
const REQUEST_TIME: Duration = Duration::from_micros(150);
/// Number of requests by which the job may exceed that share.
const BURST: f64 = 16.0;

/// How busy the job is.
#[derive(Debug)]
pub(super) struct Load {
    /// Number of requests in progress.
    active_requests: usize,
    /// The level of a leaky bucket that each request fills by one.
    bucket_level: f64,
    /// The end of the latest request or granted write.
    changed_at: Instant,
    flushed_at: Instant,
    /// Whether the job can change a file through a mapping.
    has_mappings: bool,
}

impl Default for Load {
    /// Returns the activity statistics of a job that has made no file operation yet.
    fn default() -> Self {
        let now = Instant::now();
        Self {
            active_requests: 0,
            bucket_level: 0.0,
            changed_at: now,
            flushed_at: now,
            has_mappings: false,
        }
    }
}

impl Load {
    /// Counts a request that waits about `sync_time`. Returns whether requests have become so
    /// frequent that changes should be lazy. This is a leaky bucket: each request adds one, and one
    /// leaks in `SYNC_SHARE` times the duration of a request.
    fn add_request(&mut self, sync_time: Duration) -> bool {
        let leak_period = SYNC_SHARE * sync_time.max(REQUEST_TIME);
        let leaked = self.changed_at.elapsed().div_duration_f64(leak_period);
        self.bucket_level = (self.bucket_level - leaked).clamp(0.0, BURST) + 1.0;
        self.bucket_level > BURST
    }

    /// Returns whether no change has ended for [`IDLE_AFTER`].
    pub(super) fn is_quiet(&self) -> bool {
        self.changed_at.elapsed() >= IDLE_AFTER
    }

    /// Returns whether the job is quiet, and has no request in progress either.
    pub(super) fn is_idle(&self) -> bool {
        self.active_requests == 0 && self.is_quiet()
    }

    pub(super) fn has_active_requests(&self) -> bool {
        self.active_requests > 0
    }

    /// Notes that the job can change a file through a mapping until the epoch ends.
    pub(super) fn on_mapped(&mut self) {
        self.has_mappings = true;
    }

    pub(super) fn end_epoch(&mut self) {
        self.has_mappings = false;
    }

    pub(super) fn time_since_flush(&self) -> Duration {
        self.flushed_at.elapsed()
    }

    pub(super) fn on_flushed(&mut self) {
        self.flushed_at = Instant::now();
    }

    /// Notes that the latest flush has found writes on the fast path, which count as changes.
    pub(super) fn on_fast_writes_found(&mut self) {
        self.changed_at = self.flushed_at;
    }

    /// Ends the lease of an idle job, so that a rollback attributes later changes to other
    /// processes. A job with writable mappings keeps an ordinary lease instead.
    pub(super) fn end_or_downgrade_lease(&self, journal: &Journal) {
        if !self.has_mappings {
            journal.end_lease();
        } else if journal.is_lazy() {
            // Stores to a mapping can happen at any time, so keep a lease, but not a lazy one.
            journal.renew_lease(None);
        }
    }
}

/// Returns the time between two flushes of `journal`.
pub(super) fn flush_period(journal: &Journal) -> Duration {
    // On a slow disk, sync less often, so that syncs take a bounded share of the time.
    FLUSH_PERIOD.max(journal.sync_time() * SYNC_SHARE / 2)
}

/// The thread that maintains the lease. It is parked while there is none.
#[derive(Debug, Default)]
pub(super) struct Flusher {
    thread: OnceLock<Thread>,
}

impl Flusher {
    pub(super) fn on_started(&self, thread: &Thread) {
        self.thread.get_or_init(|| thread.clone());
    }

    /// Records a lease, which must be durable before the next change, and wakes the thread. The
    /// lease is lazy from the time `lazy_since` on, or ordinary if that is `None`.
    fn start_lease(&self, journal: &Journal, lazy_since: Option<Time>) {
        journal.renew_lease(lazy_since);
        journal.require_sync_before_next_change();
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

/// A request in progress. It keeps the lease from ending.
pub(super) struct Request<'a> {
    log: &'a ChangeLog,
}

impl<'a> Request<'a> {
    /// Registers a file operation as in progress until the result is dropped, and ensures that the
    /// log has a lease.
    ///
    /// Once operations are frequent, switches to a lazy lease, under which changes share periodic
    /// syncs instead of waiting for one each.
    pub(super) fn begin(log: &'a ChangeLog, flusher: &Flusher) -> Self {
        let journal = log.journal();
        let load = &mut log.state().load;
        // A lazy lease needs nothing here, because the flusher thread renews it and ends it.
        if !journal.is_lazy() {
            let are_requests_frequent = load.add_request(journal.sync_time());
            if are_requests_frequent {
                let lazy_since = now();
                flusher.start_lease(journal, Some(lazy_since));
            } else if journal.lease().is_none() {
                flusher.start_lease(journal, None);
            }
        }
        load.active_requests += 1;
        Self { log }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let load = &mut self.log.state().load;
        load.active_requests -= 1;
        load.changed_at = Instant::now();
    }
}
