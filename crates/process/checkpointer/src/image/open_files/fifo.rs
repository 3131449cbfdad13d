//! Named pipes, which may have been deleted.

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
    fn is_inode(&self) -> bool {
        true
    }

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.metadata.file_type().is_fifo() && file.flags() & libc::O_PATH == 0)
    }

    /// Saves the location and the unread data of a FIFO that only the job uses.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let end = file.duplicate().context(CAPTURE)?;
        // A restore opens both ends.
        if rustix::fs::access(file.link(), Access::READ_OK | Access::WRITE_OK).is_err() {
            return file.refuse();
        }
        // After a restore, the loss of that process would look like the end of the data.
        if has_outside_peer(file, &end, process).context(CAPTURE)? {
            let path = file.path.display();
            let text = format!("shares the FIFO {path} with a process outside the job");
            return unsupported(text);
        }
        let root = process.files.root();
        let mode = file.metadata.mode();
        let node = if !is_unlinked(&file.path) {
            let file = NamedFile::new(root.locate(&file.path));
            Node::Named { file, mode }
        } else if process.files.has_name(&file.metadata) {
            // The FIFO still has a hard link at an unknown path.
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
                // The FIFO exists unless it was on the disk of another host.
                let path = context.root.resolve(&file.location);
                let _ = rustix::fs::mkfifoat(CWD, path, (*mode).into());
                let flags = libc::O_RDWR | libc::O_NONBLOCK | libc::O_NOFOLLOW;
                file.open(context.root, flags)?
            }
        };
        // A process outside the job may have retained data from before the failure.
        let _ = both_ends.read_to_end(&mut Vec::new());
        self.pipe.fill(&both_ends)?;
        Ok(reopen(&both_ends, OFlags::NONBLOCK)
            .context(RESTORE)?
            .into())
    }

    /// Opens an end of the FIFO with `flags`, without waiting for the opposite end.
    fn reopen(&self, file: &File, flags: OFlags) -> io::Result<File> {
        // Opening the write end fails without a reader.
        let _reader = reopen(file, OFlags::NONBLOCK)?;
        let end = reopen(file, flags | OFlags::NONBLOCK)?;
        // A writer that comes and goes leaves a hang-up for the existing readers.
        if self.has_hung_up {
            reopen(file, OFlags::WRONLY)?;
        }
        if !flags.contains(OFlags::PATH) {
            fcntl_setfl(&end, flags)?;
        }
        Ok(end)
    }
}

/// Returns whether the opposite of `end` is open, but not in the job.
fn has_outside_peer(file: &OpenFile, end: &File, process: &Target<'_>) -> io::Result<bool> {
    if readiness(end).intersects(PollFlags::HUP | PollFlags::ERR) {
        return Ok(false);
    }
    let peer_access = match file.flags() & libc::O_ACCMODE {
        libc::O_RDONLY if may_have_writer(end)? => libc::S_IWUSR,
        libc::O_WRONLY => libc::S_IRUSR,
        _ => return Ok(false),
    };
    // The mode of a link in `/proc` shows the access mode of the descriptor.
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
