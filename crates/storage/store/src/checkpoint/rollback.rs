//! Rolls the heap back to an earlier checkpoint by appending a duplicate of that checkpoint to the
//! manifest and starting a new WAL after it.
//!
//! ```text
//!   before   1 ── 2 ── 3 ── 4 ── WAL        after   1 ── 2 ── 3 ── 4    3 and 4 are abandoned
//!                                                        └──────────── 5 ── new WAL
//! ```
//!
//! The order of operations is crash-safe. Creating a spare segment, writing a checkpoint file
//! without pages and recording a pending generation leave the heap unchanged, and the manifest
//! write commits the rollback. Both manifest files are written, so corruption of one cannot revive
//! the abandoned history.
//!
//! A rollback can also *shrink* the store. The new file then has all pages, and the manifest
//! retains no other checkpoint.
//!
//! **Invariant**: the WAL of an abandoned history is never continued, and its commits after its
//! latest checkpoint are lost. Its checkpoints remain valid rollback targets until retention drops
//! them.

use plurix_wire::CheckpointId;

use super::{Checkpoints, jobs, open};
use crate::checkpoint_file::format::{self, Header};
use crate::checkpoint_file::reader::read_page;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::manifest::{Checkpoint, CheckpointFileInfo, LogPosition, Manifest, Origin};
use crate::options::Options;
use crate::segment;

/// A prepared rollback, which has no effect until it is committed.
pub(crate) struct PreparedRollback {
    /// The checkpoint at which the new history starts.
    checkpoint: Checkpoint,
    file: CheckpointFileInfo,
    /// Number of checkpoints to retain.
    keep: usize,
}

impl Checkpoints {
    /// Prepares a rollback to checkpoint `to`, or to the latest one. Verifies all of its pages
    /// first, and copies them if `shrink` is set.
    pub(crate) fn prepare_rollback(
        &self,
        disk: &mut impl Disk,
        to: Option<CheckpointId>,
        options: &Options,
        shrink: bool,
    ) -> Result<PreparedRollback, StoreError> {
        let directory = disk.directory();
        let target = self.manifest.checkpoint(to)?;
        let (target_id, stamp, compression) = (target.id, target.stamp, self.compression);
        let unusable = move |error: StoreError| StoreError::Unusable {
            id: target_id,
            reason: error.to_string(),
        };
        let opened = open(&*directory, &self.manifest, target, self.heap_pages);
        let (locations, state) = opened.map_err(unusable)?;
        let (id, cluster) = (self.manifest.newest_id.next(), self.manifest.cluster);
        let started_at = directory.now();
        let file = jobs::run(disk, move |files| {
            let (name, header) = (format::name(id), Header { id, cluster });
            let mut writer = CheckpointFileWriter::create(files, &name, header, compression)?;
            for (file_id, entry) in locations.pages().filter_map(|page| locations.get(page)) {
                let bytes = read_page(&*files.directory(), file_id, &entry).map_err(unusable)?;
                if shrink {
                    writer.write_page(files, entry.page, &bytes)?;
                }
            }
            let written = writer.complete(files, stamp, &state)?;
            writer.finish(files)?;
            Ok(written.record)
        })?;
        let position = create_segment(disk, &self.manifest, options)?;
        let now = directory.now();
        let (older_files, keep) = if shrink {
            (&[][..], 1)
        } else {
            (&target.files[..], self.keep)
        };
        let checkpoint = Checkpoint {
            id,
            origin: Origin::Restored,
            taken_at_ms: now.as_millis() as u64,
            duration_us: now.saturating_sub(started_at).as_micros() as u64,
            changed: 0,
            compacted: file.pages,
            bytes: file.bytes,
            files: [older_files, &[id]].concat(),
            position,
            ..*target
        };
        Ok(PreparedRollback {
            checkpoint,
            file,
            keep,
        })
    }

    /// Commits a prepared rollback by writing the manifest.
    pub(crate) fn commit_rollback(
        &mut self,
        disk: &mut impl Disk,
        rollback: PreparedRollback,
    ) -> Result<Checkpoint, StoreError> {
        let mut manifest = self.manifest.clone();
        manifest.newest_id = rollback.checkpoint.id;
        manifest.files.push(rollback.file);
        manifest.checkpoints.push(rollback.checkpoint.clone());
        manifest.retain_newest(rollback.keep);
        manifest.write_both(&*disk.directory())?;
        self.manifest = manifest;
        self.remove_garbage(disk);
        Ok(rollback.checkpoint)
    }
}

/// Creates the first segment of a new WAL that does not continue the existing one, and returns its
/// start position. The segment is an ordinary spare until its start marker is written.
pub(crate) fn create_segment(
    disk: &mut impl Disk,
    manifest: &Manifest,
    options: &Options,
) -> Result<LogPosition, StoreError> {
    let directory = disk.directory();
    let existing = segment::list(&*directory)?.into_iter();
    let checkpoints = manifest.checkpoints.iter();
    let referenced = checkpoints.map(|checkpoint| checkpoint.position.segment);
    let index = existing.chain(referenced).max().unwrap_or(0) + 1;
    let created = disk.create(options.segment(index));
    created.map_err(|error| directory.file_error("create", &segment::name(index), error))?;
    Ok(LogPosition::segment_start(index))
}
