//! What `/proc` shows about the file that a descriptor refers to.

use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::ProcessFd;
use crate::container::Views;
use crate::error::{Context as _, Result, device_remedy, unsupported};
use crate::files::is_unlinked;
use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Target;

/// The magic numbers of internal file systems whose objects look like regular files in `/`.
const SPECIAL_FILES: [(i64, &str); 4] = [
    (0x1980_0202, "a POSIX message queue"),
    (0x5345_434d, "a memfd_secret descriptor"),
    (0x444d_4142, "a DMA buffer"),
    (libc::HUGETLBFS_MAGIC, "a hugetlb memfd"),
];

/// The file that process `pid` has open as descriptor `number`.
pub(crate) struct OpenFile {
    pub(crate) pid: Pid,
    pub(crate) number: i32,
    /// The path of the file, or a label such as `pipe:[7]`.
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
    /// The contents of `/proc/PID/fdinfo/NUMBER`, which are read only for a capture.
    pub(crate) info: String,
}

impl OpenFile {
    /// Lists the descriptors of process `pid` in ascending order. Their `info` stays empty; a
    /// capture reads it from `fdinfo` later.
    pub(crate) fn list(pid: Pid) -> Result<Vec<Self>> {
        let entries =
            fs::read_dir(format!("/proc/{pid}/fd")).context("list the program's descriptors")?;
        // A running program may close a descriptor meanwhile, so entries that fail are skipped.
        let describe = |entry: io::Result<fs::DirEntry>| {
            let link = entry.ok()?.path();
            Some(Self {
                pid,
                number: link.file_name()?.to_str()?.parse().ok()?,
                path: fs::read_link(&link).ok()?,
                metadata: fs::metadata(&link).ok()?,
                info: String::new(),
            })
        };
        Ok(entries.filter_map(describe).collect())
    }

    /// If the file was opened in a container, replaces `path` with one that is valid for this
    /// process. Refuses the checkpoint if there is none.
    pub(crate) fn convert_container_path(&mut self, views: &Views) -> Result<()> {
        if views.all.is_empty() || !self.path.is_absolute() || is_unlinked(&self.path) {
            return Ok(());
        }
        self.path = match views.find_open(self.pid, &self.path, &self.metadata) {
            // Paths that start at a directory must still see the container's mounts.
            Some(found) if self.metadata.is_dir() => found.path,
            // Only the host's pseudo-terminals are restored.
            Some(found) if found.on_host.is_none() && found.kind == "devpts" => {
                return self.refuse();
            }
            Some(found) => found.preferred_path(),
            None if views.of(self.pid).is_none() => return Ok(()),
            None => return self.refuse(),
        };
        Ok(())
    }

    /// Iterates over the descriptors of all processes in the job of `process`.
    pub(super) fn of_job(process: &Target<'_>) -> impl Iterator<Item = Self> {
        let processes = process.tasks.iter().filter(|it| it.id.tid == it.id.pid);
        processes.flat_map(|it| Self::list(it.id.pid).unwrap_or_default())
    }

    /// Returns whether this is an `O_PATH` descriptor of an entry in a file system.
    pub(super) fn is_path_only(&self) -> bool {
        let flags = || rustix::fs::fcntl_getfl(self.duplicate().ok()?).ok();
        self.path.is_absolute() && flags().is_some_and(|it| it.contains(rustix::fs::OFlags::PATH))
    }

    /// Returns the flags of `open(2)`.
    pub(crate) fn flags(&self) -> i32 {
        procfs::field(&self.info, "flags", 8).unwrap_or(0) as i32
    }

    /// Returns the path through which the file can be opened again.
    pub(super) fn link(&self) -> String {
        format!("/proc/{}/fd/{}", self.pid, self.number)
    }

    /// Returns the process and the number of this descriptor.
    pub(super) fn process_fd(&self) -> ProcessFd {
        ProcessFd {
            pid: self.pid,
            number: self.number,
        }
    }

    /// Returns a descriptor of the companion for the same open file description.
    pub(super) fn duplicate(&self) -> io::Result<File> {
        self.process_fd().duplicate()
    }

    /// Returns whether this is a regular file or a directory, and not an object that looks like
    /// one.
    pub(super) fn is_ordinary(&self) -> bool {
        (self.metadata.is_file() || self.metadata.is_dir())
            && self.path.is_absolute()
            && !is_of_process(&self.path)
            && self.special_name().is_none()
    }

    /// Returns a description for error messages if this is a kernel object that only looks like a
    /// regular file, such as a POSIX message queue. See [`SPECIAL_FILES`].
    fn special_name(&self) -> Option<&'static str> {
        // `/proc` shows all such objects directly in `/`, so other files need no `statfs`.
        if self.path.parent()? != "/" {
            return None;
        }
        let file_system = rustix::fs::statfs(self.link()).ok()?.f_type;
        let (_, name) = SPECIAL_FILES
            .iter()
            .find(|(magic, _)| *magic == file_system)?;
        Some(name)
    }

    /// Refuses a checkpoint because the file is of an unknown kind.
    pub(super) fn refuse<T>(&self) -> Result<T> {
        let path = self.path.to_string_lossy();
        let name = self.special_name().unwrap_or(&path);
        unsupported(format!("has {name} open{}", device_remedy(&self.path)))
    }
}

/// Returns the events that `poll(2)` reports for `file` at present.
pub(crate) fn readiness(file: &File) -> PollFlags {
    let mut files = [PollFd::new(file, PollFlags::IN | PollFlags::OUT)];
    let _ = rustix::io::retry_on_intr(|| poll(&mut files, Some(&Timespec::default())));
    files[0].revents()
}

/// Returns whether `path` is in the directory of a process in `/proc`, other than a file of a
/// container that is reached through `/proc/PID/root`.
pub(crate) fn is_of_process(path: &Path) -> bool {
    let path = path.to_string_lossy();
    let Some(below_proc) = path.strip_prefix("/proc/") else {
        return false;
    };
    below_proc.starts_with(char::is_numeric) && below_proc.split('/').nth(1) != Some("root")
}
