//! The checkpoint pipeline, from collecting pages to publishing the manifest and removing obsolete
//! files.
//!
//! ```text
//!  begin ──▶ append pages, ──▶ compact, write index, ──▶ wait for ──▶ write    ──▶ remove
//!            or read the WAL   fsync, rename             WAL sync     manifest     garbage
//! ```
//!
//! All I/O runs in the background. A crash before the manifest is written leaves an unreferenced
//! file, which is removed later. A crash after the manifest is written leaves only obsolete files.
//!
//! **Invariant**: a manifest is written only after its latest checkpoint file and the WAL up to the
//! checkpoint position are durable. Nothing that the two latest checkpoints need is removed,
//! including the WAL after them.

mod compaction;
mod from_wal;
mod jobs;
mod restore;
mod rollback;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};
use std::time::Duration;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{
    CheckpointId, CheckpointStrategy, Compression, PAGE_BYTES, PageBytes, PageNumber,
};

use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::{Directory, Disk};
use crate::error::{FileError, StoreError, UnreadablePage};
use crate::manifest::{Checkpoint, LogPosition, Manifest};
use crate::options::Options;
use jobs::CompletedFile;
pub use restore::{RecoveryBase, Skipped};
pub(crate) use restore::{load, open};
pub(crate) use rollback::create_segment;

/// Maximum number of pages queued for writing.
const QUEUED_PAGES_MAX: u64 = 2048;

/// Parameters of a new checkpoint.
#[derive(Debug, Clone)]
pub struct CheckpointRequest {
    /// Stamp of the latest commit to include.
    pub stamp: Stamp,
    /// Serialized leader state that is needed, in addition to the pages, to resume from the
    /// checkpoint.
    pub state: Vec<u8>,
    /// How the changed pages are obtained.
    pub strategy: CheckpointStrategy,
    /// See [`Checkpoint::snooped_percent`].
    pub snooped_percent: Option<u8>,
}

/// A page to be written to a checkpoint file.
pub type CollectedPage = (PageNumber, Arc<PageBytes>);

/// Manages the checkpoints of one store.
pub(crate) struct Checkpoints {
    /// Size of the heap in pages.
    heap_pages: u64,
    keep: usize,
    compression: Compression,
    pub(crate) manifest: Manifest,
    locations: Arc<RwLock<Locations>>,
    running: Option<ActiveCheckpoint>,
    /// Whether the most recent checkpoint attempt failed.
    pub(crate) has_failed: bool,
    /// Number of unfinished garbage removal jobs.
    removals: Arc<AtomicU64>,
}

/// A checkpoint in progress.
struct ActiveCheckpoint {
    spec: CheckpointSpec,
    state: Vec<u8>,
    sent: u64,
    progress: Arc<JobState>,
    outcomes: Receiver<Result<StageResult, StoreError>>,
    stage: Stage,
}

/// Stage of a checkpoint in progress.
enum Stage {
    /// Accepting pages.
    Collecting,
    /// The checkpoint file is being completed.
    Completing,
    /// The checkpoint file is durable. Waiting for the WAL to be synced up to the checkpoint
    /// position.
    AwaitingLog(CompletedFile),
    /// The manifest is being written.
    Publishing,
}

/// Id, position and other metadata of a checkpoint in progress.
#[derive(Debug, Clone, Copy)]
struct CheckpointSpec {
    id: CheckpointId,
    stamp: Stamp,
    strategy: CheckpointStrategy,
    snooped_percent: Option<u8>,
    position: LogPosition,
    /// Start time, measured from the Unix epoch.
    started_at: Duration,
}

/// State shared between the background jobs and the polling thread.
struct JobState {
    /// Locked only by background jobs, for the duration of a write.
    writer: Mutex<Option<CheckpointFileWriter>>,
    /// Number of pages written so far.
    pages: AtomicU64,
    /// Set when a job fails, so that the remaining jobs do nothing.
    has_failed: AtomicBool,
    outcomes: Sender<Result<StageResult, StoreError>>,
}

/// Result of a background stage that the next stage depends on.
enum StageResult {
    FileWritten(CompletedFile),
    Published(Manifest),
}

impl JobState {
    fn set_outcome(&self, outcome: Result<StageResult, StoreError>) {
        // The receiver is disconnected if the store is being dropped.
        let _ = self.outcomes.send(outcome);
    }
}

/// Reads pages of the latest checkpoint from its files. Usable from any thread.
#[derive(Clone)]
pub struct StoredPages {
    directory: Arc<dyn Directory>,
    locations: Arc<RwLock<Locations>>,
}

impl StoredPages {
    /// Returns the contents of `page` as of the latest checkpoint, or `None` if it is not stored.
    ///
    /// # Errors
    /// Returns [`UnreadablePage`] if the page cannot be read intact. See
    /// [`Store::mark_damaged`](crate::Store::mark_damaged).
    pub fn read(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, UnreadablePage> {
        let Some((file_id, entry)) = read_lock(&self.locations).get(page) else {
            return Ok(None);
        };
        let bytes = reader::read_page(&*self.directory, file_id, &entry).map(Some);
        bytes.map_err(|source| UnreadablePage { file_id, source })
    }

    /// Returns the numbers of all stored pages in ascending order.
    #[must_use]
    pub fn pages(&self) -> Vec<PageNumber> {
        read_lock(&self.locations).pages().collect()
    }
}

impl Checkpoints {
    pub(crate) fn new(manifest: Manifest, options: &Options) -> Self {
        Self {
            heap_pages: options.heap_bytes / PAGE_BYTES as u64,
            keep: options.keep_checkpoints.max(2),
            compression: options.compression,
            manifest,
            locations: Arc::default(),
            running: None,
            has_failed: false,
            removals: Arc::default(),
        }
    }

