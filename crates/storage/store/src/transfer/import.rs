//! Creates the store that receives a transferred checkpoint.
//!
//! The identity file is written last. Until then the directory is not a valid store, and a page
//! server will not mistake it for an empty one.

use plurix_wire::{CheckpointId, ClusterId, Durability};

use super::header::DescriptorHeader;
use crate::checkpoint::create_segment;
use crate::checkpoint_file::format;
use crate::directory::{self, LOCK_FILE, is_launcher_file};
use crate::disk::{Directory, Disk};
use crate::error::{ImportError, OpenError};
use crate::identity::{BootId, Identity};
use crate::manifest::{self, Checkpoint, LogPosition, Manifest};
use crate::options::Options;
use crate::segment;
use crate::shards::SHARDS_DIRECTORY;

/// Result of an import.
#[derive(Debug, Clone)]
pub struct Imported {
    /// Cluster id of the new store.
    pub cluster: ClusterId,
    /// Size of the heap in bytes.
    pub heap_bytes: u64,
    /// The only checkpoint of the new store.
    pub checkpoint: Checkpoint,
    /// Id that the checkpoint had in the source store.
    pub source_id: CheckpointId,
}

/// Locks the target directory, checks that it is empty, and creates the first WAL segment.
pub(super) fn prepare_directory(
    disk: &mut impl Disk,
    identity: &Identity,
    segment_bytes: u64,
) -> Result<LogPosition, ImportError> {
    let options = Options::new(identity.heap_bytes, identity.cluster, BootId::NONE);
    let options = options.with_segment_size(segment_bytes);
    options.check()?;
    let directory = &*disk.directory();
    check_empty(directory)?;
    directory::lock(disk)?;
    check_empty(directory)?;
    let config = options.segment_config(identity.cluster);
    let created = create_segment(disk, &Manifest::default(), &config);
    Ok(created.inspect_err(|_| clean_up(directory, []))?)
}

/// Removes the manifests, the first segment and `files` after a failed import.
pub(super) fn clean_up(directory: &dyn Directory, files: impl IntoIterator<Item = String>) {
    let manifests = manifest::NAMES.map(str::to_owned);
    for name in manifests.into_iter().chain(files).chain([segment::name(1)]) {
        // Errors are ignored: the file may not exist, and leftovers without an identity file are
        // not a store.
        let _ = directory.remove(&name);
    }
}

/// Returns the identity of a store imported from `header`. It must be written after all other
/// files.
pub(super) fn imported_identity(header: &DescriptorHeader) -> Identity {
    Identity {
        cluster: header.cluster,
        heap_bytes: header.heap_bytes,
        term: header.term,
        boot: BootId::NONE,
        // Start a new generation, because this store lacks the source cluster's commits after the
        // checkpoint.
        generation: header.generation.next(),
        durability: Durability::Memory,
    }
}

fn check_empty(directory: &dyn Directory) -> Result<(), ImportError> {
    for entry in directory.list("").map_err(OpenError::from)? {
        // Ignore empty subdirectories and the lock file, which a failed import may have left.
        let is_store_dir =
            [segment::DIRECTORY, format::DIRECTORY, SHARDS_DIRECTORY].contains(&&*entry);
        let is_ignored = entry == LOCK_FILE || entry == "lost+found" || is_launcher_file(&entry);
        if is_ignored || is_store_dir && directory.list(&entry).map_err(OpenError::from)?.is_empty()
        {
            continue;
        }
        let directory = directory.path("");
        return Err(ImportError::NotEmpty { directory, entry });
    }
    Ok(())
}
