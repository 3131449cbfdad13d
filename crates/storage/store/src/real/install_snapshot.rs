//! Replaces the local heap with a snapshot received from another page server. The old heap is
//! untouched until the snapshot is complete. After that, [`install_snapshot`] can resume from a
//! crash at any point.
//!
//! ```text
//!   heap/cluster, log, …         the old heap
//!   heap/incoming/cluster, …     the snapshot, complete once its identity file exists
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use plurix_wire::ServerId;
use plurix_wire::server_membership::HardState;

use super::directory::RealDirectory;
use super::{make_directory, rename};
use crate::checkpoint_file::format as file_format;
use crate::directory::INCOMING_DIR;
use crate::disk::Directory as _;
use crate::error::StoreError;
use crate::identity::{self, HARD_STATE_FILE};
use crate::preamble::Metadata as _;
use crate::{manifest, segment};

/// Creates an empty directory to receive a snapshot for the heap in `dir`, and returns its path.
/// Removes any leftovers of an earlier attempt.
pub fn prepare_incoming_dir(dir: &Path) -> io::Result<PathBuf> {
    let incoming = dir.join(INCOMING_DIR);
    remove(&incoming)?;
    make_directory(&incoming)?;
    Ok(incoming)
}

/// Replaces the heap in `dir` with the received snapshot, if a complete one exists, and returns
/// whether it did. The heap must not be in use. The server is assigned `id` unless it already has
/// an id.
pub fn install_snapshot(dir: &Path, id: ServerId) -> io::Result<bool> {
    let incoming = dir.join(INCOMING_DIR);
    if !incoming.join(identity::NAME).exists() {
        return Ok(false);
    }
    // Clear the founder flag. The snapshot may predate the WAL record that lists the page servers,
    // and a founder without that record would assume that it is the only server and lead alone.
    let directory = RealDirectory::new(dir);
    let hard_state = HardState::load(&directory, HARD_STATE_FILE).map_err(io::Error::other)?;
    let hard_state = without_heap(hard_state.unwrap_or(HardState {
        id,
        ..HardState::default()
    }));
    let saved = directory.replace(HARD_STATE_FILE, &hard_state.to_bytes());
    saved.map_err(io::Error::other)?;
    // From here until the snapshot's identity file is moved in, the directory is not a valid store.
    remove(&dir.join(identity::NAME))?;
    let names = [segment::DIRECTORY, file_format::DIRECTORY];
    for name in names.into_iter().chain(manifest::NAMES) {
        let (from, to) = (incoming.join(name), dir.join(name));
        if from.exists() {
            remove(&to)?;
            rename(&from, &to)?;
        }
    }
    rename(&incoming.join(identity::NAME), &dir.join(identity::NAME))?;
    remove(&incoming)?;
    Ok(true)
}

/// Removes the heap in `dir`, which must not be in use. The hard state is preserved.
pub fn remove_heap(dir: &Path) -> io::Result<()> {
    // Remove the identity file first, so that a partly removed heap is not a valid store.
    let names = [identity::NAME, segment::DIRECTORY, file_format::DIRECTORY];
    let mut names = names.into_iter().chain(manifest::NAMES);
    names.try_for_each(|name| remove(&dir.join(name)))
}

/// Records in the hard state that this server may have lost acknowledged records. Call this before
/// replacing the heap in `dir`. Returns whether the server is replicated, in which case its peers
/// may have those records.
pub fn mark_recovering(dir: &Path) -> Result<bool, StoreError> {
    let directory = RealDirectory::new(dir);
    let Some(hard_state) = HardState::load(&directory, HARD_STATE_FILE)? else {
        return Ok(false);
    };
    let hard_state = HardState {
        is_recovering: true,
        ..without_heap(hard_state)
    };
    directory.replace(HARD_STATE_FILE, &hard_state.to_bytes())?;
    Ok(true)
}

/// Clears the parts of the hard state that describe the old heap, and preserves the server id and
/// the vote.
fn without_heap(hard_state: HardState) -> HardState {
    HardState {
        is_founder: false,
        truncate_to: None,
        synced: None,
        ..hard_state
    }
}

/// Removes a file or a directory tree, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    let removed = match path.is_dir() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_completes_after_interruption_at_any_point() {
        let files = ["cluster", "manifest.0", "log/1", "images/1"];
        for interrupted in 0..=files.len() {
            let dir = tempfile::tempdir().unwrap();
            let write = |root: &Path, text: &str| {
                for name in files {
                    let file = root.join(name);
                    fs::create_dir_all(file.parent().unwrap()).unwrap();
                    fs::write(file, text).unwrap();
                }
            };
            write(dir.path(), "old");
            fs::write(dir.path().join("manifest.1"), "old").unwrap();
            let is_installed = install_snapshot(dir.path(), ServerId(5)).unwrap();
            assert!(!is_installed, "no snapshot has been received");
            let snapshot = prepare_incoming_dir(dir.path()).unwrap();
            write(&snapshot, "new");
            // Simulate a crash partway through the installation.
            for name in ["log", "images", "manifest.0"].iter().take(interrupted) {
                remove(&dir.path().join("cluster")).unwrap();
                remove(&dir.path().join(name)).unwrap();
                fs::rename(snapshot.join(name), dir.path().join(name)).unwrap();
            }
            assert!(install_snapshot(dir.path(), ServerId(5)).unwrap());
            let hard_state = HardState::load(&RealDirectory::new(dir.path()), HARD_STATE_FILE);
            let hard_state = hard_state.unwrap().unwrap();
            assert_eq!((hard_state.id, hard_state.is_founder), (ServerId(5), false));
            for name in files {
                let text = fs::read_to_string(dir.path().join(name)).unwrap();
                assert_eq!(text, "new", "{name}, interrupted {interrupted}");
            }
            assert!(!snapshot.exists());
        }
    }
}
