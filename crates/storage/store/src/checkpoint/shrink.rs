//! Reduces a store to the live pages of its latest checkpoint.
//!
//! This is a [rollback](super::rollback) whose new file has all pages, and whose manifest retains
//! no other checkpoint. It is crash-safe for the same reasons.

use super::{Checkpoints, PreparedRollback, create_segment, jobs, open};
use crate::checkpoint_file::reader::read_page;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::Disk;
use crate::error::{CheckpointError, RestoreError};
use crate::manifest::{Checkpoint, Origin};
use crate::wal::SegmentConfig;

/// Size of the first segment of the new WAL. Later segments have the usual size.
const SEGMENT_BYTES: u64 = 256 << 10;

impl Checkpoints {
    /// Prepares a rollback to a self-contained copy of the latest checkpoint.
    pub(crate) fn prepare_shrink(
        &mut self,
        disk: &mut impl Disk,
        mut config: SegmentConfig,
    ) -> Result<PreparedRollback, RestoreError> {
        let (directory, target) = (disk.directory(), self.manifest.checkpoint(None)?);
        let opened = open(&*directory, &self.manifest, target, self.heap_pages);
        let (locations, state) = opened.map_err(CheckpointError::from)?;
        let (id, cluster) = (self.manifest.newest_id.next(), self.manifest.cluster);
        let (compression, stamp) = (self.compression, target.stamp);
        let file = jobs::run(disk, move |files| {
            let mut writer = CheckpointFileWriter::create(files, id, cluster, compression)?;
            for (file, entry) in locations.pages().filter_map(|page| locations.get(page)) {
                writer.write_page(files, entry.page, &*read_page(&*directory, file, &entry)?)?;
            }
            let written = writer.complete(files, stamp, &state)?;
            writer.finish(files)?;
            Ok(written.record)
        })?;
        (config.segment_bytes, self.keep) = (SEGMENT_BYTES, 1);
        let checkpoint = Checkpoint {
            id,
            origin: Origin::Restored,
            changed: 0,
            compacted: file.entries,
            bytes: file.bytes,
            files: vec![id],
            position: create_segment(disk, &self.manifest, &config)?,
            ..*target
        };
        Ok(PreparedRollback { checkpoint, file })
    }
}
