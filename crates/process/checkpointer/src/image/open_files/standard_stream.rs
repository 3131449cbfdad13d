//! The standard streams: those that the [`Host`](crate::Host) serves, and the regular files whose
//! open file descriptions the job shares with its caller.
//!
//! The *job* is the tree of processes that is checkpointed. An `OpenFile` describes one of its
//! descriptors, and has the `fdinfo` text in `info`.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::fs::{OFlags, fcntl_setfl};
use serde::{Deserialize, Serialize};

use super::{Creation, Kind, OpenFile, RESTORE};
use crate::error::{Context as _, Result};
use crate::files::FileId;
use crate::procfs;
use crate::sys::descriptors::share_description;
use crate::tracer::Target;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stream {
    /// An index into [`Launch::streams`](crate::Launch::streams).
    index: usize,
    /// The offset of a regular file, unless that is its end, which other processes may move.
    offset: Option<u64>,
}

/// Returns the index of the standard stream that `file` is.
fn stream_index(file: &OpenFile, process: &Target<'_>) -> Option<usize> {
    const STDOUT: usize = 1;
    const STDERR: usize = 2;

    let id = FileId::of(&file.metadata);
    if let Some(served_by_host) = process.streams.number_of(id) {
        return Some(served_by_host);
    }
    [STDOUT, STDERR].into_iter().find(|&index| {
        // This is `None` unless the stream is redirected to a regular file.
        let output = process.files.root().output_file(index - STDOUT);
        output.is_some_and(|output| is_redirected_output(file, output))
    })
}

/// Returns whether `file` is the regular file `output`, to which the job's standard output or
/// standard error is redirected. The same file, opened separately by the program, does not count.
fn is_redirected_output(file: &OpenFile, output: &File) -> bool {
    let is_same_inode =
        plurix_undo::Stat::identify(output).is_ok_and(|it| it.id == FileId::of(&file.metadata));
    if !is_same_inode {
        return false;
    }

    // `info` is empty during a preliminary check of a running process, whose descriptor cannot
    // always be duplicated. The same inode suffices there, because the capture checks again.
    let is_preliminary_check = file.info.is_empty();
    let shares_description = || share_description([output.as_fd(), file.duplicate()?.as_fd()]);
    is_preliminary_check || shares_description().unwrap_or(false)
}

impl Stream {
    /// Restores the offset and the `flags`. A regular file may have been replaced by a pipe.
    pub(super) fn restore_offset_and_flags(
        &self,
        mut file: &File,
        flags: OFlags,
    ) -> io::Result<()> {
        if file.metadata()?.is_file() {
            file.seek(self.offset.map_or(SeekFrom::End(0), SeekFrom::Start))?;
        }
        Ok(fcntl_setfl(
            file,
            flags & (OFlags::NONBLOCK | OFlags::APPEND),
        )?)
    }
}

impl Kind for Stream {
    fn matches(file: &OpenFile, process: &Target<'_>) -> Result<bool> {
        Ok(stream_index(file, process).is_some())
    }

    /// Saves which of the job's standard streams `file` is. Its offset is saved only if it lies
    /// inside the file, and `O_APPEND` is off. Otherwise, a restore continues at the end, which
    /// other processes may move.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let Some(index) = stream_index(file, process) else {
            return file.refuse();
        };
        let offset = procfs::field(&file.info, "pos", 10);
        let needs_saving =
            |offset: &u64| *offset < file.metadata.len() && file.flags() & libc::O_APPEND == 0;
        Ok(Self {
            index,
            offset: offset.filter(needs_saving),
        })
    }

    fn create(&self, context: &Creation<'_>) -> Result<OwnedFd> {
        context.streams[self.index].try_clone().context(RESTORE)
    }
}
