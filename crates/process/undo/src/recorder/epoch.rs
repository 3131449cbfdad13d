//! The recorder's periodic work, and the end of an epoch.
//!
//! ```text
//!   no lease ── a request ──▶ ordinary lease ── frequent requests ──▶ lazy lease
//!      ▲                      each change waits for a sync            changes share periodic syncs
//!      └──────────── a checkpoint, or no change for some time ────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Recorder;
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::nfs::FileSystem;
use crate::stat::{SECOND, Time, now};
use crate::{Result, Unsynced, lock};

/// Time between two extensions of the grants.
const GRANT_PERIOD: Duration = Duration::from_millis(25);
/// Minimum time between two syncs under a lazy lease.
const FLUSH_PERIOD: Duration = Duration::from_millis(100);
/// Time without changes after which the lease ends.
const IDLE_AFTER: Duration = Duration::from_millis(300);
/// Changes become lazy once the job would spend more than one part in this many waiting for syncs.
const SYNC_SHARE: u32 = 20;
/// The least time that a request counts as.
const REQUEST_TIME: Duration = Duration::from_micros(150);
/// Number of requests by which the job may exceed that share.
const BURST: f64 = 16.0;
/// Maximum time for which a sync can delay the next heartbeat.
const SYNC_DELAY_MAX: Time = 30 * SECOND;

/// How busy the job is.
#[derive(Debug)]
pub(super) struct Load {
    /// Number of requests in progress.
    pub(super) requests: usize,
    /// The level of a leaky bucket that each request fills by one.
    level: f64,
    /// The end of the latest request or granted write.
    changed_at: Instant,
    flushed_at: Instant,
    /// Whether the job can change a file through a mapping.
    pub(super) has_mappings: bool,
}

impl Default for Load {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            requests: 0,
            level: 0.0,
            changed_at: now,
            flushed_at: now,
            has_mappings: false,
        }
    }
}

impl Load {
    /// Counts a request that waits about `sync_time`. Returns whether requests have become so
    /// frequent that changes should be lazy.
    fn add_request(&mut self, sync_time: Duration) -> bool {
        let leak_period = SYNC_SHARE * sync_time.max(REQUEST_TIME);
        let leaked = self.changed_at.elapsed().div_duration_f64(leak_period);
        self.level = (self.level - leaked).clamp(0.0, BURST) + 1.0;
        self.level > BURST
    }

    /// Returns whether no change has ended for [`IDLE_AFTER`].
    fn is_quiet(&self) -> bool {
        self.changed_at.elapsed() >= IDLE_AFTER
    }
}

/// A request in progress. It keeps the lease from ending.
pub(super) struct Request<'a> {
    recorder: &'a Recorder,
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let load = &mut self.recorder.state().load;
        load.requests -= 1;
        load.changed_at = Instant::now();
    }
}

impl Recorder {
    /// Returns whether changes may precede the sync of their records (invariant 2).
    pub(super) fn is_lazy(&self) -> bool {
        self.journal
            .lease()
            .is_some_and(|it| it.lazy_since.is_some())
    }

