//! Takes the heap back to an earlier checkpoint: a new entry at the end of the manifest that repeats
//! it, and a log that begins anew behind that.
//!
//! ```text
//!   before   1 ── 2 ── 3 ── 4 ── log        after   1 ── 2 ── 3 ── 4    abandoned, but for 2
//!                 │                                      └──────────── 5 ── new log
//! ```
//!
//! The order bears a crash at any moment: a spare segment, an image without pages and a generation
//! that is due change nothing of the heap, and the manifest makes all of it so. It is written into
//! both files, so that no damage to one of them alone leads back to what was abandoned.
//!
//! **Invariant**: the log of an abandoned line is never continued. What it had beyond its newest
//! checkpoint is gone; its checkpoints stay until retention drops them, and one may go back to them.

use plurix_wire::CheckpointId;

use super::{Checkpoints, jobs, open};
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::read_page;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, CheckpointFileError, RestoreError};
use crate::manifest::{Checkpoint, FileRecord, LogPosition, Manifest, Origin};
use crate::segment;
use crate::wal::SegmentConfig;

/// A way back that is prepared, and changes nothing until it is taken.
pub(crate) struct PreparedRollback {
    /// The checkpoint that will begin the new line.
    pub(crate) checkpoint: Checkpoint,
    file: FileRecord,
}

impl Checkpoints {
    /// Prepares to go back to checkpoint `to`, or the newest; all of it is read and checked first.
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
        verify(&*directory, &locations).map_err(unusable)?;
        let position = create_segment(disk, &self.manifest, config)?;
        let id = self.manifest.newest_id.next();
        let started_at = directory.now();
        // An image that holds the leader's state and no page.
        let (cluster, compression, stamp) = (self.cluster, self.compression, target.stamp);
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

    /// Makes it so.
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

/// Reads every page.
pub(crate) fn verify(
    directory: &dyn Directory,
    locations: &Locations,
) -> Result<(), CheckpointFileError> {
    let mut pages = locations.pages().filter_map(|page| locations.get(page));
    pages.try_for_each(|(file_id, entry)| read_page(directory, file_id, &entry).map(drop))
}

/// Creates the segment in which a log will begin that leads on from no other; returns its first
/// position. Until somebody begins it, it is a spare one like others.
pub(crate) fn create_segment(
    disk: &mut impl Disk,
    manifest: &Manifest,
    config: &SegmentConfig,
) -> Result<LogPosition, CheckpointError> {
    let directory = disk.directory();
    let listed = directory.list(segment::DIRECTORY)?;
    let existing = listed.iter().filter_map(|entry| segment::index_of(entry));
    let checkpoints = manifest.checkpoints.iter();
    let referenced = checkpoints.map(|checkpoint| checkpoint.position.segment);
    let index = existing.chain(referenced).max().unwrap_or(0) + 1;
    let created = disk.create(config.segment(index));
    created.map_err(|error| directory.file_error("create", &segment::name(index), error))?;
    Ok(LogPosition::segment_start(index))
}
