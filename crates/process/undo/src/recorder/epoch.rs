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

    /// Registers a file operation as in progress until the result is dropped, and ensures that the
    /// log has a *lease*: a record of the period in which the job may change files.
    ///
    /// Once operations are frequent, switches to a lazy lease, under which changes share periodic
    /// syncs instead of waiting for one each.
    pub(super) fn begin_request(&self) -> Request<'_> {
        let load = &mut self.state().load;
        if !self.is_lazy() {
            let becomes_lazy = load.add_request(self.journal.sync_time());
            if becomes_lazy || self.journal.lease().is_none() {
                // A lazy lease has the time from which changes may precede their syncs.
                self.journal.renew(becomes_lazy.then(now));
                self.journal.require();
                // The flusher thread maintains the lease, and is parked while there is none.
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

    /// Runs the background thread that syncs the log and renews the lease, which is the logged
    /// period in which the job may change files. Returns only after an error, which makes all
    /// further changes fail.
    fn run_flusher(&self) {
        loop {
            if let Err(error) = self.maintain_lease() {
                self.journal.fail(&error);
                return;
            }
            match self.journal.lease() {
                // The job is idle. `begin_request` unparks this thread when it takes a lease.
                None => std::thread::park(),
                // Under a lazy lease, the fast path's grants expire unless they are extended often.
                Some(lease) if lease.lazy_since.is_some() => std::thread::sleep(GRANT_PERIOD),
                // `begin_request` ends this wait early if the lease becomes lazy.
                Some(_) => std::thread::park_timeout(FLUSH_PERIOD),
            }
        }
    }

    /// Performs one iteration of the flusher thread: syncs the log if that is due, and extends the
    /// lease (the period in which the job may change files) and the fast path's write grants.
    fn maintain_lease(&self) -> Result<()> {
        if self.journal.lease().is_none() {
            return Ok(());
        }

        // The heartbeat shows a rollback when the job was last alive. Allow for a slow sync.
        self.journal.heartbeat(SYNC_DELAY_MAX);

        // On a slow disk, sync less often, so that syncs take a bounded share of the time.
        let period = FLUSH_PERIOD.max(self.journal.sync_time() * SYNC_SHARE / 2);
        let is_due = self.state().load.flushed_at.elapsed() >= period;
        if is_due {
            self.flush()?;
            self.enforce_budget()?;
        }

        // Unless the flush has ended the lease, `admit` renews it if needed, and extends the
        // grants.
        if self.journal.lease().is_some() {
            self.journal.admit()?;
        }
        Ok(())
    }

    /// Makes the records of all changes so far durable, including the writes that the fast path has
    /// made under its grants.
    ///
    /// Also updates the lease, which is the logged period in which the job may change files. An
    /// idle job releases it, so that a rollback attributes later changes to other processes. A busy
    /// job renews its lazy lease, so that only changes after this flush can lack records.
    pub(crate) fn flush(&self) -> Result<()> {
        let collecting = lock(&self.collecting);
        let started_at = now();
        let seems_idle = self.state().load.is_quiet();
        if seems_idle {
            // The lease may end below. A fast-path write between the collection of the grants and
            // that end would have no record, so prevent new ones.
            self.journal.suspend_grants();
        }
        let are_grants_used = self.is_lazy() && self.collect_grants()?;

        let mut state = self.state();
        let load = &mut state.load;
        load.flushed_at = Instant::now();
        if are_grants_used {
            load.changed_at = load.flushed_at;
        }

        // Check again, because the grants or a request may have shown a change meanwhile.
        let is_idle = seems_idle && load.requests == 0 && load.is_quiet();
        if is_idle && !load.has_mappings {
            self.journal.release();
        } else if self.is_lazy() {
            // Stores to a mapping can happen at any time, so an idle job with mappings still needs
            // a lease. `None` makes it an ordinary one.
            let lazy_since = (!is_idle).then_some(started_at);
            self.journal.renew(lazy_since);
        }
        drop(state);
        drop(collecting);

        // Sync without the locks, and then note the log's new position in the marker file.
        self.journal.sync()?;
        self.marker.refresh(&self.root, &self.journal)
    }

    /// Ends the current epoch for a checkpoint, and starts the next. No request may be in progress.
    ///
    /// Returns the log position at which the next epoch starts, the files that must be synced
    /// before the checkpoint commits, and the change set of the ended epoch.
    pub(crate) fn end_epoch(self: &Arc<Self>) -> Result<(u64, Unsynced, ChangeSet)> {
        // Record the fast path's writes. Its grants rely on bytes saved for this epoch.
        self.revoke_grants()?;
        self.check_outputs()?;
        let _collecting = lock(&self.collecting);
        self.journal.release();
        let position = self.journal.flush()?;
        self.backups.begin_epoch(position);

        // Reset everything that describes only one epoch.
        let mut state = self.state();
        let changes = std::mem::take(&mut state.changes);
        state.neighbors.end_epoch(&changes);
        state.space.end_epoch(self.journal.len());
        state.saved.clear();
        state.load.has_mappings = false;
        let file_systems = state.file_systems.clone();
        let unlisted = std::mem::take(&mut state.space.unlisted_devices);
        drop(state);
        let unsynced = self.files_to_sync(&changes, &unlisted, &file_systems);
        Ok((position, unsynced, changes))
    }

    /// Records the last writes of a program that has ended, and returns the files that must be
    /// synced to make its results durable. Fails if any writes or records may have been lost.
    pub(crate) fn finish(self: &Arc<Self>) -> Result<Unsynced> {
        match self.revoke_grants() {
            // If the program has crashed, its descendants may still be writing. Do not wait.
            Err(crate::Error::Busy) => {}
            result => result?,
        }
        self.check_outputs()?;
        self.journal.check()?;

        // The file that marks the log's position will be removed. Keep late requests from creating
        // it again.
        self.marker.freeze();
        let state = self.state();
        let unlisted = &state.space.unlisted_devices;
        Ok(self.files_to_sync(&state.changes, unlisted, &state.file_systems))
    }

    /// Returns what must be synced to make `changes` durable: usually each changed file and
    /// directory. That takes a descriptor for each, so whole file systems are listed instead if
    /// there are too many. The same applies to a forfeited epoch, whose change set may be
    /// incomplete: `unlisted` has an object on each device whose changes were dropped from it.
    fn files_to_sync(
        self: &Arc<Self>,
        changes: &ChangeSet,
        unlisted: &BTreeMap<u64, crate::Location>,
        file_systems: &BTreeMap<u64, FileSystem>,
    ) -> Unsynced {
        let mut unsynced = Unsynced::of(Arc::clone(self));
        let needs_sync = |device| self.needs_sync(file_systems.get(&device).copied());
        // Yields `None` for an object that needs no sync, is already covered, or has no name.
        let path_to_sync = |unsynced: &Unsynced, node, device| {
            if !needs_sync(device) || unsynced.has_file_system(device) {
                return None;
            }
            Some(self.root.resolve(&changes.location(node)?))
        };

        if changes.is_forfeited || changes.len() > Unsynced::capacity() {
            // The claimed objects are the changed ones that predate the epoch. They cover all file
            // systems, because creating an object changes a directory on the same one.
            for (id, node) in changes.claimed() {
                if let Some(path) = path_to_sync(&unsynced, id, node.device()) {
                    unsynced.add_file_system(node.device(), &path);
                }
            }
            for (&device, location) in unlisted {
                if needs_sync(device) {
                    unsynced.add_file_system(device, &self.root.resolve(location));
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
