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
//! **Invariant**: the WAL of an abandoned history is never continued, and its commits after its
//! latest checkpoint are lost. Its checkpoints remain valid rollback targets until retention drops
//! them.

use plurix_wire::CheckpointId;

use super::{Checkpoints, jobs, open};
use crate::checkpoint_file::reader::read_page;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::Disk;
use crate::error::{CheckpointError, RestoreError};
use crate::manifest::{Checkpoint, FileRecord, LogPosition, Manifest, Origin};
use crate::segment;
use crate::wal::SegmentConfig;

/// A prepared rollback, which has no effect until it is committed.
pub(crate) struct PreparedRollback {
    /// The checkpoint at which the new history starts.
    pub(crate) checkpoint: Checkpoint,
    pub(super) file: FileRecord,
}

impl Checkpoints {
    /// Prepares a rollback to checkpoint `to`, or to the latest one. Verifies all of its pages
    /// first.
    pub(crate) fn prepare_rollback(
        &self,
        disk: &mut impl Disk,
        to: Option<CheckpointId>,
        config: &SegmentConfig,
    ) -> Result<PreparedRollback, RestoreError> {
        let directory = disk.directory();
        let target = self.manifest.checkpoint(to)?;
        let unusable = |source| RestoreError::Unusable {
            id: target.id,
            source,
        };
        let opened = open(&*directory, &self.manifest, target, self.heap_pages);
        let (locations, state) = opened.map_err(unusable)?;
        for (file_id, entry) in locations.pages().filter_map(|page| locations.get(page)) {
            read_page(&*directory, file_id, &entry).map_err(unusable)?;
        }
        let position = create_segment(disk, &self.manifest, config)?;
        let id = self.manifest.newest_id.next();
        let started_at = directory.now();
        // The new checkpoint file holds the leader's state but no pages.
        let (cluster, compression, stamp) = (self.manifest.cluster, self.compression, target.stamp);
        let written = jobs::run(disk, move |files| {
            let mut writer = CheckpointFileWriter::create(files, id, cluster, compression)?;
            let written = writer.complete(files, stamp, &state)?;
            writer.finish(files)?;
            Ok(written)
        })?;
        let now = directory.now();
        let file = written.record;
        let mut file_ids = target.files.clone();
        file_ids.push(id);
        let checkpoint = Checkpoint {
            id,
            origin: Origin::Restored,
            taken_at_ms: now.as_millis() as u64,
            duration_us: now.saturating_sub(started_at).as_micros() as u64,
            changed: 0,
            compacted: 0,
            bytes: file.bytes,
            files: file_ids,
            position,
            ..*target
        };
        Ok(PreparedRollback { checkpoint, file })
    }

    /// Commits a prepared rollback by writing the manifest.
    pub(crate) fn commit_rollback(
        &mut self,
        disk: &mut impl Disk,
        rollback: PreparedRollback,
    ) -> Result<Checkpoint, RestoreError> {
        let mut manifest = self.manifest.clone();
        manifest.newest_id = rollback.checkpoint.id;
        manifest.files.push(rollback.file);
        manifest.checkpoints.push(rollback.checkpoint.clone());
        manifest.retain_newest(self.keep);
        let written = manifest.write_both(&*disk.directory());
        written.map_err(CheckpointError::from)?;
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
    config: &SegmentConfig,
) -> Result<LogPosition, CheckpointError> {
    let directory = disk.directory();
    let existing = segment::list(&*directory)?.into_iter();
    let checkpoints = manifest.checkpoints.iter();
    let referenced = checkpoints.map(|checkpoint| checkpoint.position.segment);
    let index = existing.chain(referenced).max().unwrap_or(0) + 1;
    let created = disk.create(config.segment(index));
    created.map_err(|error| directory.file_error("create", &segment::name(index), error))?;
    Ok(LogPosition::segment_start(index))
}
