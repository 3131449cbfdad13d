//! Full verification of checkpoint files.

use std::collections::BTreeSet;

use plurix_wire::{CheckpointId, ClusterId};

use super::{CheckpointFileInfo, Inspector, Progress};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::disk::Directory;
use crate::error::CheckpointFileError;
use crate::manifest::{Checkpoint, FileRecord};

/// Number of pages read between progress reports.
const PROGRESS_INTERVAL_PAGES: usize = 256;

/// Result of verifying one checkpoint file.
#[derive(Debug)]
pub struct FileVerification {
    /// The verified file.
    pub file: CheckpointFileInfo,
    /// The condition of the file.
    pub state: FileState,
}

/// Condition of a checkpoint file.
#[derive(Debug)]
pub enum FileState {
    /// All checksums match.
    Intact,
    /// The file became obsolete and was removed concurrently.
    Removed,
    /// The file is missing or corrupt.
    Damaged(CheckpointFileError),
}

impl Inspector {
    /// Verifies each file of `checkpoints` once, in ascending order of id.
    pub fn verify(
        &self,
        checkpoints: &[&Checkpoint],
        progress: Progress<'_>,
    ) -> Vec<FileVerification> {
        let ids: BTreeSet<CheckpointId> = checkpoints
            .iter()
            .flat_map(|checkpoint| checkpoint.files.iter().copied())
            .collect();
        let records: Vec<_> = ids
            .into_iter()
            .filter_map(|id| self.manifest.file(id))
            .collect();
        let total = records.iter().map(|record| record.entries).sum();
        let mut done = 0;
        let mut results = Vec::new();
        for record in records {
            let mut report_progress = |pages: u64| progress(done + pages, total);
            let cluster = self.identity.cluster;
            let state = match verify_file(&*self.directory, cluster, record, &mut report_progress) {
                Ok(()) => FileState::Intact,
                Err(CheckpointFileError::Missing { .. })
                    if !self
                        .check_current_manifest(|current| current.file(record.id).is_some()) =>
                {
                    FileState::Removed
                }
                Err(error) => FileState::Damaged(error),
            };
            done += record.entries;
            results.push(FileVerification {
                file: CheckpointFileInfo {
                    id: record.id,
                    bytes: record.bytes,
                    pages: record.entries,
                    is_marked_damaged: record.damaged,
                },
                state,
            });
        }
        results
    }
}

/// Reads and verifies an entire checkpoint file, periodically reporting the number of pages read.
pub(crate) fn verify_file(
    directory: &dyn Directory,
    cluster: ClusterId,
    record: &FileRecord,
    report_progress: &mut dyn FnMut(u64),
) -> Result<(), CheckpointFileError> {
    let file = CheckpointFile::open(directory, cluster, record)?;
    file.verify_tail()?;
    let mut done = 0;
    file.visit_index(|entries| {
        for entries in entries.chunks(PROGRESS_INTERVAL_PAGES) {
            for entry in entries {
                file.page(entry)?;
            }
            done += entries.len() as u64;
            report_progress(done);
        }
        Ok(())
    })
}
