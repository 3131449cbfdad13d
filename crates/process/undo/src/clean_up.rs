//! Deletes Plurix's hidden files: expired backups, and everything once the job has ended.
//!
//! *Backups* are the old contents and deleted files that a rollback needs. They are in hidden
//! backup directories. `root` is the job's directory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plurix_sys::DeferredFree;

use crate::access::readable_entries;
use crate::inventory::{Marker, remove_mounted_directories};
use crate::location::has_name_prefix;
use crate::log::journal::{self, EntryBefore};
use crate::log::record::Record;
use crate::{Files, GrantTable, Location, Result, Root, Unsynced, backup, nfs};

/// The blocks of a backup of at least this size are freed in the background.
const LARGE_BYTES: u64 = 1 << 20;
/// Number of a directory's backups that are checked for that size.
const SIZED_BACKUPS_MAX: usize = 256;
/// Maximum time for an NFS client to remove the deleted files that the program has just closed.
const SILLY_DELETE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Files {
    /// Deletes backups durably. Failures are ignored, because they only waste space.
    pub fn delete_backups(paths: Vec<PathBuf>) {
        let mut parents = Unsynced::default();
        for path in &paths {
            backup::delete(path);
            parents.add(&path.with_file_name(""));
        }
        let _ = parents.sync();
    }

    /// Deletes all hidden files of a job that has ended, without waiting for the blocks of large
    /// ones. `entry_before` reads its log, like [`Host::entry_before`](crate::Host::entry_before).
    /// Returns a warning for the user if a hidden directory remains.
    pub fn clean_up(root: &Root, entry_before: &mut EntryBefore<'_>) -> Result<Option<String>> {
        let mut paths = Vec::new();
        journal::read(entry_before, 0, |_, record| {
            if let Record::BackupDirectory(location) = record {
                paths.push(root.resolve(&location));
            }
        })?;
        Ok(Self::remove_hidden(root, paths))
    }

    /// Like [`clean_up`](Self::clean_up), for the execution that has finished the job.
    pub fn clean_up_own(&self) {
        let backups = self.recorder.take_backups(u64::MAX);
        if let Some(warning) = Self::remove_hidden(&self.root, backups) {
            self.recorder.warn(warning);
        }
    }

    /// Deletes the `backups` directories and all other hidden files that Plurix has created for a
    /// job that has ended. Returns a warning for the user if one of the directories remains.
    fn remove_hidden(root: &Root, mut backups: Vec<PathBuf>) -> Option<String> {
        backups.extend(leftover_nfs_backups(root));

        // Delete the file that marks the undo log's position, and the job's table in `/dev/shm`.
        Marker::remove(root);
        GrantTable::remove(root);

        // Freeing the blocks of a large file is slow. This guard holds them until the function
        // returns, and then lets the kernel free them in the background.
        let _deferred = DeferredFree::new(large_files(&backups));
        let remaining = delete_backups_with_retries(backups);

        // A restore may have mounted substitutes for temporary directories. Remove the empty ones.
        remove_mounted_directories(root);

        remaining.first().map(|path| describe_remaining(path))
    }
}

/// Returns the backup directories in the job's directory, by their names, if that is not local. On
/// NFS, an open file can have kept an earlier execution from deleting such a directory.
fn leftover_nfs_backups(root: &Root) -> Vec<PathBuf> {
    let job_directory = root.resolve(&Location::default());
    if nfs::is_local(&job_directory) {
        return Vec::new();
    }
    let prefix = root.history.hidden_name("");
    readable_entries(job_directory)
        .map(|entry| entry.path())
        .filter(|path| has_name_prefix(path, &prefix) && path.is_dir())
        .collect()
}

/// Deletes the `backups` directories, and returns those that remain. Retries for a while on NFS,
/// whose client removes the `.nfsXXXX` names of closed files asynchronously.
fn delete_backups_with_retries(mut backups: Vec<PathBuf>) -> Vec<PathBuf> {
    Files::delete_backups(backups.clone());
    backups.retain(|path| path.exists());
    let start = Instant::now();
    while backups.iter().any(|path| !nfs::is_local(path)) && start.elapsed() < SILLY_DELETE_TIMEOUT
    {
        std::thread::sleep(RETRY_PAUSE);
        Files::delete_backups(backups.clone());
        backups.retain(|path| path.exists());
    }
    backups
}

/// Returns the warning for a backup `directory` that cannot be deleted. It names the user's
/// directory that contains it.
fn describe_remaining(directory: &Path) -> String {
    let parent = directory.with_file_name("");
    format!(
        "a hidden directory of Plurix remains in {}, because it is in use or has files of other \
         processes; the job no longer needs it, so find it with 'ls -A', check it and delete it",
        parent.canonicalize().unwrap_or(parent).display()
    )
}

/// Iterates over the files in `directories` that occupy at least `LARGE_BYTES` on disk, and are
/// therefore slow to delete. Examines only the first entries of each directory, to bound the number
/// of `stat` calls.
fn large_files(directories: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
    directories
        .iter()
        .flat_map(|directory| readable_entries(directory).take(SIZED_BACKUPS_MAX))
        .filter(|entry| {
            entry
                .metadata()
                .is_ok_and(|file| file.blocks() * 512 >= LARGE_BYTES)
        })
        .map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::backup::BackupName;
    use crate::{BACKUP_PREFIX, FileId};

    #[test]
    fn a_backup_directory_with_files_of_others_remains_with_a_warning() {
        let work = tempfile::tempdir().unwrap();
        let root = Root::open(work.path(), [0; 2]).unwrap();
        let backups = work.path().join(format!("{BACKUP_PREFIX}epoch"));
        let deleted = backups.join(BackupName::without_origin(FileId::default()).encode());
        fs::create_dir_all(&deleted).unwrap();
        fs::write(deleted.join("result"), "data").unwrap();

        let warning = Files::remove_hidden(&root, vec![backups.clone()]).unwrap();
        let parent = work.path().canonicalize().unwrap();
        assert!(
            warning.contains(&format!("in {},", parent.display())),
            "{warning}"
        );
        assert!(!warning.contains(BACKUP_PREFIX), "{warning}");

        fs::remove_file(deleted.join("result")).unwrap();
        assert_eq!(Files::remove_hidden(&root, vec![backups.clone()]), None);
        assert!(!backups.exists());
    }
}
