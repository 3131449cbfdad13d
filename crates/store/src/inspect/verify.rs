//! Reads every byte of the images that checkpoints are made of.

use std::collections::BTreeSet;

use plurix_wire::{CheckpointId, ClusterId};

use super::{CheckpointFileInfo, Inspector, Progress};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::disk::Directory;
use crate::error::CheckpointFileError;
use crate::manifest::{Checkpoint, FileRecord};

/// Pages that are read before somebody is told.
const PROGRESS_INTERVAL_PAGES: usize = 256;

/// What was found of an image.
#[derive(Debug)]
pub struct FileVerification {
    /// The image.
    pub file: CheckpointFileInfo,
    /// How it is.
    pub state: FileState,
}

/// How an image is.
#[derive(Debug)]
pub enum FileState {
    /// Every byte is what was written.
    Intact,
    /// It is not needed any more, and was removed meanwhile.
    Removed,
    /// It is not what was written.
    Damaged(CheckpointFileError),
}

impl Inspector {
    /// Reads all images of these checkpoints, each once, in ascending order.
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

/// Reads every byte of an image, and tells how many of its pages were read.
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
