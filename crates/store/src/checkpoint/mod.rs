//! Checkpoints of a store: from the cut to the manifest that makes them exist, and what is removed
//! afterwards.
//!
//! ```text
//!  begin ──▶ pages ──▶ … ──▶ complete: carry, index ──▶ log on disk ──▶ manifest ──▶ garbage
//!   cut      or fold           fsync, name              through the cut    exists
//! ```
//!
//! All of it but the decisions is done in the background. A crash before the manifest leaves a file
//! that nobody names, and it is removed; a crash after it leaves files that nobody needs any more.
//!
//! **Invariant**: a manifest is written after its newest image and the log up to the cut are on disk,
//! and nothing is removed that one of the two newest checkpoints needs, the log behind them included.

mod compaction;
mod from_wal;
mod jobs;
mod prune;
mod restore;
mod rollback;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::Duration;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{
    CheckpointId, CheckpointStrategy, ClusterId, Compression, PAGE_BYTES, PageBytes, PageNumber,
};

use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, FileError, UnreadablePage};
use crate::manifest::{Checkpoint, LogPosition, Manifest};
use crate::options::Options;
use jobs::CompletedFile;
pub(crate) use jobs::run;
pub use prune::{Pruned, prune};
pub use restore::{RecoveryBase, Skipped};
pub(crate) use restore::{load, open};
pub(crate) use rollback::create_segment;

/// Pages that may wait for the disk.
const QUEUED_PAGES_MAX: u64 = 2048;

/// What is to become a checkpoint.
#[derive(Debug, Clone)]
pub struct CheckpointRequest {
    /// The stamp of the newest commit in it.
    pub stamp: Stamp,
    /// What the leader needs beside the pages to go on from there.
    pub state: Vec<u8>,
    /// How the pages come.
    pub strategy: CheckpointStrategy,
    /// See [`Checkpoint::snooped_percent`].
    pub snooped_percent: Option<u8>,
}

/// A page on its way into an image.
pub type CollectedPage = (PageNumber, Arc<PageBytes>);

/// The checkpoints of one store.
pub(crate) struct Checkpoints {
    cluster: ClusterId,
    /// Pages of the heap.
    heap_pages: u64,
    keep: usize,
    compression: Compression,
    manifest: Manifest,
    locations: Arc<RwLock<Locations>>,
    running: Option<ActiveCheckpoint>,
    /// The last one was not taken.
    has_failed: bool,
    /// Jobs that remove garbage, and are not done yet.
    removals: Arc<AtomicU64>,
}

/// A checkpoint that is being taken.
struct ActiveCheckpoint {
    spec: CheckpointSpec,
    state: Vec<u8>,
    sent: u64,
    progress: Arc<JobState>,
    stage: Stage,
}

/// How far it is.
enum Stage {
    /// It takes pages.
    Collecting,
    /// Its image is being completed.
    Completing,
    /// Its image is on disk; the log through the cut need not be.
    AwaitingLog(CompletedFile),
    /// The manifest is being written.
    Publishing,
}

/// What a checkpoint will be called and where it stands.
#[derive(Debug, Clone, Copy)]
struct CheckpointSpec {
    id: CheckpointId,
    stamp: Stamp,
    strategy: CheckpointStrategy,
    snooped_percent: Option<u8>,
    position: LogPosition,
    /// When it began, since 1970.
    started_at: Duration,
}

/// What the background work shares with those who wait for it. They ask often, and take the lock only
/// when there is something to take.
#[derive(Default)]
struct JobState {
    /// Only the background work takes it, for as long as it writes.
    writer: Mutex<Option<CheckpointFileWriter>>,
    /// Pages appended.
    pages: AtomicU64,
    /// A step has failed, and the later ones do nothing.
    has_failed: AtomicBool,
    /// There is an outcome.
    has_outcome: AtomicBool,
    outcome: Mutex<Option<Result<StageResult, CheckpointError>>>,
}

/// A step that the next one waits for.
enum StageResult {
    FileWritten(CompletedFile),
    Published(Manifest),
}

impl JobState {
    fn set_outcome(&self, outcome: Result<StageResult, CheckpointError>) {
        *self.outcome() = Some(outcome);
        self.has_outcome.store(true, Ordering::Release);
    }

    /// The outcome of the last step that has one, once.
    fn take_outcome(&self) -> Option<Result<StageResult, CheckpointError>> {
        if !self.has_outcome.load(Ordering::Acquire) {
            return None;
        }
        self.has_outcome.store(false, Ordering::Relaxed);
        self.outcome().take()
    }

    fn outcome(&self) -> MutexGuard<'_, Option<Result<StageResult, CheckpointError>>> {
        self.outcome
            .lock()
            .expect("nothing panics while it is held")
    }
}

/// Reads pages from the newest images, on any thread.
#[derive(Clone)]
pub struct StoredPages {
    directory: Arc<dyn Directory>,
    locations: Arc<RwLock<Locations>>,
}

impl std::fmt::Debug for StoredPages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoredPages").finish_non_exhaustive()
    }
}

