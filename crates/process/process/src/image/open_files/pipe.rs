//! Anonymous pipes with their contents.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;

use libc::{O_DIRECT, O_NONBLOCK};
use rustix::pipe::{SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, tee};
use serde::{Deserialize, Serialize};

use super::{CAPTURE, Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result, unsupported};
use crate::tracer::Target;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Pipe {
    capacity: usize,
    contents: Vec<u8>,
}

impl Kind for Pipe {
    const IS_INODE: bool = true;

    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        let is_pipe = file.path.to_string_lossy().starts_with("pipe:");
        if is_pipe && file.flags() & O_DIRECT != 0 {
            return unsupported("has a pipe in packet mode open");
        }
        Ok(is_pipe)
    }

    fn capture(file: &OpenFile, _: &mut Target<'_>) -> Result<Self> {
        peek(&file.link()).context(CAPTURE)
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        let Self { capacity, contents } = self;
        let (reader, mut writer) = io::pipe().context(RESTORE)?;
        fcntl_setpipe_size(&writer, *capacity).context(format_args!(
            "create a pipe of {capacity} bytes within fs.pipe-max-size and fs.pipe-user-pages-soft"
        ))?;
        writer.write_all(contents).context(RESTORE)?;
        Ok(reader.into())
    }
}

/// Returns the capacity and the contents of the pipe at `path`, without consuming them.
fn peek(path: &str) -> io::Result<Pipe> {
    let pipe = File::options()
        .read(true)
        .custom_flags(O_NONBLOCK)
        .open(path)?;
    let (capacity, mut contents) = (fcntl_getpipe_size(&pipe)?, Vec::new());
    if rustix::io::ioctl_fionread(&pipe)? > 0 {
        let (mut reader, writer) = io::pipe()?;
        fcntl_setpipe_size(&writer, capacity)?;
        tee(&pipe, writer, capacity, SpliceFlags::NONBLOCK)?;
        reader.read_to_end(&mut contents)?;
    }
    Ok(Pipe { capacity, contents })
}
