//! Looking at the checkpoints of a store that somebody else may be writing: nothing is locked, and
//! nothing is changed.
//!
//! A page server replaces its manifest as a whole and never changes an image, so what was read is
//! right, if perhaps of a moment ago. It removes images that no checkpoint needs any more; what they
//! held can then be read no longer, and that is told from damage by looking at the manifest again.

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

/// A file that is replaced while it is read looks damaged; it is not when it is read again.
const READ_ATTEMPTS: u32 = 5;

/// How far a long operation is: what is done, and what there is to do, in pages.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// The checkpoints of a store, as of when they were looked at.
pub struct Inspector {
    directory: Arc<dyn Directory>,
    identity: Identity,
    manifest: Manifest,
    skipped: Vec<Skipped>,
}

/// An image that a checkpoint is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointFileInfo {
    /// Its number, and that of the checkpoint it was written for.
    pub id: CheckpointId,
    /// Length of the file.
    pub bytes: u64,
    /// Pages in it.
    pub pages: u64,
    /// A page server has found it damaged.
    pub is_marked_damaged: bool,
}

impl Inspector {
    /// Looks at the store on `disk`.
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

    /// Whose store it is.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Size of the heap, in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> u64 {
        self.identity.heap_bytes
    }

    /// Oldest first.
    #[must_use]
    pub fn checkpoints(&self) -> &[Checkpoint] {
        &self.manifest.checkpoints
    }

    /// A manifest that cannot be read, and why.
    #[must_use]
    pub fn skipped(&self) -> &[Skipped] {
        &self.skipped
    }

    /// Checkpoint `id`, or the newest.
    pub fn checkpoint(&self, id: Option<CheckpointId>) -> Result<&Checkpoint, InspectError> {
        Ok(self.manifest.checkpoint(id)?)
    }

    /// The images that `checkpoint` is made of, oldest first.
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

    /// Where the pages of `checkpoint` are, with the leader's state. From then on they can be read,
    /// also if the page server removes their images.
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

    /// The newest checkpoint, to be read page by page for as long as it takes.
    ///
    /// # Errors
    /// [`InspectError`], also if there is no checkpoint yet.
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

    /// Why checkpoint `id` could not be read: it may have been removed meanwhile.
    fn read_error(&self, id: CheckpointId, source: CheckpointFileError) -> InspectError {
        let is_missing = matches!(source, CheckpointFileError::Missing { .. });
        if is_missing
            && !self.check_current_manifest(|current| current.checkpoint(Some(id)).is_ok())
        {
            return InspectError::Removed { id };
        }
        InspectError::Unusable { id, source }
    }

    /// Whether the present manifest still says so.
    fn check_current_manifest(&self, predicate: impl Fn(&Manifest) -> bool) -> bool {
        let current = checkpoint::load(&*self.directory, self.identity.cluster);
        current.is_ok_and(|(manifest, _)| predicate(&manifest))
    }
}

/// Does `read` until it is as it should be, or that does not help.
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

/// A checkpoint of which every page can be read.
pub(crate) struct OpenCheckpoint<'a> {
    inspector: &'a Inspector,
    id: CheckpointId,
    pub(crate) locations: Locations,
    pub(crate) state: Vec<u8>,
}

impl OpenCheckpoint<'_> {
    /// The bytes of `page`, or `None` if it is not there.
    pub(crate) fn page(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, InspectError> {
        self.inspector.page(self.id, &self.locations, page)
    }
}

/// A checkpoint that can be read although the page server has removed it.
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

    /// The stamp of the last record in it.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// What the leader has left beside the pages.
    #[must_use]
    pub fn state(&self) -> &[u8] {
        &self.state
    }

    /// The pages that there are, ascending.
    pub fn pages(&self) -> impl Iterator<Item = PageNumber> {
        self.locations.pages()
    }

    /// The bytes of `page`, or `None` if it is not there.
    pub fn page(&self, page: PageNumber) -> Result<Option<Arc<PageBytes>>, InspectError> {
        self.inspector.page(self.id, &self.locations, page)
    }
}
