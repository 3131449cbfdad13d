//! Exports a checkpoint as one self-contained file.

use std::path::Path;
use std::sync::Arc;

use plurix_wire::{CheckpointId, Compression};

use super::header::ExportHeader;
use super::shards::{ENTRY_BYTES, ShardEntry, ShardSource};
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::{Directory as _, Files as _};
use crate::error::InspectError;
use crate::inspect::{Inspector, Progress};
use crate::manifest::Checkpoint;
use crate::real::{RealDirectory, RealFiles};

/// Number of pages written between progress reports.
const PROGRESS_INTERVAL_PAGES: u64 = 256;

/// Options for exporting a checkpoint.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExportOptions {
    /// Compression of the exported pages.
    pub compression: Compression,
    /// Whether to replace an existing output file.
    pub overwrite: bool,
}

/// Result of an export.
#[derive(Debug, Clone)]
pub struct Exported {
    /// The checkpoint as recorded in the store.
    pub checkpoint: Checkpoint,
    /// Length of the exported file in bytes.
    pub bytes: u64,
}

impl Inspector {
    /// Atomically writes checkpoint `id`, or the latest checkpoint, to `file`, together with the
    /// shards of its team checkpoints, which are read from `shards`.
    pub fn export(
        &self,
        id: Option<CheckpointId>,
        file: &Path,
        options: ExportOptions,
        shards: &mut dyn ShardSource,
        progress: Progress<'_>,
    ) -> Result<Exported, InspectError> {
        let bad_name = || InspectError::BadName {
            file: file.to_owned(),
        };
        let name = file.file_name().and_then(|name| name.to_str());
        let name = name.filter(|_| !file.is_dir()).ok_or_else(bad_name)?;
        let check_not_exists = || match file.try_exists() {
            Ok(true) if !options.overwrite => Err(InspectError::Exists {
                file: file.to_owned(),
            }),
            _ => Ok(()),
        };
        check_not_exists()?;
        let checkpoint = self.checkpoint(id)?;
        let source = self.open_checkpoint(checkpoint)?;
        let required = self.shards(checkpoint.id, shards)?;
        shards.pin(&required)?;
        let directory = RealDirectory::new(file.parent().unwrap_or(Path::new("")));
        let directory = Arc::new(directory);
        let files = RealFiles::new(Arc::clone(&directory));
        let files = &mut files.map_err(|error| directory.file_error("write", name, error))?;
        let mut write = || -> Result<u64, InspectError> {
            let failed = |error| directory.file_error("write", name, error);
            files.create(name).map_err(failed)?;
            let mut shard_bytes = 0;
            for &shard in &required {
                let copy = shards.open(shard)?;
                let bytes = copy.remaining();
                let entry = ShardEntry { shard, bytes }.encode();
                files.append(&entry).map_err(failed)?;
                copy.copy(|chunk| files.append(chunk)).map_err(failed)?;
                shard_bytes += ENTRY_BYTES as u64 + bytes;
            }
            let header = ExportHeader::new(&self.identity, checkpoint).encode();
            let (ids, compression) = ((checkpoint.id, self.cluster()), options.compression);
            let mut writer =
                CheckpointFileWriter::append_to_open_file(files, name, &header, ids, compression)?;
            let total = source.locations.len();
            for (page, done) in source.pages().zip(1..) {
                let bytes = source.page(page)?.expect("the entry was listed");
                writer.write_page(files, page, &bytes)?;
                if done % PROGRESS_INTERVAL_PAGES == 0 || done == total {
                    progress(done, total);
                }
            }
            let written = writer.complete(files, checkpoint.stamp, source.state())?;
            check_not_exists()?;
            writer.finish(files)?;
            Ok(shard_bytes + written.record.bytes)
        };
        let bytes = write().inspect_err(|_| files.abort())?;
        let checkpoint = checkpoint.clone();
        Ok(Exported { checkpoint, bytes })
    }
}
