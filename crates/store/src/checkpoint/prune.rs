//! Removes old checkpoints of a store that nobody uses, by the rule that a page server follows.

use plurix_wire::CheckpointId;

use super::{jobs, load};
use crate::checkpoint_file::format as file_format;
use crate::directory;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, InspectError};
use crate::manifest::{Checkpoint, Manifest};
use crate::segment;

/// What was removed.
#[derive(Debug, Clone)]
pub struct Pruned {
    /// These are no more, oldest first.
    pub removed: Vec<Checkpoint>,
    /// These are left, oldest first.
    pub remaining: Vec<Checkpoint>,
    /// Bytes of images and log that were given back.
    pub freed_bytes: u64,
}

/// Removes all checkpoints of the store on `disk` but the newest `keep`, of which two are kept at
/// least, with the images and the log that only they need.
///
/// # Errors
/// [`InspectError`], also if a page server runs there; every checkpoint is then as it was.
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

/// Bytes of all images and segments, as far as they can be counted.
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
