//! Named pipes, which may have been deleted.
//!
//! The *companion* is this process, which traces the program.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use rustix::event::PollFlags;
use rustix::fs::{Access, CWD, OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};

use super::deleted::Deleted;
use super::fdinfo::readiness;
use super::pipe::Pipe;
use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE, reopen_through_proc};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, NamedFile, Root, is_unlinked};
use crate::tracer::Target;

/// The permission bits by which a link in `/proc/PID/fd` shows the access mode of its descriptor.
const READING: u32 = libc::S_IRUSR;
const WRITING: u32 = libc::S_IWUSR;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Fifo {
    node: Node,
    pipe: Pipe,
    /// Whether the last writer has left. Before the first writer, `poll` reports no hang-up.
    has_hung_up: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Node {
    Named { file: NamedFile, mode: u32 },
    Deleted(Deleted),
}

impl Node {
    /// Saves how a restore reaches the inode of the FIFO `file`, or refuses the checkpoint.
    fn capture(file: &OpenFile, process: &Target<'_>) -> Result<Self> {
        let root = process.files.root();
        let mode = file.metadata.mode();
        if !is_unlinked(&file.path) {
            let named = NamedFile::new(root.locate(&file.path));
            return Ok(Self::Named { file: named, mode });
        }
        if process.files.has_name(&file.metadata) {
            // The opened name is deleted, but the FIFO has another hard link, whose path is
            // unknown. A restore could not find it.
            return file.refuse();
        }
        Ok(Self::Deleted(Deleted::new(root, &file.path, mode)))
    }

    /// Creates the FIFO if it is missing, and opens it for non-blocking reading and writing.
    fn open_both_ends(&self, root: &Root) -> Result<File> {
        match self {
            Self::Deleted(deleted) => {
                let inode = deleted.recreate(root).context(RESTORE)?;
                reopen_through_proc(&inode, OFlags::RDWR | OFlags::NONBLOCK).context(RESTORE)
            }
            Self::Named { file, mode } => {
                let path = root.resolve(&file.location);
                // The FIFO exists unless it was on the disk of another host. So ignore the error;
                // if the FIFO is still missing, opening it fails.
                let _ = rustix::fs::mkfifoat(CWD, path, (*mode).into());
                let flags = libc::O_RDWR | libc::O_NONBLOCK | libc::O_NOFOLLOW;
                let both_ends = file.open(root, flags)?;
                Ok(both_ends)
            }
        }
    }
}

impl Kind for Fifo {
    fn state_is_in_inode(&self) -> bool {
        true
    }

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.metadata.file_type().is_fifo() && file.flags() & libc::O_PATH == 0)
    }

    /// Saves the location and the unread data of the named pipe `file`, and whether its last writer
    /// has left. Refuses the checkpoint if a restore could not open the FIFO, or if a process
    /// outside the job has its other end.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let end = file.duplicate().context(CAPTURE)?;
        // A restore opens both ends, so it needs read and write permission.
        if rustix::fs::access(file.link(), Access::READ_OK | Access::WRITE_OK).is_err() {
            return file.refuse();
        }
        // An outside peer is not restored, and its absence would look like the end of the data.
        if has_outside_peer(file, &end, process).context(CAPTURE)? {
            let path = file.path.display();
            let text = format!("shares the FIFO {path} with a process outside the job");
            return unsupported(text);
        }

        let node = Node::capture(file, process)?;
        let has_hung_up = readiness(&end).contains(PollFlags::HUP);
        Ok(Self {
            node,
            pipe: Pipe::capture(file, process)?,
            has_hung_up,
        })
    }

    /// Creates the FIFO if it is missing, replaces its data with the saved data, and returns a read
    /// end.
    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        let mut both_ends = self.node.open_both_ends(context.root)?;

        // Discard any data from before the failure, which survives while a process outside the job
        // has the FIFO open. The read ends with `EAGAIN` once the FIFO is empty.
        let _ = both_ends.read_to_end(&mut Vec::new());
        self.pipe.fill(&both_ends)?;

        // This end keeps the data in the FIFO when `both_ends` is closed.
        let read_end = reopen_through_proc(&both_ends, OFlags::RDONLY | OFlags::NONBLOCK);
        Ok(read_end.context(RESTORE)?.into())
    }

    /// Opens another end of the FIFO `file` with `flags`, without waiting for the opposite end.
    /// Also reproduces the hang-up that readers saw if the last writer had left.
    fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
        // A non-blocking open of the write end fails without a reader, so hold one meanwhile.
        let _reader = reopen_through_proc(file, OFlags::RDONLY | OFlags::NONBLOCK)?;
        let end = reopen_through_proc(file, flags | OFlags::NONBLOCK)?;
        // Opening a write end and closing it immediately makes `poll` report a hang-up to readers.
        if self.has_hung_up {
            drop(reopen_through_proc(file, OFlags::WRONLY)?);
        }
        // Remove `O_NONBLOCK` unless the program had it. `F_SETFL` rejects an `O_PATH` descriptor,
        // which gets here if the same FIFO was first captured through an ordinary descriptor.
        if !flags.contains(OFlags::PATH) {
            fcntl_setfl(&end, flags)?;
        }
        Ok(end)
    }
}

/// Returns whether the opposite end of the FIFO `file` is open, but in no process of the job. `end`
/// is the companion's duplicate of `file`.
fn has_outside_peer(file: &OpenFile, end: &File, process: &Target<'_>) -> io::Result<bool> {
    // A reader gets `HUP` and a writer gets `ERR` if the opposite end is closed.
    if readiness(end).intersects(PollFlags::HUP | PollFlags::ERR) {
        return Ok(false);
    }

    match file.flags() & libc::O_ACCMODE {
        // A reader also gets no `HUP` before the first writer has come, so probe for a writer.
        libc::O_RDONLY => Ok(may_have_writer(end)? && !is_open_in_job(file, WRITING, process)),
        libc::O_WRONLY => Ok(!is_open_in_job(file, READING, process)),
        // An `O_RDWR` descriptor is its own peer.
        _ => Ok(false),
    }
}

/// Returns whether a process of the job has the FIFO `file` open for `access`, which is [`READING`]
/// or [`WRITING`].
fn is_open_in_job(file: &OpenFile, access: u32, process: &Target<'_>) -> bool {
    OpenFile::of_job(process).any(|other| {
        FileId::of(&other.metadata) == FileId::of(&file.metadata)
            && fs::symlink_metadata(other.link()).is_ok_and(|link| link.mode() & access != 0)
    })
}

/// Returns whether a read would get anything but the end of the data. It consumes nothing.
fn may_have_writer(reader: &File) -> io::Result<bool> {
    let (_sink_reader, sink) = io::pipe()?;
    Ok(rustix::pipe::tee(reader, sink, 1, rustix::pipe::SpliceFlags::NONBLOCK) != Ok(0))
}
