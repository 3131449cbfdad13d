//! Writes the program's files to disk before a checkpoint that depends on them commits.
//!
//! The *recorder* writes the program's changes to files to the undo log (`journal`). A rollback
//! syncs files too, but has no recorder.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::OFlags;

use crate::access::{open, open_as_owner};
use crate::{Error, Recorder, Result, Stat, procfs, sys};

/// Maximum number of files that are synced one by one. For more, whole file systems are synced,
/// which also waits for the data of other processes.
const HANDLES_MAX: usize = 512;

/// Files and directories whose changes may not be on disk yet.
#[derive(Debug, Default)]
#[must_use]
pub struct Unsynced {
    /// Handles remain valid if the program renames the files meanwhile.
    handles: Vec<File>,
    /// A directory on each device that is synced as a whole.
    file_systems: BTreeMap<u64, File>,
    /// The recorder of the changes.
    recorder: Option<Arc<Recorder>>,
}

impl Unsynced {
    pub(crate) fn of(recorder: Arc<Recorder>) -> Self {
        Self {
            recorder: Some(recorder),
            ..Self::default()
        }
    }

    /// Returns [`HANDLES_MAX`], or less if this process may open only few files.
    pub(crate) fn capacity() -> usize {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        limit.map_or(HANDLES_MAX, |it| HANDLES_MAX.min(it as usize / 8))
    }

    /// Adds the file or directory at `path` to those that `sync` writes to disk. Returns `false` if
    /// it cannot be opened, usually because it no longer exists.
    pub(crate) fn add(&mut self, path: &Path) -> bool {
        let Ok(handle) = open(path, OFlags::PATH | OFlags::NOFOLLOW) else {
            return false;
        };
        match Stat::identify(&handle) {
            // Too many descriptors are open already, so sync the whole file system instead.
            Ok(stat) if self.is_full() => self.add_file_system(stat.id.device, path),
            // Other kinds of objects cannot be synced.
            Ok(stat) if !stat.is_file() && !stat.is_directory() => {}
            // This is a file or a directory, or its type is unknown because `statx` has failed.
            _ => self.handles.push(handle),
        }
        true
    }

    pub(crate) fn has_file_system(&self, device: u64) -> bool {
        self.file_systems.contains_key(&device)
    }

    /// Adds everything on `device`, to which `path` belongs.
    pub(crate) fn add_file_system(&mut self, device: u64, path: &Path) {
        // `syncfs` takes any descriptor on the file system, so use the nearest readable directory.
        let open_directory = |path| open(path, OFlags::DIRECTORY).ok();
        if !self.has_file_system(device)
            && let Some(directory) = path.ancestors().find_map(open_directory)
        {
            self.file_systems.insert(device, directory);
        }
    }

    /// Adds the files of a later checkpoint.
    pub fn append(&mut self, mut other: Self) {
        self.handles.append(&mut other.handles);
        for (device, directory) in other.file_systems {
            self.file_systems.entry(device).or_insert(directory);
        }
        self.recorder = other.recorder.or(self.recorder.take());
    }

    /// Returns whether the limit on open handles is reached, and the files should be synced.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.handles.len() >= Self::capacity()
    }

    /// Writes the collected files to their disks or file servers, makes the undo log that describes
    /// their changes durable, and empties this set.
    ///
    /// # Errors
    /// [`Error::WritesLost`] if this or an earlier sync has failed.
    pub fn sync(&mut self) -> Result<()> {
        if let Err(cause) = self.sync_files() {
            let error =
                Error::WritesLost(format!("cannot write the program's files to disk: {cause}"));
            if let Some(recorder) = &self.recorder {
                // The kernel reports a failed writeback only once, so a second sync would wrongly
                // succeed. Make all further changes and checkpoints fail instead.
                recorder.journal.fail(&error);
                recorder.warn(format!("{error}; rolling back to the last checkpoint"));
            }
            return Err(error);
        }
        // Sync the undo log, and the hidden marker file that records how far the log reaches.
        if let Some(recorder) = &self.recorder {
            recorder
                .marker
                .sync_with_log(&recorder.root, &recorder.journal)?;
        }
        *self = Self::default();
        Ok(())
    }

    /// Syncs the files that were added one by one, and then the file systems that were added as a
    /// whole.
    fn sync_files(&self) -> io::Result<()> {
        let mut files = Vec::new();
        // The handles are `O_PATH` descriptors, which cannot be synced.
        for handle in &self.handles {
            files.extend(reopen_for_sync(handle)?);
        }
        // Start all writes before waiting for the first, so that they overlap.
        for file in &files {
            sys::start_writeback(file, 0..i64::MAX as u64);
        }
        for file in &files {
            sync_file(file)?;
        }
        for directory in self.file_systems.values() {
            rustix::fs::syncfs(directory)?;
        }
        Ok(())
    }
}

/// Syncs a file or a directory, as far as its file system can.
pub(crate) fn sync_file(file: &File) -> io::Result<()> {
    #[cfg(test)]
    crate::tests::disk::on_sync(file)?;
    match rustix::fs::fsync(file) {
        // Some file systems cannot sync a directory, and a stale file has been deleted.
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::STALE) => Ok(()),
        result => Ok(result?),
    }
}

/// Reopens the `O_PATH` descriptor `handle` for reading, or else for writing, because `fsync` needs
/// a real descriptor. Returns `None` if there is nothing to sync: the file has been deleted on its
/// server, or is so inaccessible that the program cannot have written it either.
fn reopen_for_sync(handle: &File) -> io::Result<Option<File>> {
    let path = procfs::path_of(handle);
    let opened = open_as_owner(&path, OFlags::RDONLY)
        .or_else(|error| open(&path, OFlags::WRONLY).map_err(|_| error));
    match opened {
        Ok(file) => Ok(Some(file)),
        Err(error) => match error.raw_os_error() {
            Some(libc::ESTALE | libc::ENOENT | libc::EACCES) => Ok(None),
            _ => Err(error),
        },
    }
}
