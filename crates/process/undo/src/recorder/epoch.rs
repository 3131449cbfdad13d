//! The recorder's periodic work, and the end of an *epoch*, the time between two checkpoints.
//!
//! A *lease* is a record of the period in which the job may change files. Under a *lazy* lease,
//! *grants* let the program's threads write on the *fast path*, without a request to the recorder.
//! The *change set* lists the objects that the epoch has touched. The *marker file* has the undo
//! log's position, so that a resume from an outdated copy of the log is detected. An object is
//! *claimed* once the log has its original state, which precedes its first change in the epoch.
//!
//! ```text
//!   no lease ── a request ──▶ ordinary lease ── frequent requests ──▶ lazy lease
//!      ▲                      each change waits for a sync            changes share periodic syncs
//!      └──────────── a checkpoint, or no change for some time ────────────┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Recorder, State};
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::nfs::FileSystem;
use crate::stat::{SECOND, Time, now};
use crate::{Location, Result, Unsynced, lock};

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
    pub(super) active_requests: usize,
    /// The level of a leaky bucket that each request fills by one.
    bucket_level: f64,
    /// The end of the latest request or granted write.
    changed_at: Instant,
    flushed_at: Instant,
    /// Whether the job can change a file through a mapping.
    pub(super) has_mappings: bool,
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
    fn is_quiet(&self) -> bool {
        self.changed_at.elapsed() >= IDLE_AFTER
    }

    /// Returns whether the job is quiet, and has no request in progress either.
    fn is_idle(&self) -> bool {
        self.active_requests == 0 && self.is_quiet()
    }
}

impl State {
    /// Resets everything that describes only one epoch, and returns the ended epoch's change set.
    /// `journal_bytes` is the length of the journal at which the next epoch starts.
    fn reset_for_next_epoch(&mut self, journal_bytes: u64) -> ChangeSet {
        let changes = std::mem::take(&mut self.changes);
        self.other_writers.end_epoch(&changes);
        self.space.end_epoch(journal_bytes);
        self.saved.clear();
        self.growing_files = Default::default();
        self.load.has_mappings = false;
        changes
    }
}

/// A request in progress. It keeps the lease from ending.
pub(super) struct Request<'a> {
    recorder: &'a Recorder,
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let load = &mut self.recorder.state().load;
        load.active_requests -= 1;
        load.changed_at = Instant::now();
    }
}

