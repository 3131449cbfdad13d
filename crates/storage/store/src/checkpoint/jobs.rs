//! The background jobs that perform the stages of a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::sync::{Arc, RwLock};

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CheckpointId, ClusterId, Compression};

use super::{ActiveCheckpoint, CheckpointSpec, CollectedPage, JobState, StageResult};
use super::{compaction, from_wal, read_lock};
use crate::checkpoint_file::format as file_format;
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::writer::{CheckpointFileWriter, WrittenFile};
use crate::disk::{Disk, Files, Job};
use crate::error::StoreError;
use crate::manifest::{Checkpoint, LogPosition, Manifest, Origin};
use crate::segment;

/// Number of page locations updated per acquisition of the write lock, so that readers can
/// interleave.
const LOCATIONS_PER_LOCK: usize = 256;

/// Returns a job that creates the checkpoint file.
pub(super) fn create(
    progress: &Arc<JobState>,
    id: CheckpointId,
    cluster: ClusterId,
    compression: Compression,
) -> Job {
    guarded_job(progress, move |files, progress| {
        let (name, header) = (file_format::name(id), file_format::Header { id, cluster });
        let writer = CheckpointFileWriter::create(files, &name, header, compression)?;
        *progress.writer.lock().expect("no job panicked") = Some(writer);
        Ok(())
    })
}

/// Returns a job that appends `pages` to the checkpoint file.
pub(super) fn append(progress: &Arc<JobState>, pages: Vec<CollectedPage>) -> Job {
    guarded_job(progress, move |files, progress| {
        let mut writer = progress.writer.lock().expect("no job panicked");
        let writer = writer.as_mut().expect("the checkpoint file was created");
        for (page, bytes) in &pages {
            writer.write_page(files, *page, bytes)?;
        }
        let appended = pages.len() as u64;
        progress.pages.fetch_add(appended, Ordering::Relaxed);
        Ok(())
    })
}

/// A fully written checkpoint file.
pub(super) struct CompletedFile {
    written: WrittenFile,
    changed: u64,
    compacted: u64,
    /// The writer of the file, if it has not been synced yet. Set only in mutation tests, by the
    /// deliberate bug `ManifestBeforeFsync`.
    unsynced_writer: Option<CheckpointFileWriter>,
}

/// Returns a job that compacts, completes and syncs the checkpoint file. `manifest` does not list
/// the `running` checkpoint yet.
pub(super) fn complete(
    running: &mut ActiveCheckpoint,
    manifest: Manifest,
    locations: Arc<RwLock<Locations>>,
) -> Job {
    let (spec, state) = (running.spec, std::mem::take(&mut running.state));
    guarded_job(&running.progress, move |files, progress| {
        let writer = progress.writer.lock().expect("no job panicked").take();
        let mut writer = writer.expect("the checkpoint file was created");
        let changed = if spec.strategy.collects_pages() {
            writer.sorted_entries().len() as u64
        } else {
            let previous = manifest.checkpoints.last();
            let from = previous.map_or(LogPosition::segment_start(1), |it| it.position);
            from_wal::write_changed_pages(files, &mut writer, from, spec.position, &locations)?
        };
        let compacted = compaction::compact(files, &mut writer, &manifest, &locations)?;
        let written = writer.complete(files, spec.stamp, &state)?;
        let defer_sync = mutant::triggers(Mutant::ManifestBeforeFsync);
        if !defer_sync {
            writer.finish(files)?;
        }
        progress.set_outcome(Ok(StageResult::FileWritten(CompletedFile {
            written,
            changed,
            compacted,
            unsynced_writer: defer_sync.then_some(writer),
        })));
        Ok(())
    })
}

