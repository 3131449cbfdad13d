//! Offline removal of old checkpoints, with the same retention rule that a page server applies.

use super::{jobs, load};
use crate::checkpoint_file::format as file_format;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::InspectError;
use crate::manifest::Checkpoint;
use crate::segment;

/// Result of [`prune`].
#[derive(Debug, Clone)]
pub struct Pruned {
    /// The removed checkpoints, oldest first.
    pub removed: Vec<Checkpoint>,
    /// The remaining checkpoints, oldest first.
    pub remaining: Vec<Checkpoint>,
    /// Bytes freed by removing checkpoint files and WAL segments.
    pub freed_bytes: u64,
}

/// Removes all but the latest `keep` checkpoints (at least two are retained), along with the
/// checkpoint files and WAL segments that are no longer needed.
///
/// # Errors
/// Returns [`InspectError`], for example if a page server is using the store. No checkpoint is
/// removed in that case.
pub fn prune(disk: &mut impl Disk, keep: usize) -> Result<Pruned, InspectError> {
    let directory = &*disk.directory();
    directory::check_existing(directory)?;
    directory::lock(disk)?;
    let identity = directory::read_identity(directory)?;
    let (mut manifest, _) = load(directory, identity.cluster)?;
    let removed = manifest.retain_newest(keep.max(2));
    let bytes = disk_usage(directory);
    if !removed.is_empty() {
        manifest.write(directory)?;
    }
    disk.start_job(jobs::remove_garbage(&manifest));
    disk.drain();
    Ok(Pruned {
        removed,
        remaining: manifest.checkpoints,
        freed_bytes: bytes.saturating_sub(disk_usage(directory)),
    })
}

/// Returns the total size of all checkpoint files and segments, ignoring I/O errors.
fn disk_usage(directory: &dyn Directory) -> u64 {
    let paths = [file_format::DIRECTORY, segment::DIRECTORY]
        .map(|parent| directory::paths_in(directory, parent));
    let names = paths.iter().flatten().flatten();
    names.map(|name| directory.length(name).unwrap_or(0)).sum()
}