impl Recorder {
    /// Registers a file operation as in progress until the result is dropped, and ensures that the
    /// log has a lease.
    ///
    /// Once operations are frequent, switches to a lazy lease, under which changes share periodic
    /// syncs instead of waiting for one each.
    pub(super) fn begin_request(&self) -> Request<'_> {
        let load = &mut self.state().load;
        // A lazy lease needs nothing here, because the flusher thread renews it and ends it.
        if !self.journal.is_lazy() {
            let are_requests_frequent = load.add_request(self.journal.sync_time());
            if are_requests_frequent {
                let lazy_since = now();
                self.start_lease(Some(lazy_since));
            } else if self.journal.lease().is_none() {
                self.start_lease(None);
            }
        }
        load.active_requests += 1;
        Request { recorder: self }
    }

    /// Records a lease, which must be durable before the next change. The lease is lazy from the
    /// time `lazy_since` on, or ordinary if that is `None`.
    fn start_lease(&self, lazy_since: Option<Time>) {
        self.journal.renew_lease(lazy_since);
        self.journal.require_sync();
        // The flusher thread maintains the lease, and is parked while there is none.
        if let Some(flusher) = self.flusher.get() {
            flusher.unpark();
        }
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

    /// Runs the background thread that syncs the log and renews the lease. Returns only after an
    /// error, which makes all further changes fail.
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

    /// Performs one iteration of the flusher thread: if a flush is due, syncs the log and limits
    /// the size of the epoch. Then extends the lease and the grants.
    fn maintain_lease(&self) -> Result<()> {
        if self.journal.lease().is_none() {
            return Ok(());
        }

        // A heartbeat stores a deadline for the next one in shared memory. If the job is killed,
        // that bounds the time of its changes. Allow extra time for the sync below.
        self.journal.heartbeat(SYNC_DELAY_MAX);

        if self.is_flush_due() {
            self.flush()?;
            self.limit_epoch_size()?;
        }
        self.extend_lease_and_grants()
    }

    fn is_flush_due(&self) -> bool {
        // On a slow disk, sync less often, so that syncs take a bounded share of the time.
        let period = FLUSH_PERIOD.max(self.journal.sync_time() * SYNC_SHARE / 2);
        self.state().load.flushed_at.elapsed() >= period
    }

    /// Renews the lease if it is running out, and extends the grants, unless the lease has ended.
    fn extend_lease_and_grants(&self) -> Result<()> {
        if self.journal.lease().is_some() {
            // The wait that precedes each change does both.
            self.journal.wait_before_change()?;
        }
        Ok(())
    }

    /// Makes the records of all changes so far durable, including the writes that the fast path has
    /// made under its grants. Also ends the lease of an idle job, or else renews a lazy one.
    pub(crate) fn flush(&self) -> Result<()> {
        self.collect_grants_and_update_lease()?;
        self.journal.sync()?;
        self.marker
            .update_existing_if_due(&self.root, &self.journal)
    }

    /// Queues the records that a flush then syncs without holding locks: those of the fast-path
    /// writes, and the end or the renewal of the lease.
    fn collect_grants_and_update_lease(&self) -> Result<()> {
        let _housekeeping = lock(&self.housekeeping);
        let started_at = now();
        let was_quiet = self.state().load.is_quiet();
        if was_quiet {
            // The lease may end below. A fast-path write between the collection of the grants and
            // that end would have no record, so prevent new ones.
            self.journal.suspend_grants();
        }
        // Record the fast-path writes, which are possible only under a lazy lease.
        let has_fast_writes = self.journal.is_lazy() && self.collect_grants()?;

        let mut state = self.state();
        let load = &mut state.load;
        load.flushed_at = Instant::now();
        if has_fast_writes {
            load.changed_at = load.flushed_at;
        }

        // Check again, because the grants or a request may have shown a change meanwhile.
        if was_quiet && load.is_idle() {
            self.end_or_downgrade_lease(load);
        } else if self.journal.is_lazy() {
            // From now on, only changes after the start of this flush can lack durable records.
            self.journal.renew_lease(Some(started_at));
        }
        Ok(())
    }

    /// Ends the lease of an idle job, so that a rollback attributes later changes to other
    /// processes. A job with writable mappings keeps an ordinary lease instead.
    fn end_or_downgrade_lease(&self, load: &Load) {
        if !load.has_mappings {
            self.journal.end_lease();
        } else if self.journal.is_lazy() {
            // Stores to a mapping can happen at any time, so keep a lease, but not a lazy one.
            self.journal.renew_lease(None);
        }
    }

    /// Ends the current epoch for a checkpoint, and starts the next. No request may be in progress.
    ///
    /// Returns the log position at which the next epoch starts, the files that must be synced
    /// before the checkpoint commits, and the change set of the ended epoch.
    pub(crate) fn end_epoch(self: &Arc<Self>) -> Result<(u64, Unsynced, ChangeSet)> {
        // Record the fast path's writes, and stop further ones. They would overwrite bytes that
        // are saved only for the ending epoch.
        self.revoke_grants()?;
        // Fail if another process has truncated the job's redirected output.
        self.check_outputs()?;

        // Keep the flusher thread out, and end the epoch's part of the log. Its records are written
        // but not synced: that happens with the files, before the checkpoint commits.
        let _housekeeping = lock(&self.housekeeping);
        self.journal.end_lease();
        let position = self.journal.send_queued()?;
        // Further backups go to new directories, which expire with the new epoch.
        self.backups.begin_epoch(position);

        let mut state = self.state();
        let changes = state.reset_for_next_epoch(self.journal.len());
        let file_systems = state.file_systems.clone();
        let forgotten_devices = std::mem::take(&mut state.space.forgotten_devices);
        drop(state);

        let unsynced = self.files_to_sync(&changes, &forgotten_devices, &file_systems);
        Ok((position, unsynced, changes))
    }

    /// Records the last writes of a program that has ended, and returns the files that must be
    /// synced to make its results durable. Fails if any writes or records may have been lost.
    pub(crate) fn finish(self: &Arc<Self>) -> Result<Unsynced> {
        // Revoking the grants also records the writes that were made under them.
        match self.revoke_grants() {
            // If the program has crashed, its descendants may still be writing. Do not wait.
            Err(crate::Error::Busy) => {}
            result => result?,
        }

        // Fail if another process has truncated the job's redirected output, or a sync has failed.
        self.check_outputs()?;
        self.journal.check_not_failed()?;

        // The marker file will be removed. Keep late requests from creating it again.
        self.marker.freeze();
        let state = self.state();
        let forgotten_devices = &state.space.forgotten_devices;
        Ok(self.files_to_sync(&state.changes, forgotten_devices, &state.file_systems))
    }

    /// Fails if another process has truncated the job's redirected output.
    fn check_outputs(&self) -> Result<()> {
        for output in self.root.outputs.iter().flatten() {
            output.check_not_truncated(&self.root, &*self.host, &self.journal)?;
        }
        Ok(())
    }

    /// Returns what must be synced to make `changes` durable: usually each changed file and
    /// directory, and otherwise their whole file systems.
    ///
    /// `forgotten_devices` has a path on each device whose changes were dropped from `changes` to
    /// save memory. `file_systems` has the kind of each device's file system.
    fn files_to_sync(
        self: &Arc<Self>,
        changes: &ChangeSet,
        forgotten_devices: &BTreeMap<u64, Location>,
        file_systems: &BTreeMap<u64, FileSystem>,
    ) -> Unsynced {
        let mut unsynced = Unsynced::of(Arc::clone(self));
        let needs_sync = |device: u64| self.needs_sync(file_systems.get(&device).copied());

        // Changes are dropped only in a forfeited epoch, which can no longer be rolled back.
        let may_be_incomplete = changes.is_forfeited;
        // Each listed object takes a descriptor, which limits their number.
        if may_be_incomplete || changes.len() > Unsynced::capacity() {
            self.add_changed_file_systems(&mut unsynced, changes, forgotten_devices, needs_sync);
        } else {
            self.add_changed_objects(&mut unsynced, changes, needs_sync);
        }
        unsynced
    }

    /// Adds each file and directory that the job has changed or created in `changes` to `unsynced`,
    /// the list of what a checkpoint syncs. Skips devices for which `needs_sync` is false.
    fn add_changed_objects(
        &self,
        unsynced: &mut Unsynced,
        changes: &ChangeSet,
        needs_sync: impl Fn(u64) -> bool,
    ) {
        for (id, node) in changes.iter().filter(|(_, node)| node.is_claimed_or_new()) {
            let device = node.device();
            // An object needs no entry of its own if its whole file system will be synced.
            if needs_sync(device)
                && !unsynced.has_file_system(device)
                && let Some(location) = changes.location(id)
            {
                let path = self.root.resolve(&location);
                let exists = unsynced.add(&path);
                if !exists {
                    // If another process has moved the file, it is still on the same file system.
                    unsynced.add_file_system(device, &path);
                }
            }
        }
    }

    /// Adds each file system that has `changes` or backups to `unsynced`, the list of what a
    /// checkpoint syncs. `forgotten_devices` has a path on each further device that the job has
    /// changed. Skips devices for which `needs_sync` is false.
    fn add_changed_file_systems(
        &self,
        unsynced: &mut Unsynced,
        changes: &ChangeSet,
        forgotten_devices: &BTreeMap<u64, Location>,
        needs_sync: impl Fn(u64) -> bool,
    ) {
        // The claimed objects are the changed ones that predate the epoch. New objects can be
        // skipped, because creating one changes a directory on the same file system.
        for (id, node) in changes.claimed() {
            let device = node.device();
            if needs_sync(device)
                && !unsynced.has_file_system(device)
                && let Some(location) = changes.location(id)
            {
                unsynced.add_file_system(device, &self.root.resolve(&location));
            }
        }
        for (&device, location) in forgotten_devices {
            if needs_sync(device) {
                unsynced.add_file_system(device, &self.root.resolve(location));
            }
        }
        for directory in self.backups.all() {
            if needs_sync(directory.device) {
                unsynced.add_file_system(directory.device, &self.root.resolve(&directory.location));
            }
        }
    }

    /// Returns whether changes on `file_system` must be synced. That is unnecessary only on a local
    /// disk of a job that is not resumable, since such a job does not outlive a power failure.
    pub(super) fn needs_sync(&self, file_system: Option<FileSystem>) -> bool {
        self.host.is_resumable() || file_system != Some(FileSystem::Local)
    }
}
