//! The working directory and the file mode creation mask of a process.
//!
//! The *companion* is the process that runs this code and traces the job. A `Batch` is a list of
//! system calls that it makes a paused process run.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Resource;
use super::open_files::{Deleted, OpenFile, Proc, is_of_process};
use crate::container::is_contained;
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, Location, is_unlinked};
use crate::procfs;
use crate::tracer::{Batch, Target, Tracee};

const RESTORE: &str = "restore the program's working directory";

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
    /// The path in the mounts of a container.
    InContainer(OsString),
}

impl Place {
    /// Determines how a restore finds the working directory of a paused process. Usually that is by
    /// its name, but deleted directories and those in `/proc/PID` need other means.
    fn capture(process: &Target<'_>) -> Result<Self> {
        const ACTION: &str = "read the program's working directory";
        let link = format!("/proc/{}/cwd", process.pid);
        let path = fs::read_link(&link).context(ACTION)?;
        if process.containers.members.contains_key(&process.pid) {
            return Self::in_container(process, &path, &link);
        }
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

    /// Describes the working directory of a process in a container, which its `link` in `/proc`
    /// shows as `shown`. Such a process can only be made to enter a directory by its name.
    fn in_container(process: &Target<'_>, shown: &Path, link: &str) -> Result<Self> {
        let id_of = |path: &Path| Some(FileId::of(&fs::metadata(path).ok()?));
        let leads_there =
            |path: &Path| id_of(path).is_some() && id_of(path) == id_of(link.as_ref());
        let place = match process.containers.views.of(process.pid) {
            Some(view) => view
                .own_path(shown)
                .filter(|path| leads_there(&view.reach(path)))
                .map(|path| Self::InContainer(path.into())),
            None => leads_there(shown).then(|| Self::Named(process.files.root().locate(shown))),
        };
        match place {
            Some(place) if !is_unlinked(shown) => Ok(place),
            _ => unsupported("has a working directory that has no path in its container"),
        }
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
    /// Makes `process` enter the directory at `path`, and set its umask.
    fn enter(&self, process: &mut Target<'_>, path: &Path) -> Result<()> {
        let mut batch = Batch::default();
        let path = batch.put_string(path);
        batch.call(RESTORE, libc::SYS_chdir, &[path]);
        batch.call(RESTORE, libc::SYS_umask, &[self.umask.into()]);
        process.run(&mut batch)
    }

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
        let root = process.files.root();
        let main = Tracee::main(process.pid);
        let directory = match &self.place {
            Place::InContainer(path) => return self.enter(process, path.as_ref()),
            // For `Stale`, the location is `None`, for which a deleted directory is opened.
            Place::Named(_) | Place::Stale => root.open_directory(self.location())?,
            // Duplicate the process's descriptor, which has already been restored.
            Place::Open(number) => main.descriptor(*number).context(RESTORE)?,
            Place::Proc(entry) => entry.open(libc::O_PATH).context(RESTORE)?.into(),
            Place::Deleted(deleted) => deleted.recreate(root).context(RESTORE)?,
        };

        // `path_of` gives the link in `/proc` to the companion's descriptor. A process in another
        // user namespace may not follow it, and uses the directory's name.
        let mut path = procfs::path_of(&directory);
        if is_contained(process.pid) {
            path = fs::read_link(path).context(RESTORE)?;
        }
        self.enter(process, &path)
    }
}