    /// Takes a lease if there is none, and makes it lazy if requests are frequent.
    pub(super) fn begin_request(&self) -> Request<'_> {
        let load = &mut self.state().load;
        if !self.is_lazy() {
            let becomes_lazy = load.add_request(self.journal.sync_time());
            if becomes_lazy || self.journal.lease().is_none() {
                self.journal.renew(becomes_lazy.then(now));
                self.journal.require();
                if let Some(flusher) = self.flusher.get() {
                    flusher.unpark();
                }
            }
        }
        load.requests += 1;
        Request { recorder: self }
    }

    /// Starts the thread that flushes the records and renews the lease.
    pub fn start_flusher(self: &Arc<Self>) -> Result<()> {
        let recorder = Arc::clone(self);
        let thread = std::thread::Builder::new()
            .name("plurix-undo".to_owned())
            .spawn(move || recorder.run_flusher())
            .context("start a thread")?;
        self.flusher.get_or_init(|| thread.thread().clone());
        Ok(())
    }

    /// Maintains the lease until an error, which makes all further changes fail.
    fn run_flusher(&self) {
        loop {
            if let Err(error) = self.maintain_lease() {
                self.journal.fail(&error);
                return;
            }
            match self.journal.lease() {
                None => std::thread::park(),
                Some(lease) if lease.lazy_since.is_some() => std::thread::sleep(GRANT_PERIOD),
                Some(_) => std::thread::park_timeout(FLUSH_PERIOD),
            }
        }
    }

    /// Flushes the records when that is due, and extends the lease and the grants.
    fn maintain_lease(&self) -> Result<()> {
        if self.journal.lease().is_none() {
            return Ok(());
        }
        self.journal.heartbeat(SYNC_DELAY_MAX);
        let period = FLUSH_PERIOD.max(self.journal.sync_time() * SYNC_SHARE / 2);
        let is_due = self.state().load.flushed_at.elapsed() >= period;
        if is_due {
            self.flush()?;
            self.enforce_budget()?;
        }
        // The flush may have ended the lease.
        if self.journal.lease().is_some() {
            self.journal.admit()?;
        }
        Ok(())
    }

    /// Makes the records of all changes so far durable, and renews or ends the lease.
    pub(crate) fn flush(&self) -> Result<()> {
        let collecting = lock(&self.collecting);
        let started_at = now();
        let seems_idle = self.state().load.is_quiet();
        if seems_idle {
            // No granted write may start between the collection and the end of the lease.
            self.journal.suspend_grants();
        }
        let are_grants_used = self.is_lazy() && self.collect_grants()?;

        let mut state = self.state();
        let load = &mut state.load;
        load.flushed_at = Instant::now();
        if are_grants_used {
            load.changed_at = load.flushed_at;
        }
        let is_idle = seems_idle && load.requests == 0 && load.is_quiet();
        if is_idle && !load.has_mappings {
            self.journal.release();
        } else if self.is_lazy() {
            // An idle job with mappings keeps an ordinary lease.
            let lazy_since = (!is_idle).then_some(started_at);
            self.journal.renew(lazy_since);
        }
        drop(state);
        drop(collecting);

        self.journal.sync()?;
        self.marker.refresh(&self.root, &self.journal)
    }

    /// Ends the epoch of a job that has no request in progress. Returns the position of the next
    /// epoch in the log, the files to sync, and the changes.
    pub(crate) fn end_epoch(self: &Arc<Self>) -> Result<(u64, Unsynced, ChangeSet)> {
        self.revoke_grants()?;
        self.check_outputs()?;
        let _collecting = lock(&self.collecting);
        self.journal.release();
        let position = self.journal.flush()?;
        self.backups.begin_epoch(position);
        let mut state = self.state();
        let changes = std::mem::take(&mut state.changes);
        state.neighbors.end_epoch(&changes);
        state.space.end_epoch(self.journal.len());
        state.saved.clear();
        state.load.has_mappings = false;
        let file_systems = state.file_systems.clone();
        drop(state);
        Ok((position, self.unsynced(&changes, &file_systems), changes))
    }

    /// Returns the files to sync for a program that has ended. If it has crashed, its descendants
    /// may still be making requests.
    pub(crate) fn finish(self: &Arc<Self>) -> Result<Unsynced> {
        match self.revoke_grants() {
            Err(crate::Error::Busy) => {}
            result => result?,
        }
        self.check_outputs()?;
        self.journal.check()?;
        self.marker.freeze();
        let state = self.state();
        Ok(self.unsynced(&state.changes, &state.file_systems))
    }

    /// Returns the files that `changes` concern. For many files, it has their file systems instead.
    fn unsynced(
        self: &Arc<Self>,
        changes: &ChangeSet,
        file_systems: &BTreeMap<u64, FileSystem>,
    ) -> Unsynced {
        let mut unsynced = Unsynced::of(Arc::clone(self));
        let needs_sync = |device| self.needs_sync(file_systems.get(&device).copied());
        let path_to_sync = |unsynced: &Unsynced, node, device| {
            if !needs_sync(device) || unsynced.has_file_system(device) {
                return None;
            }
            Some(self.root.resolve(&changes.location(node)?))
        };

        if changes.is_forfeited || changes.len() > Unsynced::capacity() {
            // A new object is on the file system of an old directory, which is claimed.
            for (id, node) in changes.claimed() {
                if let Some(path) = path_to_sync(&unsynced, id, node.device()) {
                    unsynced.add_file_system(node.device(), &path);
                }
            }
            for directory in self.backups.all() {
                if needs_sync(directory.device) {
                    unsynced
                        .add_file_system(directory.device, &self.root.resolve(&directory.location));
                }
            }
        } else {
            for (id, node) in changes.iter().filter(|(_, node)| node.is_tracked()) {
                let Some(path) = path_to_sync(&unsynced, id, node.device()) else {
                    continue;
                };
                let exists = unsynced.add(&path);
                if !exists {
                    // If another process has moved the file, it is still on the same file system.
                    unsynced.add_file_system(node.device(), &path);
                }
            }
        }
        unsynced
    }

    /// Returns whether the job could continue after a file system's disk has lost power.
    pub(super) fn needs_sync(&self, file_system: Option<FileSystem>) -> bool {
        self.host.is_resumable() || file_system != Some(FileSystem::Local)
    }
}