/// Returns a job that commits the `running` checkpoint by adding it to `manifest`, and then updates
/// the page locations. The new manifest retains the latest `keep` checkpoints.
pub(super) fn publish(
    running: &ActiveCheckpoint,
    file: CompletedFile,
    mut manifest: Manifest,
    keep: usize,
    locations: Arc<RwLock<Locations>>,
) -> Job {
    let spec = running.spec;
    guarded_job(&running.progress, move |files, progress| {
        let checkpoint = build_checkpoint(files, &spec, &file, &locations);
        let written = &file.written;
        manifest.files.push(written.record);
        manifest.checkpoints.push(checkpoint);
        manifest.retain_newest(keep);
        manifest.write(&*files.directory())?;
        if let Some(writer) = &file.unsynced_writer {
            writer.finish(files)?;
        }
        for entries in written.entries.chunks(LOCATIONS_PER_LOCK) {
            let mut locations = locations.write().expect("the lock is not poisoned");
            for entry in entries {
                locations.set(spec.id, entry);
            }
        }
        progress.set_outcome(Ok(StageResult::Published(manifest)));
        Ok(())
    })
}

/// Wraps `work` in a job that is skipped if an earlier job failed, and that reports its own
/// failure.
fn guarded_job(
    progress: &Arc<JobState>,
    work: impl FnOnce(&mut dyn Files, &JobState) -> Result<(), StoreError> + Send + 'static,
) -> Job {
    let progress = Arc::clone(progress);
    Box::new(move |files| {
        if progress.has_failed.load(Ordering::Relaxed) {
            return;
        }
        if let Err(error) = work(files, &progress) {
            files.abort();
            progress.has_failed.store(true, Ordering::Relaxed);
            progress.set_outcome(Err(error));
        }
    })
}

/// Runs `work` as a background job and waits for it. Removes the unfinished file on failure.
pub(crate) fn run<T: Send + 'static>(
    disk: &mut impl Disk,
    work: impl FnOnce(&mut dyn Files) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let (sender, receiver) = channel();
    disk.start_job(Box::new(move |files| {
        let done = work(files);
        if done.is_err() {
            files.abort();
        }
        sender.send(done).expect("the caller is waiting");
    }));
    disk.drain();
    receiver.recv().expect("the job has finished")
}

/// Builds the manifest entry for the checkpoint whose file has just been written.
fn build_checkpoint(
    files: &dyn Files,
    spec: &CheckpointSpec,
    file: &CompletedFile,
    locations: &RwLock<Locations>,
) -> Checkpoint {
    let (written, locations) = (&file.written, read_lock(locations));
    let mut replaced = BTreeMap::<CheckpointId, u64>::new();
    let entries = written.entries.iter();
    for (file_id, _) in entries.filter_map(|entry| locations.get(entry.page)) {
        *replaced.entry(file_id).or_default() += 1;
    }
    let pages = locations.len() + written.entries.len() as u64 - replaced.values().sum::<u64>();
    let is_needed = |id: &CheckpointId| Some(&locations.live_in(*id).pages) != replaced.get(id);
    let mut file_ids: Vec<_> = locations.file_ids().filter(is_needed).collect();
    file_ids.push(spec.id);
    let now = files.directory().now();
    Checkpoint {
        id: spec.id,
        stamp: spec.stamp,
        origin: Origin::Taken(spec.strategy),
        taken_at_ms: now.as_millis() as u64,
        duration_us: now.saturating_sub(spec.started_at).as_micros() as u64,
        pages,
        changed: file.changed,
        compacted: file.compacted,
        snooped_percent: spec.snooped_percent,
        bytes: written.record.bytes,
        files: file_ids,
        position: spec.position,
    }
}

/// Returns a job that removes the checkpoint files and WAL segments that `manifest` does not need.
/// Failed removals are retried after the next checkpoint.
pub(super) fn remove_garbage(manifest: &Manifest) -> Job {
    let needed: BTreeSet<_> = manifest.files.iter().map(|file| file.id).collect();
    let first_needed = manifest.first_needed_segment();
    Box::new(move |files| {
        let files = files.directory();
        let names = files.list(file_format::DIRECTORY).unwrap_or_default();
        let file_ids = names.iter().filter_map(|name| file_format::id_of(name));
        for id in file_ids.filter(|id| !needed.contains(id)) {
            let _ = files.remove(&file_format::name(id));
        }
        // Remove the oldest segment first, so that the remaining segments have no gap.
        for index in segment::list(&*files).unwrap_or_default() {
            if index >= first_needed || files.remove(&segment::name(index)).is_err() {
                break;
            }
        }
    })
}
