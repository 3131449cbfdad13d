//! The page servers' directories within a job's data directory.
//!
//! Each is named `server-N-ID`, or `store-N-ID` for a store-only server, after its page server and
//! the launch that created it, so hosts may share the data directory or each have their own.
//!
//! A launch reuses only the directory of the replica from which it resumes. The shards in the other
//! directories are moved into the new ones.
//!
//! A *launch* is one start of the job's cluster. A *replica* is a directory with a copy of the
//! heap, and a *shard* is a file with a piece of a checkpoint. The *identity file* marks a
//! directory as a page server's, and a launch resumes only from directories that have one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use plurix::checkpoints::inspect;
use plurix_sys::DeferredFree;
use rustix::fs::{FlockOperation, flock};

use crate::error::{Context, Result};
use crate::file_names;
use crate::job::Server;
use crate::protocol::Replica;
use crate::threads::spawn;

/// Name of the file whose presence identifies a directory as a page server's replica.
const IDENTITY_FILE: &str = "cluster";
/// Name of the subdirectory in which a page server stores its shards.
const SHARDS: &str = "shards";

/// Finds the replica from which a job should resume: among the page server directories that earlier
/// runs have left in the data directory `dir`, the one with the most recent checkpoint. Returns
/// `None` if there is no such directory.
///
/// # Errors
/// If there are replicas but none is readable. Starting over would discard their progress.
pub(crate) fn newest(dir: &Path) -> Result<Option<Replica>> {
    let mut replicas = Vec::new();
    let mut last_unreadable = None;
    for name in candidate_dir_names(dir) {
        let path = dir.join(&name);
        if !path.join(IDENTITY_FILE).exists() {
            continue;
        }
        match inspect(&path) {
            Ok(found) => {
                // Commit numbers increase, so the highest one marks the most recent checkpoint.
                let commits = found.checkpoints().iter().map(|it| it.status().commit);
                let commit = commits.max().unwrap_or(0);
                replicas.push(Replica {
                    name,
                    commit,
                    cluster: found.cluster().to_string(),
                    has_shards: shard_files(&path).next().is_some(),
                });
            }
            Err(error) => last_unreadable = Some((path, error)),
        }
    }

    if let Some(newest) = replicas.iter().max_by_key(|it| it.commit) {
        // Fail if another replica has shards of a different job, which resuming would delete.
        newest.check_same_job(&replicas)?;
        return Ok(Some(newest.clone()));
    }
    match last_unreadable {
        Some((path, error)) => {
            Err(error).with_context(|| format!("cannot resume from {}", path.display()))
        }
        None => Ok(None),
    }
}

/// Returns the names of the directories in `dir` that hold shards and that no page server is using.
pub(crate) fn with_shards(dir: &Path) -> Vec<String> {
    let names = candidate_dir_names(dir);
    let is_available =
        |path: &Path| shard_files(path).next().is_some() && lock_if_unused(path).is_some();
    names.filter(|it| is_available(&dir.join(it))).collect()
}

/// Moves the checkpoint shards from the old directories that `server` has been assigned into its
/// own directory, so that it can serve them. All are within the data directory `dir`. If this is
/// interrupted, each shard is in one of the two places, where the next launch finds it.
pub(crate) fn inherit_shards(dir: &Path, server: &Server) -> Result<()> {
    let target = dir.join(&server.name).join(SHARDS);
    for name in &server.inherited {
        let source = dir.join(name);
        let from = source.display();
        let to = target.display();
        move_shards(&source, &target)
            .with_context(|| format!("cannot move the shards in {from} to {to}"))?;
    }
    Ok(())
}

/// Moves the checkpoint shards of the page server directory `source` to `target`, the `shards`
/// subdirectory of another page server. Creates `target` if necessary.
fn move_shards(source: &Path, target: &Path) -> io::Result<()> {
    let sync = |path: &Path| File::open(path)?.sync_all();
    plurix::private::create_dir(target)?;
    // The new directory entries must survive a power failure before the only copies of the shards
    // are moved there.
    let server_dir_and_data_dir = target.ancestors().skip(1).take(2);
    for parent in server_dir_and_data_dir {
        sync(parent)?;
    }

    for file in shard_files(source) {
        fs::rename(file.path(), target.join(file.file_name()))?;
    }
    sync(target)
}

