//! Creates a missing scratch directory, or mounts another one in its place if that is forbidden.
//!
//! A *scratch* directory, such as `TMPDIR`, is local to one host, so a job that moves to another
//! host needs it re-created. A *substitute* is a temporary directory that is mounted at its path.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::is_own;
use crate::access::readable_entries;
use crate::error::{Context as _, Result};
use crate::location::has_name_prefix;
use crate::{Location, Root};

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Returns the possible parents of the directories that are mounted as substitutes, and the prefix
/// of their names.
fn mount_sources(root: &Root) -> ([PathBuf; 3], String) {
    let parents = [std::env::temp_dir(), "/tmp".into(), "/var/tmp".into()];
    (parents, format!("plurix-scratch-{:x}-", root.history.job))
}

/// Iterates over the directories on this host that were mounted for the job's scratch files.
pub(super) fn mounted_directories(root: &Root) -> impl Iterator<Item = PathBuf> {
    let (parents, prefix) = mount_sources(root);
    let paths = parents
        .into_iter()
        .flat_map(readable_entries)
        .map(|entry| entry.path());
    paths.filter(move |it| has_name_prefix(it, &prefix) && is_own(it))
}

/// Cleans up after a job that has ended: removes the temporary directories that were mounted as
/// substitutes for scratch directories which could not be re-created. Directories that still have
/// files stay, because those may be results.
pub(crate) fn remove_mounted_directories(root: &Root) {
    /// Removes the empty directories at and below `path`, without following symbolic links.
    fn prune(path: PathBuf) {
        if !path.is_symlink()
            && let Ok(entries) = fs::read_dir(&path)
        {
            for entry in entries.flatten() {
                prune(entry.path());
            }
            // This fails for a directory that still has files, which is meant to stay.
            let _ = fs::remove_dir(path);
        }
    }
    mounted_directories(root).for_each(prune);
}

/// Re-creates the scratch directory `location`. The user may lack the permission, as for a `TMPDIR`
/// that the batch scheduler had created for an earlier allocation. In that case, a new temporary
/// directory is mounted at that path instead.
pub(super) fn create_or_mount_directory(root: &Root, location: &Location) -> Result<()> {
    let Err(error) = create_directory(&root.resolve(location)) else {
        return Ok(());
    };
    let is_denied = matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    );
    if is_denied && location.path().has_root() && mount_substitute(root, location.path()) {
        return Ok(());
    }
    Err(error).context(format_args!(
        "re-create the directory {}",
        root.describe(location)
    ))
}

/// Makes `target`, a directory that the user may not create, available by mounting a private
/// temporary directory there. Returns whether that has succeeded.
fn mount_substitute(root: &Root, target: &Path) -> bool {
    // The name depends only on the job and on `target`, so that each execution finds the same one.
    let checksum = crc32fast::hash(target.as_os_str().as_encoded_bytes());
    let (parents, prefix) = mount_sources(root);
    let mut candidates = parents
        .iter()
        .map(|parent| parent.join(format!("{prefix}{checksum:x}")));
    // Create the directory, or reuse the one from an earlier execution on this host.
    let create_or_reuse =
        |path: &PathBuf| create_directory(path).is_ok() || (!path.is_symlink() && is_own(path));
    let substitute = candidates.find(create_or_reuse);

    match (substitute, root.mount_directory) {
        (Some(source), Some(mount)) => mount(&source, target).is_ok(),
        _ => false,
    }
}
