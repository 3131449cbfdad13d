//! Read-only access to the checkpoints of a store that a page server may be using. Takes no locks
//! and modifies nothing.
//!
//! The page server replaces its manifest atomically and never modifies a checkpoint file, so the
//! data read is consistent, though possibly stale. The server may remove obsolete checkpoint files
//! at any time. Rereading the manifest distinguishes such a removal from corruption.

mod verify;

use std::sync::Arc;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, PAGE_BYTES, PageBytes, PageNumber};

use crate::checkpoint::{self, Skipped};
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::read_page;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointFileError, InspectError, OpenError};
use crate::identity::Identity;
use crate::manifest::{Checkpoint, FileRecord, Manifest};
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

/// Metadata of one checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointFileInfo {
    /// Id of the file and of the checkpoint that it was written for.
    pub id: CheckpointId,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// Number of pages in the file.
    pub pages: u64,
    /// Whether a page server has marked the file as corrupt.
    pub is_marked_damaged: bool,
}

impl CheckpointFileInfo {
    fn new(record: &FileRecord) -> Self {
        Self {
            id: record.id,
            bytes: record.bytes,
            pages: record.entries,
            is_marked_damaged: record.damaged,
        }
    }
}

impl Inspector {
    /// Opens the store on `disk` for inspection.
    pub fn open(disk: &impl Disk) -> Result<Self, InspectError> {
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
    pub fn checkpoint(&self, id: Option<CheckpointId>) -> Result<&Checkpoint, InspectError> {
        Ok(self.manifest.checkpoint(id)?)
    }

    /// Returns the files that make up `checkpoint`, oldest first.
    #[must_use]
    pub fn files(&self, checkpoint: &Checkpoint) -> Vec<CheckpointFileInfo> {
        let records = self.manifest.files_of(checkpoint);
        records.map(CheckpointFileInfo::new).collect()
    }

    /// Opens the latest checkpoint as a snapshot that stays readable for as long as it is held.
    ///
    /// # Errors
    /// Returns [`InspectError`], for example if there is no checkpoint yet.
    pub fn into_snapshot(self) -> Result<Snapshot, InspectError> {
        let checkpoint = self.checkpoint(None)?;
        let pages = self.identity.heap_bytes / PAGE_BYTES as u64;
        let opened = checkpoint::open(&*self.directory, &self.manifest, checkpoint, pages);
        let (locations, state) = opened.map_err(|error| self.read_error(checkpoint.id, error))?;
        Ok(Snapshot {
            id: checkpoint.id,
            stamp: checkpoint.stamp,
            locations,
            state,
            inspector: self,
        })
    }

    /// Converts a read error of checkpoint `id`, distinguishing concurrent removal from corruption.
    pub(crate) fn read_error(&self, id: CheckpointId, source: CheckpointFileError) -> InspectError {
        let is_missing = matches!(source, CheckpointFileError::Missing { .. });
        if is_missing && !self.manifest_satisfies(|it| it.checkpoint(Some(id)).is_ok()) {
            return InspectError::Removed { id };
        }
        InspectError::Unusable { id, source }
    }

    /// Rereads the manifest and returns whether it satisfies `predicate`.
    fn manifest_satisfies(&self, predicate: impl Fn(&Manifest) -> bool) -> bool {
        let current = checkpoint::load(&*self.directory, self.identity.cluster);
        current.is_ok_and(|(manifest, _)| predicate(&manifest))
    }
}

/// Calls `read` until the result satisfies `is_good` or the attempts are exhausted.
fn retry<T>(
    read: impl Fn() -> Result<T, OpenError>,
    is_good: impl Fn(&T) -> bool,
) -> Result<T, OpenError> {
    let mut found = read();
    for _ in 1..READ_ATTEMPTS {
        if found.as_ref().is_ok_and(&is_good) {
            break;
        }
        found = read();
    }
    found
}

/// An open checkpoint that stays readable even if the page server removes it.
pub struct Snapshot {
    inspector: Inspector,
    id: CheckpointId,
    stamp: Stamp,
    locations: Locations,
    state: Vec<u8>,
}

impl Snapshot {
    /// Size of the heap, in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> u64 {
        self.inspector.heap_bytes()
    }

    /// Returns the stamp of the last record that the snapshot includes.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Returns the serialized leader state.
    #[must_use]
    pub fn state(&self) -> &[u8] {
        &self.state
    }

    /// Returns the numbers of all stored pages in ascending order.
    pub fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.locations.pages()
    }

    /// Returns the contents of `page`, or `None` if it is not stored.
    pub fn page(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, InspectError> {
        let Some((file_id, entry)) = self.locations.get(page) else {
            return Ok(None);
        };
        let bytes = read_page(&*self.inspector.directory, file_id, &entry).map(Some);
        bytes.map_err(|error| self.inspector.read_error(self.id, error))
    }
}
