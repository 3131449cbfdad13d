//! Full verification of checkpoint files.

use std::collections::BTreeSet;

use super::{CheckpointFileInfo, Inspector, Progress};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::error::StoreError;
use crate::manifest::Checkpoint;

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
    Damaged(StoreError),
}

impl Inspector {
    /// Verifies each file of `checkpoints` once, in ascending order of id.
    pub fn verify(
        &self,
        checkpoints: &[&Checkpoint],
        progress: Progress<'_>,
    ) -> Vec<FileVerification> {
        let ids: BTreeSet<_> = checkpoints.iter().flat_map(|it| &it.files).collect();
        let files = self.manifest.files.iter();
        let records: Vec<_> = files.filter(|file| ids.contains(&file.id)).collect();
        let total = records.iter().map(|record| record.pages).sum();
        let mut done = 0;
        let mut results = Vec::new();
        for record in records {
            let opened = CheckpointFile::open(&*self.directory, self.identity.cluster, record);
            let verified =
                opened.and_then(|it| it.verify(&mut |pages| progress(done + pages, total)));
            let is_listed = || self.manifest_satisfies(|it| it.file(record.id).is_some());
            let state = match verified {
                Ok(()) => FileState::Intact,
                Err(StoreError::Missing(_)) if !is_listed() => FileState::Removed,
                Err(error) => FileState::Damaged(error),
            };
            done += record.pages;
            let file = *record;
            results.push(FileVerification { file, state });
        }
        results
    }
}
