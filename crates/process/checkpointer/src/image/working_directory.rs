//! The working directory and the file mode creation mask of a process.
//!
//! The *companion* is the process that runs this code and traces the job. A `Batch` is a list of
//! system calls that it makes a paused process run.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Resource;
use super::open_files::{Deleted, OpenFile, Proc, is_of_process};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, Location, is_unlinked};
use crate::procfs;
use crate::tracer::{Batch, Target, Tracee};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WorkingDirectory {
    place: Place,
    umask: u32,
}

/// How a restore finds the directory.
#[derive(Debug, Serialize, Deserialize)]
enum Place {
    Named(Location),
    /// Every access fails, as in a deleted directory on NFS.
    Stale,
    /// The process has the directory open as this descriptor.
    Open(i32),
    /// A directory of a process in `/proc`.
    Proc(Proc),
    Deleted(Deleted),
}

impl Place {
    /// Determines how a restore finds the working directory of a paused process. Usually that is by
    /// its name, but deleted directories and those in `/proc/PID` need other means.
    fn capture(process: &Target<'_>) -> Result<Self> {
        const ACTION: &str = "read the program's working directory";
        let link = format!("/proc/{}/cwd", process.pid);
        let path = fs::read_link(&link).context(ACTION)?;
        // `is_of_process` tests whether the path is in some `/proc/PID`.
        if !is_unlinked(&path) && !is_of_process(&path) {
            return Ok(Self::Named(process.files.root().locate(&path)));
        }

        // If even `stat` fails, the directory is stale, as after its deletion on NFS.
        let Ok(metadata) = fs::metadata(&link) else {
            return Ok(Self::Stale);
        };
        let descriptors = OpenFile::list(process.pid)?;
        if is_of_process(&path) {
            return Self::in_proc(path, &metadata);
        }

        // The directory has been deleted. If the process also has it open, a restore enters it
        // through that descriptor, so that both remain the same inode.
        let is_same = |file: &&OpenFile| FileId::of(&file.metadata) == FileId::of(&metadata);
        if let Some(file) = descriptors.iter().find(is_same) {
            return Ok(Self::Open(file.number));
        }
        let deleted = Deleted::new(process.files.root(), &path, metadata.mode());
        Ok(Self::Deleted(deleted))
    }

    /// Describes the directory at `path`, which is in some `/proc/PID`.
    fn in_proc(path: PathBuf, metadata: &fs::Metadata) -> Result<Self> {
        // `describe` checks that a restore can open the directory, which it does with `O_PATH`.
        match Proc::describe(path, metadata, libc::O_PATH) {
            // The directory has vanished with its process, so every access fails.
            Some(Proc::Reaped { .. }) => Ok(Self::Stale),
            Some(entry) => Ok(Self::Proc(entry)),
            // A restore would not re-create it, as for a thread of the companion.
            None => unsupported("has its working directory in Plurix's part of /proc"),
        }
    }
}

impl WorkingDirectory {
    /// Returns the directory's location, if it has a name.
    pub(super) fn location(&self) -> Option<&Location> {
        match &self.place {
            Place::Named(it) => Some(it),
            _ => None,
        }
    }
}

impl Resource for WorkingDirectory {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let umask = procfs::status(process.pid)?.umask.unwrap_or(0o22);
        Ok(Self {
            place: Place::capture(process)?,
            umask,
        })
    }

    /// Restores the working directory and the umask of `process`. The directory may have no name,
    /// so the companion opens or re-creates it, and the process enters it through `/proc`.
    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore the program's working directory";
        let root = process.files.root();
        let main = Tracee::main(process.pid);
        let directory = match &self.place {
            // For `Stale`, the location is `None`, for which a deleted directory is opened.
            Place::Named(_) | Place::Stale => root.open_directory(self.location())?,
            // Duplicate the process's descriptor, which has already been restored.
            Place::Open(number) => main.descriptor(*number).context(ACTION)?,
            Place::Proc(entry) => entry.open(libc::O_PATH).context(ACTION)?.into(),
            Place::Deleted(deleted) => deleted.recreate(root).context(ACTION)?,
        };

        // `path_of` gives the link in `/proc` to the companion's descriptor.
        let mut batch = Batch::default();
        let path = batch.put(format!("{}\0", procfs::path_of(&directory).display()).as_bytes());
        batch.call(ACTION, libc::SYS_chdir, &[path]);
        batch.call(ACTION, libc::SYS_umask, &[self.umask.into()]);
        process.run(&mut batch)
    }
}
