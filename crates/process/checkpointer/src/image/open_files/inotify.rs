//! The watches of an inotify instance.
//!
//! The kernel shows only the inode number of a watched file, and opening a file by its handle needs
//! privileges. The tracer therefore [records the paths](crate::files::FileCalls::on_add_watch).
//! Queued events can be neither copied nor put back, so a checkpoint waits until they are read.
//!
//! When the program deletes a file, the undo log may keep it under a hidden name as a *backup*.

use std::fs::{self, File, Metadata};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use serde::{Deserialize, Serialize};

use super::deleted::Deleted;
use super::{CAPTURE, Creation, Kind, OpenFile, ProcessFd};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{NamedFile, is_unlinked};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::descriptors::set_next_watch;
use crate::tracer::Target;
use crate::tracer::translation::restored as restored_id;

const ACTION: &str = "restore an inotify instance within the limits in fs.inotify";

/// The watches in ascending order of their ids.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inotify(Vec<Watch>);

#[derive(Debug, Serialize, Deserialize)]
struct Watch {
    id: u64,
    mask: u32,
    file: Watched,
}

#[derive(Debug, Serialize, Deserialize)]
enum Watched {
    Named(NamedFile),
    /// A descriptor of a process.
    Open(Pid, i32),
    /// The file remains only as a backup of the undo log.
    Deleted,
}

impl Kind for Inotify {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:inotify")
    }

    /// Saves the watches of the inotify instance `file`, in ascending order of their ids. Refuses
    /// the checkpoint while events are queued, because they can be neither copied nor put back.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        if rustix::io::ioctl_fionread(file.duplicate().context(CAPTURE)?) != Ok(0) {
            return unsupported("has unread inotify events");
        }
        let lines = file.info.lines().filter(|it| it.starts_with("inotify "));
        let watches: Option<Vec<_>> = lines.map(|line| Watch::capture(line, process)).collect();
        let Some(mut watches) = watches else {
            return unsupported(
                "watches a file with inotify that has moved to an unknown directory",
            );
        };
        watches.sort_by_key(|it| it.id);
        Ok(Self(watches))
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        inotify::init(CreateFlags::CLOEXEC).context(ACTION)
    }
}

impl Inotify {
    /// Adds the saved watches to the new inotify `instance`, with their former ids. This runs at
    /// the end of a restore, because the other steps would cause events.
    pub(super) fn restore_watches(&self, instance: &File, process: &mut Target<'_>) -> Result<()> {
        let root = process.files.root();
        for Watch { id, mask, file } in &self.0 {
            // If the file is gone, watch a new, already deleted file instead. Closing that at the
            // end of the iteration makes the kernel report the deletion to the program.
            let target = match file.reopen(process) {
                Some(target) => target,
                None => Deleted::empty_file().recreate(root).context(ACTION)?,
            };
            // The kernel rejects an empty mask, so add `IN_UNMOUNT`, which it reports in any case.
            let mask = WatchFlags::from_bits_retain(mask | libc::IN_UNMOUNT);
            // This ioctl makes the kernel give the next watch its former id.
            set_next_watch(instance, *id).context(ACTION)?;
            inotify::add_watch(instance, procfs::path_of(&target), mask).context(ACTION)?;
            // The next checkpoint needs the path, because the kernel shows only the inode.
            process.file_calls.note_watched(&target);
        }
        Ok(())
    }
}

impl Watch {
    /// Saves the watch that a line of an inotify instance's `fdinfo` describes, such as
    /// `inotify wd:1 ino:2a sdev:800001 mask:2`. Returns `None` if the watched file cannot be
    /// found.
    fn capture(line: &str, process: &Target<'_>) -> Option<Self> {
        // `procfs::field` expects one field per line. All values are hexadecimal.
        let fields = line.replace(' ', "\n");
        let field = |name| procfs::field(&fields, name, 16);
        let device = decode_device(field("sdev")? as u32);
        Some(Self {
            id: field("wd")?,
            mask: field("mask")? as u32,
            file: Watched::find(device, field("ino")?, process)?,
        })
    }
}

/// Converts a device number from the kernel's internal format to that of `stat`.
fn decode_device(device: u32) -> u64 {
    const MINOR_BITS: u32 = 20;
    libc::makedev(device >> MINOR_BITS, device & ((1 << MINOR_BITS) - 1))
}

/// Returns the path with which the watch for `device` and `inode` in `fdinfo` was added, and the
/// device that `stat` reported for that path.
fn recorded_path<'a>(device: u64, inode: u64, process: &'a Target<'_>) -> Option<(&'a Path, u64)> {
    let paths_by_device = process.file_calls.watched.get(&inode)?;
    // On Btrfs and overlayfs, `stat` reports another device than `fdinfo`, so accept a sole entry
    // regardless of its device.
    let (stat_device, path) = if paths_by_device.len() == 1 {
        paths_by_device.first_key_value()?
    } else {
        paths_by_device.get_key_value(&device)?
    };
    Some((path.as_path(), *stat_device))
}

/// Iterates over the entries in the directory of `path`. There are none if it cannot be read.
fn siblings(path: &Path) -> impl Iterator<Item = PathBuf> {
    let directory = path.parent().and_then(|it| fs::read_dir(it).ok());
    let entries = directory.into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path()))
}

impl Watched {
    /// Finds out how a restore can reach the file that inotify watches, of which the kernel shows
    /// only `device` and `inode`. Returns `None` if the file cannot be found.
    ///
    /// The search tries the path with which the watch was added, the job's descriptors, other names
    /// in the same directory, and the deleted files that the undo log retains as backups.
    fn find(device: u64, inode: u64, process: &Target<'_>) -> Option<Self> {
        let (path, stat_device) = recorded_path(device, inode, process)?;
        let is_watched = |it: &Metadata| it.dev() == stat_device && it.ino() == inode;
        let describe_if_watched = |candidate: &Path| {
            let is_match = fs::symlink_metadata(candidate).is_ok_and(|it| is_watched(&it));
            is_match.then(|| Self::at_path(candidate, process))
        };

        if let Some(found) = describe_if_watched(path) {
            return Some(found);
        }
        if let Some(file) = OpenFile::of_job(process).find(|it| is_watched(&it.metadata)) {
            return Some(Self::Open(file.pid, file.number));
        }
        // The file may have been renamed within its directory.
        if let Some(found) = siblings(path).find_map(|sibling| describe_if_watched(&sibling)) {
            return Some(found);
        }
        // If the directory has been deleted too, the search above misses the file's backup, so ask
        // the undo log.
        process
            .files
            .has_backup(stat_device, inode)
            .then_some(Self::Deleted)
    }

    /// Describes the watched file that exists at `path`.
    fn at_path(path: &Path, process: &Target<'_>) -> Self {
        if is_unlinked(path) {
            // The path is only a hidden name of a deleted file, such as a backup.
            Self::Deleted
        } else {
            Self::Named(NamedFile::new(process.files.root().locate(path)))
        }
    }

    /// Opens the watched file during a restore. Returns `None` if the file is gone or cannot be
    /// opened.
    fn reopen(&self, process: &Target<'_>) -> Option<File> {
        match self {
            Self::Named(named) => named.open(process.files.root(), libc::O_PATH).ok(),
            &Self::Open(saved_pid, number) => {
                // The restore may have given the process another id.
                let pid = restored_id(saved_pid);
                ProcessFd { pid, number }.duplicate().ok()
            }
            Self::Deleted => None,
        }
    }
}
