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

/// Keeps the lease from ending.
pub(super) struct Request<'a>(&'a Recorder);

impl Drop for Request<'_> {
    fn drop(&mut self) {
        let load = &mut self.0.state().load;
        load.requests -= 1;
        load.changed_at = Instant::now();
    }
}

impl Recorder {
    pub(super) fn is_lazy(&self) -> bool {
        self.journal
            .lease()
            .is_some_and(|it| it.lazy_since.is_some())
    }

    pub(super) fn begin_request(&self) -> Request<'_> {
        let load = &mut self.state().load;
        if !self.is_lazy() {
            let leak_period = SYNC_SHARE * self.journal.sync_time().max(REQUEST_TIME);
            let leaked = load.changed_at.elapsed().div_duration_f64(leak_period);
            load.level = (load.level - leaked).clamp(0.0, BURST) + 1.0;
            let lazy_since = (load.level > BURST).then(now);
            if lazy_since.is_some() || self.journal.lease().is_none() {
                self.journal.renew(lazy_since);
                self.journal.require();
                self.flusher.get().inspect(|it| it.unpark());
            }
        }
        load.requests += 1;
        Request(self)
    }

    /// Starts the thread that flushes the records and renews the lease.
    pub fn start_flusher(self: &Arc<Self>) -> Result<()> {
        let recorder = Arc::clone(self);
        let run = move || {
            while recorder
                .maintain()
                .inspect_err(|error| recorder.journal.fail(error))
                .is_ok()
            {
                match recorder.journal.lease() {
                    None => std::thread::park(),
                    Some(lease) if lease.lazy_since.is_some() => std::thread::sleep(GRANT_PERIOD),
                    Some(_) => std::thread::park_timeout(FLUSH_PERIOD),
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("plurix-undo".to_owned())
            .spawn(run);
        let thread = thread.context("start a thread")?;
        self.flusher.get_or_init(|| thread.thread().clone());
        Ok(())
    }

    fn maintain(&self) -> Result<()> {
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
        match self.journal.lease() {
            Some(_) => self.journal.admit(),
            None => Ok(()),
        }
    }

    /// Makes the records of all changes so far durable, and renews or ends the lease.
    pub(crate) fn flush(&self) -> Result<()> {
        let collecting = lock(&self.collecting);
        let started_at = now();
        let seems_idle = self.state().load.changed_at.elapsed() >= IDLE_AFTER;
        if seems_idle {
            self.journal.suspend_grants();
        }
        let are_grants_used = self.is_lazy() && self.collect_grants()?;
        let mut state = self.state();
        let load = &mut state.load;
        load.flushed_at = Instant::now();
        if are_grants_used {
            load.changed_at = load.flushed_at;
        }
        let is_idle = seems_idle && load.requests == 0 && load.changed_at.elapsed() >= IDLE_AFTER;
        if is_idle && !load.has_mappings {
            self.journal.release();
        } else if self.is_lazy() {
            self.journal.renew((!is_idle).then_some(started_at));
        }
        drop((state, collecting));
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

    fn unsynced(
        self: &Arc<Self>,
        changes: &ChangeSet,
        file_systems: &BTreeMap<u64, FileSystem>,
    ) -> Unsynced {
        let mut unsynced = Unsynced::of(Arc::clone(self));
        let is_large = changes.is_forfeited || changes.iter().len() > Unsynced::capacity();
        // A new object is on the file system of an old directory.
        let mut old = changes.claimed();
        let mut all = changes.iter();
        let nodes: &mut dyn Iterator<Item = _> = if is_large { &mut old } else { &mut all };
        for (id, node) in nodes.filter(|it| it.1.is_tracked()) {
            let device = node.id.unwrap_or_default().device;
            if self.needs_sync(file_systems.get(&device).copied())
                && !unsynced.has_file_system(device)
                && let Some(location) = changes.location(id)
            {
                let path = self.root.resolve(&location);
                // If another process has moved the file, it is still on the same file system.
                if is_large || !unsynced.add(&path) {
                    unsynced.add_file_system(device, &path);
                }
            }
        }
        for directory in self
            .backups
            .all()
            .iter()
            .filter(|it| is_large && self.needs_sync(file_systems.get(&it.device).copied()))
        {
            unsynced.add_file_system(directory.device, &self.root.resolve(&directory.location));
        }
        unsynced
    }

    /// Returns whether the job could continue after a file system's disk has lost power.
    pub(super) fn needs_sync(&self, file_system: Option<FileSystem>) -> bool {
        self.host.is_resumable() || file_system != Some(FileSystem::Local)
    }
}
