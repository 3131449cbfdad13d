//! Anonymous pipes with their contents.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;

use libc::O_DIRECT;
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE, reopen_through_proc};
use crate::error::{Context as _, Result, unsupported};
use crate::tracer::Target;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pipe {
    capacity: usize,
    contents: Vec<u8>,
}

impl Kind for Pipe {
    fn state_is_in_inode(&self) -> bool {
        true
    }

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        let is_pipe = file.path.to_string_lossy().starts_with("pipe:");
        if file.metadata.file_type().is_fifo() && file.flags() & O_DIRECT != 0 {
            return unsupported("has a pipe in packet mode open");
        }
        Ok(is_pipe)
    }

    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        file.duplicate().and_then(peek).context(CAPTURE)
    }

    /// Creates a pipe with the saved data, and returns its read end. Both ends also go into
    /// `context.originals` for the job's descriptors, because an end that is reopened through
    /// `/proc` would gain `O_LARGEFILE`.
    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        let (reader, writer) = io::pipe().context(RESTORE)?;
        let writer = File::from(OwnedFd::from(writer));
        self.fill(&writer)?;
        let reader_copy = File::from(OwnedFd::from(reader.try_clone().context(RESTORE)?));
        let originals = vec![(libc::O_RDONLY, reader_copy), (libc::O_WRONLY, writer)];
        context.originals.set(originals);
        Ok(reader.into())
    }
}

impl Pipe {
    /// Gives the capacity and the contents to an empty pipe.
    pub(super) fn fill(&self, mut writer: &File) -> Result<()> {
        let Self { capacity, contents } = self;
        fcntl_setpipe_size(writer, *capacity).context(format_args!(
            "create a pipe of {capacity} bytes within fs.pipe-max-size and fs.pipe-user-pages-soft"
        ))?;
        writer.write_all(contents).context(RESTORE)
    }
}

/// Returns the capacity and the contents of a pipe, without consuming them.
fn peek(mut pipe: File) -> io::Result<Pipe> {
    if needs_new_read_end(&pipe)? {
        pipe = reopen_through_proc(&pipe, OFlags::RDONLY | OFlags::NONBLOCK)?;
    }

    let capacity = fcntl_getpipe_size(&pipe)?;
    let mut contents = Vec::new();
    if rustix::io::ioctl_fionread(&pipe)? > 0 {
        // Copy the data into a second pipe. The call of `tee` drops `writer`, so that `read_to_end`
        // reaches the end of the data.
        let (mut reader, writer) = io::pipe()?;
        fcntl_setpipe_size(&writer, capacity)?;
        tee(&pipe, writer, capacity, SpliceFlags::NONBLOCK)?;
        reader.read_to_end(&mut contents)?;
    }
    Ok(Pipe { capacity, contents })
}

/// Returns whether the descriptor `pipe` is insufficient for [`peek`].
fn needs_new_read_end(pipe: &File) -> io::Result<bool> {
    let flags = fcntl_getfl(pipe)?;
    // An `O_PATH` descriptor cannot even query the pipe.
    if flags.contains(OFlags::PATH) {
        return Ok(true);
    }
    // A new reader could wake a process, so a write end is reopened only if there is data to copy.
    Ok(flags.contains(OFlags::WRONLY) && rustix::io::ioctl_fionread(pipe)? > 0)
}
