//! Offline removal of old checkpoints, with the same retention rule that a page server applies.

use plurix_wire::CheckpointId;

use super::{jobs, load};
use crate::checkpoint_file::format as file_format;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, InspectError};
use crate::manifest::{Checkpoint, Manifest};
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

/// Removes all but the newest `keep` checkpoints (at least two are retained), along with the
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
    let (before, _) = load(directory, identity.cluster)?;
    let mut manifest = before.clone();
    manifest.retain_newest(keep.max(2));
    let bytes = disk_usage(directory);
    if manifest.checkpoints.len() < before.checkpoints.len() {
        manifest.write(directory).map_err(CheckpointError::from)?;
    }
    disk.start_job(jobs::remove_garbage(&manifest));
    disk.drain();
    Ok(Pruned {
        removed: removed(&before, &manifest),
        remaining: manifest.checkpoints,
        freed_bytes: bytes.saturating_sub(disk_usage(directory)),
    })
}

fn removed(before: &Manifest, after: &Manifest) -> Vec<Checkpoint> {
    let is_retained =
        |id: CheckpointId| after.checkpoints.iter().any(|remaining| remaining.id == id);
    let all = before.checkpoints.iter();
    all.filter(|checkpoint| !is_retained(checkpoint.id))
        .cloned()
        .collect()
}

/// Returns the total size of all checkpoint files and segments, ignoring I/O errors.
fn disk_usage(directory: &dyn Directory) -> u64 {
    let parents = [file_format::DIRECTORY, segment::DIRECTORY];
    let names = parents.iter().flat_map(|parent| {
        let entries = directory.list(parent).unwrap_or_default();
        entries
            .into_iter()
            .map(move |entry| format!("{parent}/{entry}"))
    });
    names.map(|name| directory.length(&name).unwrap_or(0)).sum()
}
