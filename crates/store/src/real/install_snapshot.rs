//! How a copy of another server's heap takes the place of the one in a directory. Until the copy is complete, the old
//! heap stays as it is; a crash at any later moment leaves what [`install_snapshot`] goes on with.
//!
//! ```text
//!   heap/cluster, log, …         the old heap
//!   heap/incoming/cluster, …     the copy: complete from the moment in which it has its identity
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use plurix_wire::ServerId;
use plurix_wire::server_membership::HardState;

use super::directory::RealDirectory;
use super::{make_directory, rename};
use crate::checkpoint_file::format as file_format;
use crate::directory::INCOMING_DIR;
use crate::error::OpenError;
use crate::{hard_state, identity, manifest, segment};

/// Where a copy for the heap in `dir` is to be made. What an earlier attempt has left there is removed.
pub fn prepare_incoming_dir(dir: &Path) -> io::Result<PathBuf> {
    let incoming = dir.join(INCOMING_DIR);
    remove(&incoming)?;
    make_directory(&incoming)?;
    Ok(incoming)
}

/// Puts a copy that is complete in the place of the heap in `dir`, which nobody uses; returns whether there was one.
/// The server there has the number `id`, unless it has one already.
pub fn install_snapshot(dir: &Path, id: ServerId) -> io::Result<bool> {
    let incoming = dir.join(INCOMING_DIR);
    if !incoming.join(identity::NAME).exists() {
        return Ok(false);
    }
    // Others have this heap. The copy may be older than the list of them, and without it a founder leads alone.
    let directory = RealDirectory::new(dir);
    let hard_state = hard_state::load(&directory).map_err(io::Error::other)?;
    let hard_state = without_heap(hard_state.unwrap_or(HardState {
        id,
        ..HardState::default()
    }));
    hard_state::save(&directory, &hard_state).map_err(io::Error::other)?;
    // From here on the directory is no store, until it has the identity of the copy.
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

/// Removes the heap in `dir`, which nobody uses. What a server knows of votes and of the others stays.
pub fn remove_heap(dir: &Path) -> io::Result<()> {
    // What has no identity is no heap.
    let names = [identity::NAME, segment::DIRECTORY, file_format::DIRECTORY];
    let mut names = names.into_iter().chain(manifest::NAMES);
    names.try_for_each(|name| remove(&dir.join(name)))
}

/// Records, before the heap in `dir` is replaced, that this server may have lost what it once had; returns whether it
/// is one of several, so that others may have it.
pub fn mark_recovering(dir: &Path) -> Result<bool, OpenError> {
    let directory = RealDirectory::new(dir);
    let Some(hard_state) = hard_state::load(&directory)? else {
        return Ok(false);
    };
    let hard_state = HardState {
        is_recovering: true,
        ..without_heap(hard_state)
    };
    hard_state::save(&directory, &hard_state)?;
    Ok(true)
}

/// What stays true when the heap is another one: the number and the votes.
fn without_heap(hard_state: HardState) -> HardState {
    HardState {
        is_founder: false,
        truncate_to: None,
        synced: None,
        ..hard_state
    }
}

/// Removes a file or a directory with all that is in it, if it is there.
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
            assert!(
                !install_snapshot(dir.path(), ServerId(5)).unwrap(),
                "there is none"
            );
            let snapshot = prepare_incoming_dir(dir.path()).unwrap();
            write(&snapshot, "new");
            // As a crash may have left it.
            for name in ["log", "images", "manifest.0"].iter().take(interrupted) {
                remove(&dir.path().join("cluster")).unwrap();
                remove(&dir.path().join(name)).unwrap();
                fs::rename(snapshot.join(name), dir.path().join(name)).unwrap();
            }
            assert!(install_snapshot(dir.path(), ServerId(5)).unwrap());
            let hard_state = hard_state::load(&RealDirectory::new(dir.path())).unwrap();
            let hard_state = hard_state.unwrap();
            assert_eq!((hard_state.id, hard_state.is_founder), (ServerId(5), false));
            for name in files {
                let text = fs::read_to_string(dir.path().join(name)).unwrap();
                assert_eq!(text, "new", "{name}, interrupted {interrupted}");
            }
            assert!(!snapshot.exists());
        }
    }
}
