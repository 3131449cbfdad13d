//! Read-only access to the checkpoints of a store that a page server may be using. Takes no locks
//! and modifies nothing.
//!
//! The page server replaces its manifest atomically and never modifies a checkpoint file, so the
//! data read is consistent, though possibly stale. The server may remove obsolete checkpoint files
//! at any time. Rereading the manifest distinguishes such a removal from corruption.

mod verify;

use std::sync::Arc;

use plurix_wire::{CheckpointId, ClusterId};

use crate::checkpoint::{self, Skipped};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::StoreError;
use crate::identity::Identity;
use crate::manifest::{Checkpoint, CheckpointFileInfo, Manifest};
pub use verify::{FileState, FileVerification};

/// Number of attempts to read a file. A file that is replaced during a read appears corrupt until
/// it is read again.
const READ_ATTEMPTS: u32 = 5;

/// Progress callback of a long operation. Receives the completed and the total number of pages.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// A read-only view of a store's checkpoints as of the time it was opened.
#[derive(Clone)]
pub struct Inspector {
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) identity: Identity,
    pub(crate) manifest: Manifest,
    skipped: Vec<Skipped>,
}

impl Inspector {
    /// Opens the store on `disk` for inspection.
    pub fn open(disk: &impl Disk) -> Result<Self, StoreError> {
        let directory = disk.directory();
        directory::check_existing(&*directory)?;
        let identity = retry(|| directory::read_identity(&*directory), |_| true)?;
        let (manifest, skipped) = retry(
            || checkpoint::load(&*directory, identity.cluster),
            |(_, skipped)| skipped.is_empty(),
        )?;
        Ok(Self {
            directory,
            identity,
            manifest,
            skipped,
        })
    }

    /// Returns the cluster that the store belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Size of the heap, in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> u64 {
        self.identity.heap_bytes
    }

    /// Returns the checkpoints, oldest first.
    #[must_use]
    pub fn checkpoints(&self) -> &[Checkpoint] {
        &self.manifest.checkpoints
    }

    /// Returns the manifests that could not be read, with the reasons.
    #[must_use]
    pub fn skipped(&self) -> &[Skipped] {
        &self.skipped
    }

    /// Returns checkpoint `id`, or the latest checkpoint if `id` is `None`.
    pub fn checkpoint(&self, id: Option<CheckpointId>) -> Result<&Checkpoint, StoreError> {
        self.manifest.checkpoint(id)
    }

    /// Returns the files that make up `checkpoint`, oldest first.
    #[must_use]
    pub fn files(&self, checkpoint: &Checkpoint) -> Vec<CheckpointFileInfo> {
        self.manifest.files_of(checkpoint).copied().collect()
    }

    /// Reads the leader state of checkpoint `id`.
    pub fn state(&self, id: CheckpointId) -> Result<Vec<u8>, StoreError> {
        let record = self.manifest.file(self.checkpoint(Some(id))?.id);
        let record = record.ok_or(StoreError::Removed(id))?;
        let file = CheckpointFile::open(&*self.directory, self.cluster(), record);
        let state = file.and_then(|file| file.state());
        state.map_err(|error| self.read_error(id, error))
    }

    /// Converts a read error of checkpoint `id`, distinguishing concurrent removal from corruption.
    pub(crate) fn read_error(&self, id: CheckpointId, source: StoreError) -> StoreError {
        let is_missing = matches!(source, StoreError::Missing(_));
        if is_missing && !self.manifest_satisfies(|it| it.checkpoint(Some(id)).is_ok()) {
            return StoreError::Removed(id);
        }
        StoreError::Unusable {
            id,
            reason: source.to_string(),
        }
    }

    /// Rereads the manifest and returns whether it satisfies `predicate`.
    fn manifest_satisfies(&self, predicate: impl Fn(&Manifest) -> bool) -> bool {
        let current = checkpoint::load(&*self.directory, self.identity.cluster);
        current.is_ok_and(|(manifest, _)| predicate(&manifest))
    }
}

/// Calls `read` until the result satisfies `is_good` or the attempts are exhausted.
fn retry<T>(
    read: impl Fn() -> Result<T, StoreError>,
    is_good: impl Fn(&T) -> bool,
) -> Result<T, StoreError> {
    let mut found = read();
    for _ in 1..READ_ATTEMPTS {
        if found.as_ref().is_ok_and(&is_good) {
            break;
        }
        found = read();
    }
    found
}
