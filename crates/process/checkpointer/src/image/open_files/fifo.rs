//! Named pipes, which may have been deleted.
//!
//! The *companion* is this process, which traces the program. The free function `reopen` opens a
//! file again through `/proc/self/fd`, which gives a new open file description.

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
use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE, reopen};
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, NamedFile, is_unlinked};
use crate::tracer::Target;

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

        let root = process.files.root();
        let mode = file.metadata.mode();
        let node = if !is_unlinked(&file.path) {
            let named = NamedFile::new(root.locate(&file.path));
            Node::Named { file: named, mode }
        } else if process.files.has_name(&file.metadata) {
            // The opened name is deleted, but the FIFO has another hard link, whose path is
            // unknown. A restore could not find it.
            return file.refuse();
        } else {
            Node::Deleted(Deleted::new(root, &file.path, mode))
        };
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
        let mut both_ends = match &self.node {
            Node::Deleted(deleted) => deleted
                .open(context.root)
                .and_then(|it| reopen(&it, OFlags::RDWR | OFlags::NONBLOCK))
                .context(RESTORE)?,
            Node::Named { file, mode } => {
                let path = context.root.resolve(&file.location);
                // The FIFO exists unless it was on the disk of another host. So ignore the error;
                // if the FIFO is still missing, opening it fails.
                let _ = rustix::fs::mkfifoat(CWD, path, (*mode).into());
                let flags = libc::O_RDWR | libc::O_NONBLOCK | libc::O_NOFOLLOW;
                file.open(context.root, flags)?
            }
        };

        // Discard any data from before the failure, which survives while a process outside the job
        // has the FIFO open. The read ends with `EAGAIN` once the FIFO is empty.
        let _ = both_ends.read_to_end(&mut Vec::new());
        self.pipe.fill(&both_ends)?;

        // This end keeps the data in the FIFO when `both_ends` is closed.
        let read_end = reopen(&both_ends, OFlags::RDONLY | OFlags::NONBLOCK);
        Ok(read_end.context(RESTORE)?.into())
    }

    /// Opens another end of the FIFO `file` with `flags`, without waiting for the opposite end.
    /// Also reproduces the hang-up that readers saw if the last writer had left.
    fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
        // A non-blocking open of the write end fails without a reader, so hold one meanwhile. Each
        // `reopen` below is the free function, not this method.
        let _reader = reopen(file, OFlags::RDONLY | OFlags::NONBLOCK)?;
        let end = reopen(file, flags | OFlags::NONBLOCK)?;
        // Opening a write end and closing it immediately makes `poll` report a hang-up to readers.
        if self.has_hung_up {
            reopen(file, OFlags::WRONLY)?;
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

    // Search the job for the opposite end. The permission bits of a link in `/proc/PID/fd` show the
    // access mode of the descriptor, so choose the bit that such an end has.
    let peer_access = match file.flags() & libc::O_ACCMODE {
        // A reader also gets no `HUP` before the first writer has come, so probe for a writer.
        libc::O_RDONLY if may_have_writer(end)? => libc::S_IWUSR,
        libc::O_WRONLY => libc::S_IRUSR,
        // This is a reader without a writer, or an `O_RDWR` descriptor, which is its own peer.
        _ => return Ok(false),
    };
    let is_peer = |other: OpenFile| {
        FileId::of(&other.metadata) == FileId::of(&file.metadata)
            && fs::symlink_metadata(other.link()).is_ok_and(|link| link.mode() & peer_access != 0)
    };
    Ok(!OpenFile::of_job(process).any(is_peer))
}

/// Returns whether a read would get anything but the end of the data. It consumes nothing.
fn may_have_writer(reader: &File) -> io::Result<bool> {
    let (_sink_reader, sink) = io::pipe()?;
    Ok(rustix::pipe::tee(reader, sink, 1, rustix::pipe::SpliceFlags::NONBLOCK) != Ok(0))
}
