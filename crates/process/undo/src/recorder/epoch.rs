//! The recorder's periodic work, and the end of an *epoch*, the time between two checkpoints.
//!
//! A *lease* is a record of the period in which the job may change files. Under a *lazy* lease,
//! *grants* let the program's threads write on the *fast path*, without a request to the recorder.
//! The *change set* lists the objects that the epoch has touched. The *marker file* has the undo
//! log's position, so that a resume from an outdated copy of the log is detected. An object is
//! *claimed* once the log has its original state, which precedes its first change in the epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Recorder;
use super::lease::{FLUSH_PERIOD, flush_period};
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::nfs::FileSystem;
use crate::stat::{SECOND, Time, now};
use crate::{Location, Result, Unsynced, lock};

/// Time between two extensions of the grants.
const GRANT_PERIOD: Duration = Duration::from_millis(25);
/// Maximum time for which a sync can delay the next heartbeat.
const SYNC_DELAY_MAX: Time = 30 * SECOND;

impl Recorder {
    /// Starts the thread that flushes the records and renews the lease.
    pub fn start_flusher(self: &Arc<Self>) -> Result<()> {
        let recorder = Arc::clone(self);
        let thread = std::thread::Builder::new()
            .name("plurix-undo".to_owned())
            .spawn(move || recorder.run_flusher())
            .context("start a thread")?;
        self.flusher.on_started(thread.thread());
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
                // The job is idle. `Request::begin` unparks this thread when it takes a lease.
                None => std::thread::park(),
                // Under a lazy lease, the fast path's grants expire unless they are extended often.
                Some(lease) if lease.lazy_since.is_some() => std::thread::sleep(GRANT_PERIOD),
                // `Request::begin` ends this wait early if the lease becomes lazy.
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
        let period = flush_period(&self.journal);
        self.state().load.time_since_flush() >= period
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
        let has_fast_writes = self.journal.is_lazy() && self.grants().collect_all()?;

        let mut state = self.state();
        let load = &mut state.load;
        load.on_flushed();
        if has_fast_writes {
            load.on_fast_writes_found();
        }

        // Check again, because the grants or a request may have shown a change meanwhile.
        if was_quiet && load.is_idle() {
            load.end_or_downgrade_lease(&self.journal);
        } else if self.journal.is_lazy() {
            // From now on, only changes after the start of this flush can lack durable records.
            self.journal.renew_lease(Some(started_at));
        }
        Ok(())
    }

    /// Bounds the log and the memory of an epoch that lasts long because no checkpoint is possible.
    pub(crate) fn limit_epoch_size(&self) -> Result<()> {
        // Keep the flush of fast-path writes and the end of the epoch from running meanwhile.
        let _housekeeping = lock(&self.housekeeping);
        self.disk_space().limit_epoch_size()
    }

    /// Records the writes and the version of a new file that the job has probably finished.
    ///
    /// A periodic flush would do the same later, but takes a processor from the job for it. A
    /// thread that polls for requests calls this after its reply, when it would otherwise be idle.
    ///
    /// # Errors
    /// After any error, the program must not continue.
    pub fn collect_finished_file(&self) -> Result<()> {
        let Ok(_housekeeping) = self.housekeeping.try_lock() else {
            return Ok(());
        };
        self.grants().collect_finished_file()
    }

    /// Ends all grants, which let the program write without a request, and records the writes made
    /// under them. The job must be paused or have ended.
    ///
    /// # Errors
    /// [`Error::Busy`](crate::Error::Busy) if a thread is writing.
    pub fn revoke_grants(&self) -> Result<()> {
        let _housekeeping = lock(&self.housekeeping);
        self.grants().revoke_all()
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
        let ids = self.root.outputs.iter().flatten().map(|it| it.id);
        // If both streams lead to one file, only the first `Output` learns of the job's changes.
        for output in ids.filter_map(|id| self.root.output(id)) {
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
        let needs_sync =
            |device: u64| super::needs_sync(&*self.host, file_systems.get(&device).copied());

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
}