    pub(crate) fn stored_pages(&self, disk: &impl Disk) -> StoredPages {
        StoredPages {
            directory: disk.directory(),
            locations: Arc::clone(&self.locations),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether obsolete files are being removed in the background.
    pub(crate) fn is_removing(&self) -> bool {
        self.removals.load(Ordering::Acquire) > 0
    }

    /// Starts a checkpoint at `position`, the current end of the WAL.
    pub(crate) fn begin(
        &mut self,
        disk: &mut impl Disk,
        request: CheckpointRequest,
        position: LogPosition,
    ) -> CheckpointId {
        assert!(self.running.is_none(), "a checkpoint is already running");
        self.manifest.newest_id = self.manifest.newest_id.next();
        let spec = CheckpointSpec {
            id: self.manifest.newest_id,
            stamp: request.stamp,
            strategy: request.strategy,
            snooped_percent: request.snooped_percent,
            position,
            started_at: disk.directory().now(),
        };
        let (sender, outcomes) = channel();
        let progress = Arc::new(JobState {
            writer: Mutex::default(),
            pages: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            outcomes: sender,
        });
        let cluster = self.manifest.cluster;
        disk.start_job(jobs::create(&progress, spec.id, cluster, self.compression));
        self.running = Some(ActiveCheckpoint {
            spec,
            state: request.state,
            sent: 0,
            progress,
            outcomes,
            stage: Stage::Collecting,
        });
        spec.id
    }

    /// Returns how many more pages the running checkpoint can accept now.
    pub(crate) fn capacity(&self) -> usize {
        let Some(running) = &self.running else {
            return 0;
        };
        let is_collecting = matches!(running.stage, Stage::Collecting);
        if !is_collecting || running.progress.has_failed.load(Ordering::Relaxed) {
            return 0;
        }
        let appended = running.progress.pages.load(Ordering::Relaxed);
        (QUEUED_PAGES_MAX - (running.sent - appended)) as usize
    }

    /// Queues pages for writing. Their contents must be as of the checkpoint position.
    pub(crate) fn add(&mut self, disk: &mut impl Disk, pages: Vec<CollectedPage>) {
        let running = self.running.as_mut().expect("a checkpoint is running");
        let is_open = matches!(running.stage, Stage::Collecting);
        assert!(is_open, "pages were added after finish()");
        running.sent += pages.len() as u64;
        disk.start_job(jobs::append(&running.progress, pages));
    }

    /// Signals that all pages have been added, and starts completing the checkpoint file.
    pub(crate) fn finish(&mut self, disk: &mut impl Disk) {
        let running = self.running.as_mut().expect("a checkpoint is running");
        let is_open = matches!(running.stage, Stage::Collecting);
        assert!(is_open, "finish() was called twice");
        running.stage = Stage::Completing;
        let (manifest, locations) = (self.manifest.clone(), Arc::clone(&self.locations));
        disk.start_job(jobs::complete(running, manifest, locations));
    }

    /// Advances the running checkpoint and returns its result once, when it ends. `is_synced`
    /// reports whether the WAL is durable up to a position.
    pub(crate) fn poll(
        &mut self,
        disk: &mut impl Disk,
        is_synced: impl Fn(LogPosition) -> bool,
    ) -> Option<Result<Checkpoint, StoreError>> {
        disk.poll_jobs();
        let running = self.running.as_mut()?;
        match running.outcomes.try_recv().ok() {
            None => {}
            Some(Ok(StageResult::FileWritten(file))) => running.stage = Stage::AwaitingLog(file),
            Some(Ok(StageResult::Published(manifest))) => {
                (self.running, self.has_failed) = (None, false);
                self.manifest = manifest;
                let newest = self.manifest.checkpoints.last();
                return newest.cloned().map(Ok);
            }
            Some(Err(error)) => {
                (self.running, self.has_failed) = (None, true);
                self.remove_garbage(disk);
                return Some(Err(error));
            }
        }
        if matches!(running.stage, Stage::AwaitingLog(_)) && is_synced(running.spec.position) {
            let stage = std::mem::replace(&mut running.stage, Stage::Publishing);
            let Stage::AwaitingLog(file) = stage else {
                unreachable!("matched above");
            };
            let (manifest, locations) = (self.manifest.clone(), Arc::clone(&self.locations));
            disk.start_job(jobs::publish(running, file, manifest, self.keep, locations));
        }
        None
    }

    /// Marks a checkpoint file as corrupt in the manifest, so that checkpoints that depend on it
    /// are skipped.
    pub(crate) fn mark_damaged(
        &mut self,
        disk: &mut impl Disk,
        file_id: CheckpointId,
    ) -> Result<(), FileError> {
        disk.drain();
        let mut manifest = self.manifest.clone();
        let mut files = manifest.files.iter_mut();
        if let Some(record) = files.find(|record| record.id == file_id) {
            record.is_marked_damaged = true;
        }
        manifest.write(&*disk.directory())?;
        self.manifest = manifest;
        Ok(())
    }

    /// Starts removing the checkpoint files and WAL segments that no checkpoint needs.
    pub(crate) fn remove_garbage(&self, disk: &mut impl Disk) {
        let remove = jobs::remove_garbage(&self.manifest);
        let removals = Arc::clone(&self.removals);
        removals.fetch_add(1, Ordering::Relaxed);
        disk.start_job(Box::new(move |files| {
            remove(files);
            removals.fetch_sub(1, Ordering::Release);
        }));
    }
}

fn read_lock(locations: &RwLock<Locations>) -> RwLockReadGuard<'_, Locations> {
    locations.read().expect("the lock is not poisoned")
}
