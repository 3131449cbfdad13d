//! Passes regular files on the client's standard output and standard error to the program.
//!
//! The program then writes them itself, and the undo log rolls them back. That needs a companion on
//! the client's host. Otherwise, the program gets pipes, and its [output](super::output_queue)
//! passes through the heap.
//!
//! While the job runs, its `--dir` has a symbolic link to each file. A copy replaces the link when
//! the job ends, so that repeating the command can print the output again.
//!
//! The *client* is the command that submits the job. The *companion* is the worker process that
//! runs the program. The *heap* is the cluster's shared storage. `--dir` is the job's data
//! directory.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use plurix::private;
use plurix_checkpointer::path_of;
use plurix_jobs::unmodified::output_copies;
use plurix_undo::OUTPUT_BYTES_MAX;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Deserialize, Serialize};

/// How a companion can get the files on the client's standard streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OutputAccess {
    /// It cannot, or the heap must contain the output.
    #[default]
    None,
    /// It runs on the same host, and can open a file that is in append mode again.
    Reopened,
    /// It descends from the client.
    Inherited,
}

impl OutputAccess {
    /// Returns whether a companion can write to a file that the client has opened with `flags`.
    fn can_reach(self, flags: OFlags) -> bool {
        match self {
            Self::None => false,
            // A reopened file does not share the offset, which is harmless only in append mode.
            Self::Reopened => flags.contains(OFlags::APPEND),
            Self::Inherited => flags & OFlags::RWMODE != OFlags::RDONLY,
        }
    }
}

/// A regular file on a standard stream, as the client has found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutputFile {
    /// The absolute path, and the one that is relative to the job's directory if it can be.
    path: OsString,
    location: OsString,
    /// The device and the inode.
    id: [u64; 2],
    /// The number of the descriptor that the client's descendants inherit.
    descriptor: i32,
    is_appending: bool,
    /// The offset of the job's first byte, and whether that was the end of the file.
    start: u64,
    starts_at_end: bool,
}

fn id(metadata: &fs::Metadata) -> [u64; 2] {
    [metadata.dev(), metadata.ino()]
}

impl OutputFile {
    /// Checks whether the job can write directly to the file on this process's output `stream`. It
    /// must be a regular file that the job can obtain with this `access`, and that the user can
    /// read and write by its name, as a rollback needs to.
    ///
    /// If so, returns a description, and a descriptor that all later child processes inherit.
    pub(crate) fn find(stream: BorrowedFd<'_>, access: OutputAccess) -> Option<(Self, OwnedFd)> {
        let mut file = File::from(stream.try_clone_to_owned().ok()?);
        let metadata = file.metadata().ok().filter(fs::Metadata::is_file)?;
        let flags = fcntl_getfl(&file).ok()?;
        let is_appending = flags.contains(OFlags::APPEND);
        if !access.can_reach(flags) {
            return None;
        }

        // Get the file's name from its link in `/proc`. The name must still refer to this file, and
        // allow reading and writing.
        let path = fs::read_link(path_of(&file)).ok()?;
        let named = File::options().read(true).write(true).open(&path).ok()?;
        if id(&named.metadata().ok()?) != id(&metadata) {
            return None;
        }

        // The offset of the job's first byte.
        let start = if is_appending {
            metadata.len()
        } else {
            file.stream_position().ok()?
        };
        let directory = std::env::current_dir().ok()?;
        let found = Self {
            // A relative path still identifies the file after its directory has been moved.
            location: path.strip_prefix(directory).unwrap_or(&path).into(),
            path: path.into(),
            id: id(&metadata),
            descriptor: file.as_raw_fd(),
            is_appending,
            start,
            starts_at_end: start >= metadata.len(),
        };
        // Clear close-on-exec, so that the companions inherit the descriptor.
        fcntl_setfd(&file, FdFlags::empty()).ok()?;
        Some((found, file.into()))
    }

    pub(crate) fn path(&self) -> &Path {
        self.path.as_ref()
    }

    /// Returns this file, with the lower of the two `start` offsets, if it takes the place of
    /// `earlier`. That file may have been moved, copied or created again.
    pub(crate) fn continuing(&self, earlier: &Self) -> Option<Self> {
        let has_same_name = self.location == earlier.location || self.path == earlier.path;
        if !self.is_same(earlier) && !has_same_name {
            return None;
        }
        Some(Self {
            start: self.start.min(earlier.start),
            ..self.clone()
        })
    }

    /// Obtains this output file in the job's worker: through the descriptor inherited from the
    /// submitting command, or else by name, if the file is in append mode. Returns `None` if
    /// neither leads to the same file, as on another host.
    pub(crate) fn open(&self) -> Option<File> {
        let is_same = |file: &File| file.metadata().is_ok_and(|found| id(&found) == self.id);
        if let Ok(inherited) = plurix_checkpointer::duplicate_descriptor(self.descriptor)
            && is_same(&inherited)
        {
            return Some(inherited);
        }
        if !self.is_appending {
            return None;
        }

        // The name may now belong to a FIFO, on which a blocking `open` would wait for a reader.
        let file = File::options()
            .append(true)
            .custom_flags(OFlags::NONBLOCK.bits() as i32)
            .open(&self.path)
            .ok()?;
        // Clear `O_NONBLOCK`, which the program would otherwise see on its stream.
        rustix::fs::fcntl_setfl(&file, OFlags::APPEND).ok()?;
        is_same(&file).then_some(file)
    }

    /// Sets the offset of `file` for a program that starts from its beginning.
    pub(crate) fn rewind(&self, mut file: &File) -> io::Result<()> {
        let start = if self.starts_at_end {
            SeekFrom::End(0)
        } else {
            SeekFrom::Start(self.start)
        };
        file.seek(start).map(drop)
    }

    /// Makes the copy of stream `index` in the job directory `dir` a link to the file.
    pub(crate) fn link(&self, dir: &Path, index: usize) -> io::Result<()> {
        replace_copy(dir, index, |draft| {
            std::os::unix::fs::symlink(&self.path, draft)
        })
    }

    /// Saves what a finished job has written to `file`, its output stream `index`, in the job
    /// directory `dir`, so that it can be printed again. The copy replaces a symbolic link to the
    /// file. If the output exceeds `OUTPUT_BYTES_MAX`, nothing is saved, and the link remains.
    pub(crate) fn retain(&self, file: &File, dir: &Path, index: usize) -> io::Result<()> {
        // Open the file again, because `file` may be write-only, and its offset is shared.
        let mut source = File::open(path_of(file))?;
        if source.metadata()?.len() > self.start + OUTPUT_BYTES_MAX {
            return Ok(());
        }
        source.seek(SeekFrom::Start(self.start))?;
        replace_copy(dir, index, |draft| {
            let mut copy = private::create(draft)?;
            io::copy(&mut source.take(OUTPUT_BYTES_MAX), &mut copy)?;
            copy.sync_data()
        })
    }

    /// Returns whether both are the same file.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

/// Atomically replaces the file in the job directory `dir` that keeps a copy of, or links to, the
/// job's output stream `index`. `create` makes the new file at the temporary path that it gets.
fn replace_copy(
    dir: &Path,
    index: usize,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let path = &output_copies(dir)[index];
    let draft: PathBuf = path.with_extension("new");
    let parent_dir = path.with_file_name("");
    private::create_dir(&parent_dir)?;
    // An interrupted attempt may have left the temporary file, but usually it does not exist.
    let _ = fs::remove_file(&draft);
    let replaced = create(&draft).and_then(|()| fs::rename(&draft, path));
    if replaced.is_err() {
        let _ = fs::remove_file(&draft);
    }
    replaced
}