/// Iterates over the complete shard files of the page server directory `path`.
fn shard_files(path: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    let entries = fs::read_dir(path.join(SHARDS)).into_iter().flatten();
    let is_shard = |file: &fs::DirEntry| file.path().extension().is_some_and(|it| it == "shard");
    entries.flatten().filter(is_shard)
}

/// Deletes, in the background, the page server directories that earlier launches of the job have
/// left in `dir`. Skips the `current` ones, and those that a running page server has locked. A
/// directory that still contains shards loses only its identity file, so that the next launch can
/// take the shards over.
pub(crate) fn remove_obsolete(dir: PathBuf, current: Vec<String>) {
    // Errors are ignored, because the next launch tries again.
    let _ = spawn("plurix-remove", move || {
        for name in server_dir_names(&dir).filter(|it| has_launch_id(it) && !current.contains(it)) {
            let path = dir.join(name);
            if let Some(_lock) = lock_if_unused(&path) {
                // Remove the identity file first, so that no launch resumes from a partly deleted
                // or outdated directory.
                let _ = fs::remove_file(path.join(IDENTITY_FILE));
                if shard_files(&path).next().is_none() {
                    let _ = fs::remove_dir_all(&path);
                }
            }
        }
    });
}

/// Returns whether the directory `name` ends in the id of a launch, as in `server-1-0123abcd`.
fn has_launch_id(name: &str) -> bool {
    let id = name.splitn(3, '-').nth(2).unwrap_or_default();
    id.len() == 8 && id.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Removes the directories of a page server whose host has been drained (removed from the job), so
/// that no launch resumes from them. These are its own directory in `dir`, and those of earlier
/// launches whose shards it has inherited.
pub(crate) fn remove_drained(dir: &Path, server: &Server) {
    let is_own = |name: &String| *name == server.name || server.inherited.contains(name);
    for path in server_dir_names(dir)
        .filter(is_own)
        .map(|name| dir.join(name))
    {
        // Remove the identity file first, so that no launch resumes from a partly deleted
        // directory. What cannot be removed now is removed after the next launch.
        let _ = fs::remove_file(path.join(IDENTITY_FILE));
        let _ = fs::remove_dir_all(path);
    }
}

/// Deletes the shards and the history in the directory of a stopped page server, whose job has
/// ended with `commit`.
pub(crate) fn shrink(path: &Path, commit: u64) -> io::Result<()> {
    // The job's command would otherwise wait for the disk to free each gigabyte.
    let _deferred = DeferredFree::new(shard_files(path).map(|it| it.path()));
    for file in shard_files(path) {
        fs::remove_file(file.path())?;
    }
    if path.join(IDENTITY_FILE).exists() {
        plurix::checkpoints::shrink(path, commit)?;
    }
    Ok(())
}

/// Locks a replica's directory, unless a page server holds its shared lock on it.
fn lock_if_unused(path: &Path) -> Option<File> {
    let directory = File::open(path).ok()?;
    flock(&directory, FlockOperation::NonBlockingLockExclusive).ok()?;
    Some(directory)
}

/// Iterates over the directories in which a page server may have left data. They include `dir`
/// itself, as `.`, which the standalone page server of a local run uses.
fn candidate_dir_names(dir: &Path) -> impl Iterator<Item = String> {
    server_dir_names(dir).chain([".".to_owned()])
}

fn server_dir_names(dir: &Path) -> impl Iterator<Item = String> {
    file_names(dir).filter(|name| name.starts_with("server-") || name.starts_with("store-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_are_ignored_but_damaged_replica_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let replica = dir.path().join("server-1-0123abcd");
        fs::create_dir(&replica).unwrap();
        fs::write(replica.join("lock"), "").unwrap();
        fs::write(dir.path().join("notes"), "").unwrap();
        assert!(newest(dir.path()).unwrap().is_none());
        fs::write(replica.join(IDENTITY_FILE), "damaged").unwrap();
        assert!(newest(dir.path()).is_err());
    }
}