impl StoredPages {
    /// The bytes of `page` as of the newest checkpoint, or `None` if no checkpoint has it.
    ///
    /// # Errors
    /// [`UnreadablePage`] if they are not what was written: see
    /// [`Store::mark_damaged`](crate::Store::mark_damaged).
    pub fn read(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, UnreadablePage> {
        let Some((file_id, entry)) = read_lock(&self.locations).get(page) else {
            return Ok(None);
        };
        let bytes = reader::read_page(&*self.directory, file_id, &entry);
        bytes
            .map(Some)
            .map_err(|source| UnreadablePage { file_id, source })
    }

    /// The pages that there are, ascending.
    #[must_use]
    pub fn pages(&self) -> Vec<PageNumber> {
        read_lock(&self.locations).pages().collect()
    }
}

impl Checkpoints {
    pub(crate) fn new(manifest: Manifest, options: &Options) -> Self {
        Self {
            cluster: manifest.cluster,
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

    /// What there is to start from.
    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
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

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether room is being given back.
    pub(crate) fn is_removing(&self) -> bool {
        self.removals.load(Ordering::Acquire) > 0
    }

    /// Begins a checkpoint at the end of the log, which is at `position`.
    pub(crate) fn begin(
        &mut self,
        disk: &mut impl Disk,
        request: CheckpointRequest,
        position: LogPosition,
    ) -> CheckpointId {
        assert!(self.running.is_none(), "one checkpoint is taken at a time");
        self.manifest.newest_id = self.manifest.newest_id.next();
        let spec = CheckpointSpec {
            id: self.manifest.newest_id,
            stamp: request.stamp,
            strategy: request.strategy,
            snooped_percent: request.snooped_percent,
            position,
            started_at: disk.directory().now(),
        };
        let progress = Arc::<JobState>::default();
        disk.start_job(jobs::create(
            Arc::clone(&progress),
            spec.id,
            self.cluster,
            self.compression,
        ));
        self.running = Some(ActiveCheckpoint {
            spec,
            state: request.state,
            sent: 0,
            progress,
            stage: Stage::Collecting,
        });
        spec.id
    }

    /// How many pages it takes now.
    pub(crate) fn capacity(&self) -> usize {
        let Some(running) = &self.running else {
            return 0;
        };
        if !matches!(running.stage, Stage::Collecting) {
            return 0;
        }
        if running.progress.has_outcome.load(Ordering::Acquire) {
            return 0;
        }
        let appended = running.progress.pages.load(Ordering::Relaxed);
        (QUEUED_PAGES_MAX - (running.sent - appended)) as usize
    }

    /// Takes pages as of the cut.
    pub(crate) fn add(&mut self, disk: &mut impl Disk, pages: Vec<CollectedPage>) {
        let running = self.running.as_mut().expect("a checkpoint is running");
        let is_open = matches!(running.stage, Stage::Collecting);
        assert!(is_open, "the last page was announced");
        running.sent += pages.len() as u64;
        disk.start_job(jobs::append(Arc::clone(&running.progress), pages));
    }

    /// There are no more pages.
    pub(crate) fn finish(&mut self, disk: &mut impl Disk) {
        let running = self.running.as_mut().expect("a checkpoint is running");
        let is_open = matches!(running.stage, Stage::Collecting);
        assert!(is_open, "the last page is announced once");
        running.stage = Stage::Completing;
        let newest = self.manifest.checkpoints.last();
        let wal_start =
            newest.map_or_else(|| LogPosition::segment_start(1), |newest| newest.position);
        disk.start_job(jobs::complete(
            jobs::Completion {
                spec: running.spec,
                state: std::mem::take(&mut running.state),
                manifest: self.manifest.clone(),
                wal_start: (!running.spec.strategy.collects_pages()).then_some(wal_start),
                locations: Arc::clone(&self.locations),
            },
            Arc::clone(&running.progress),
        ));
    }

    /// Goes on with what can go on; returns what became of the running checkpoint, once.
    /// `is_synced` says whether the log is on disk up to a place.
    pub(crate) fn poll(
        &mut self,
        disk: &mut impl Disk,
        is_synced: impl Fn(LogPosition) -> bool,
    ) -> Option<Result<Checkpoint, CheckpointError>> {
        disk.poll_jobs();
        let running = self.running.as_mut()?;
        match running.progress.take_outcome() {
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
            disk.start_job(jobs::publish(
                jobs::Publication {
                    spec: running.spec,
                    file,
                    manifest: self.manifest.clone(),
                    keep: self.keep,
                    locations: Arc::clone(&self.locations),
                },
                Arc::clone(&running.progress),
            ));
        }
        None
    }

    /// Writes down that `image` is damaged, so that no checkpoint made of it is used again.
    pub(crate) fn mark_damaged(
        &mut self,
        disk: &mut impl Disk,
        file_id: CheckpointId,
    ) -> Result<(), FileError> {
        disk.drain();
        let mut manifest = self.manifest.clone();
        let mut files = manifest.files.iter_mut();
        if let Some(record) = files.find(|record| record.id == file_id) {
            record.damaged = true;
        }
        manifest.write(&*disk.directory())?;
        self.manifest = manifest;
        Ok(())
    }

    /// As [`Manifest::first_needed_segment`].
    pub(crate) fn first_needed_segment(&self) -> u64 {
        self.manifest.first_needed_segment()
    }

    /// Removes what no checkpoint needs.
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
    locations.read().expect("nothing panics while it is held")
}
