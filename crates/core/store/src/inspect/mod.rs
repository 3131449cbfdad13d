//! Read-only access to the checkpoints of a store that a page server may be using. Takes no locks
//! and modifies nothing.
//!
//! The page server replaces its manifest atomically and never modifies a checkpoint file, so the
//! data read is consistent, though possibly stale. The server may remove obsolete checkpoint files
//! at any time. Rereading the manifest distinguishes such a removal from damage.

mod diff;
mod verify;

use std::sync::Arc;

use plurix_wire::PAGE_BYTES;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, PageBytes, PageNumber};

use crate::checkpoint::{self, Skipped};
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::read_page;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointFileError, InspectError, OpenError};
use crate::identity::Identity;
use crate::manifest::{Checkpoint, Manifest};
pub use diff::{CheckpointDiff, PageDiff};
pub(crate) use verify::verify_file;
pub use verify::{FileState, FileVerification};

/// Number of attempts to read a file. A file that is replaced during a read appears damaged until
/// it is read again.
const READ_ATTEMPTS: u32 = 5;

/// Progress callback of a long operation. Receives the completed and the total number of pages.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// A read-only view of a store's checkpoints as of the time it was opened.
pub struct Inspector {
    directory: Arc<dyn Directory>,
    identity: Identity,
    manifest: Manifest,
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
    /// Whether a page server has marked the file as damaged.
    pub is_marked_damaged: bool,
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

    /// Returns checkpoint `id`, or the newest checkpoint if `id` is `None`.
    pub fn checkpoint(&self, id: Option<CheckpointId>) -> Result<&Checkpoint, InspectError> {
        Ok(self.manifest.checkpoint(id)?)
    }

    /// Returns the files that make up `checkpoint`, oldest first.
    #[must_use]
    pub fn files(&self, checkpoint: &Checkpoint) -> Vec<CheckpointFileInfo> {
        let records = checkpoint.files.iter();
        let records = records.filter_map(|id| self.manifest.file(*id));
        let files = records.map(|record| CheckpointFileInfo {
            id: record.id,
            bytes: record.bytes,
            pages: record.entries,
            is_marked_damaged: record.damaged,
        });
        files.collect()
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(crate) fn directory(&self) -> &dyn Directory {
        &*self.directory
    }

    /// Loads the page locations and the leader's state of `checkpoint`. Its pages then remain
    /// readable even if the page server removes its files.
    pub(crate) fn open_checkpoint(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<OpenCheckpoint<'_>, InspectError> {
        let pages = self.identity.heap_bytes / PAGE_BYTES as u64;
        let opened = checkpoint::open(&*self.directory, &self.manifest, checkpoint, pages);
        let (locations, state) = opened.map_err(|error| self.read_error(checkpoint.id, error))?;
        Ok(OpenCheckpoint {
            inspector: self,
            id: checkpoint.id,
            locations,
            state,
        })
    }

    /// Opens the newest checkpoint as a snapshot that stays readable for as long as it is held.
    ///
    /// # Errors
    /// Returns [`InspectError`], for example if there is no checkpoint yet.
    pub fn into_snapshot(self) -> Result<Snapshot, InspectError> {
        let newest = self.checkpoint(None)?;
        let (id, stamp) = (newest.id, newest.stamp);
        let OpenCheckpoint {
            locations, state, ..
        } = self.open_checkpoint(newest)?;
        Ok(Snapshot {
            id,
            stamp,
            locations,
            state,
            inspector: self,
        })
    }

    fn page(
        &self,
        id: CheckpointId,
        locations: &Locations,
        page: PageNumber,
    ) -> Result<Option<Arc<PageBytes>>, InspectError> {
        let Some((file_id, entry)) = locations.get(page) else {
            return Ok(None);
        };
        let bytes = read_page(&*self.directory, file_id, &entry);
        bytes.map(Some).map_err(|error| self.read_error(id, error))
    }

    /// Converts a read error of checkpoint `id`, distinguishing concurrent removal from damage.
    fn read_error(&self, id: CheckpointId, source: CheckpointFileError) -> InspectError {
        let is_missing = matches!(source, CheckpointFileError::Missing { .. });
        if is_missing
            && !self.check_current_manifest(|current| current.checkpoint(Some(id)).is_ok())
        {
            return InspectError::Removed { id };
        }
        InspectError::Unusable { id, source }
    }

    /// Rereads the manifest and returns whether it satisfies `predicate`.
    fn check_current_manifest(&self, predicate: impl Fn(&Manifest) -> bool) -> bool {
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

/// A checkpoint whose files are open, so that all of its pages can be read.
pub(crate) struct OpenCheckpoint<'a> {
    inspector: &'a Inspector,
    id: CheckpointId,
    pub(crate) locations: Locations,
    pub(crate) state: Vec<u8>,
}

impl OpenCheckpoint<'_> {
    /// Returns the contents of `page`, or `None` if it is not stored.
    pub(crate) fn page(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, InspectError> {
        self.inspector.page(self.id, &self.locations, page)
    }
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
        self.inspector.page(self.id, &self.locations, page)
    }
}
