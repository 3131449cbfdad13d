//! `sendfile`, `splice` and `copy_file_range` to a regular file or a standard stream.
//!
//! The companion makes these calls itself, and limits them to the bytes that the source has
//! already. The undo log then knows their length, and they never wait for another process.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::{FileExt, FileTypeExt};

use libc::*;
use plurix_undo::Write;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::pipe::SpliceFlags;

use super::Outcome;
use super::decode::WRITE_BYTES_MAX;
use crate::sys::{self, ptrace::Syscall};
use crate::tracer::Tracee;

pub(crate) const CALLS: [c_long; 3] = [SYS_sendfile, SYS_splice, SYS_copy_file_range];

/// A call that moves bytes between two descriptors.
#[derive(Debug)]
pub(crate) struct Splice {
    tracee: Tracee,
    number: c_long,
    source: File,
    target: File,
    /// The addresses of the explicit offsets of the source and the target, and their values.
    addresses: [u64; 2],
    offsets: [Option<u64>; 2],
    length: u64,
    flags: c_uint,
}

impl Splice {
    /// Returns `None` for a call that fails because of its arguments.
    pub(crate) fn decode(tracee: Tracee, call: &Syscall) -> Option<Self> {
        let [source, from, target, to, length, flags] = match (call.number, call.arguments) {
            (SYS_sendfile, [target, source, from, length, ..]) => {
                [source, from, target, 0, length, 0]
            }
            (SYS_copy_file_range, [.., flags]) if flags as c_uint != 0 => return None,
            (_, arguments) => arguments,
        };
        let offset = |at| (at != 0).then(|| tracee.read(at)).transpose().ok();
        Some(Self {
            tracee,
            number: call.number,
            source: tracee.descriptor(source as c_int).ok()?,
            target: tracee.descriptor(target as c_int).ok()?,
            addresses: [from, to],
            offsets: [offset(from)?, offset(to)?],
            length: length.min(WRITE_BYTES_MAX),
            flags: flags as c_uint,
        })
    }

    /// Limits the call to the available bytes. Returns its outcome if it is not to be made now.
    pub(crate) fn limit(&mut self, is_stream: bool) -> io::Result<Option<Outcome>> {
        let source = self.source.metadata()?;
        let is_rejected = match is_stream {
            true => self.number == SYS_copy_file_range || self.offsets[1].is_some(),
            false => fcntl_getfl(&self.target)?.contains(OFlags::APPEND),
        };
        let available = if is_rejected || self.length == 0 {
            return Ok(Some(Outcome::Proceed));
        } else if source.file_type().is_fifo() && self.number == SYS_splice {
            let mut fds = [PollFd::new(&self.source, PollFlags::IN)];
            if poll(&mut fds, Some(&Default::default()))? == 0 {
                let waits = self.flags & SPLICE_F_NONBLOCK == 0
                    && !fcntl_getfl(&self.source)?.contains(OFlags::NONBLOCK);
                return match waits {
                    true => Ok(Some(Outcome::Retry)),
                    false => Err(io::Error::from_raw_os_error(EAGAIN)),
                };
            }
            rustix::io::ioctl_fionread(&self.source)?
        } else if source.is_file() && (source.len() > 0 || self.source.read_at(&mut [0], 0)? == 0) {
            let offset = self.offsets[0].map_or_else(|| self.source.stream_position(), Ok)?;
            source.len().saturating_sub(offset)
        } else {
            // The size of a device or of a file in `/proc` is unknown, so the program must read it.
            return Err(io::Error::from_raw_os_error(EINVAL));
        };
        self.length = self.length.min(available);
        Ok(None)
    }

    /// Returns whether the source has ended.
    pub(crate) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Describes the change to a regular file.
    pub(crate) fn as_write(&mut self) -> io::Result<Write> {
        let size_limit = sys::file_size_limit(self.tracee.pid)?;
        let offset = self.offsets[1].map_or_else(|| self.target.stream_position(), Ok)?;
        if offset >= size_limit && self.length > 0 {
            return Err(io::Error::from_raw_os_error(EFBIG));
        }
        self.length = self.length.min(size_limit.saturating_sub(offset));
        Ok(Write {
            file: self.target.try_clone()?,

            length: self.length,
            read: Box::new(|_, _| Err(io::ErrorKind::Unsupported.into())),
            offset: self.offsets[1],
            flags: 0,
            size_limit,
            is_transfer: true,
        })
    }

    /// Makes the call, and returns the number of bytes.
    pub(crate) fn execute(&self) -> io::Result<usize> {
        let (source, target, length) = (&self.source, &self.target, self.length as usize);
        let mut offsets = self.offsets;
        let [from, to] = offsets.each_mut().map(Option::as_mut);
        self.advance(match self.number {
            SYS_sendfile => rustix::fs::sendfile(target, source, from, length),
            SYS_splice => {
                rustix::pipe::splice(source, from, target, to, length, SpliceFlags::NONBLOCK)
            }
            _ => rustix::fs::copy_file_range(source, from, target, to, length),
        }?)
    }

    /// Takes the next part of a stream from the source, after `done` bytes. It is empty at the end.
    pub(crate) fn read(&mut self, done: usize) -> io::Result<Vec<u8>> {
        const PART_BYTES: usize = 16 << 20;
        let mut bytes = vec![0; PART_BYTES.min(self.length as usize - done)];
        let count = match self.offsets[0] {
            Some(offset) => self.source.read_at(&mut bytes, offset + done as u64)?,
            None => self.source.read(&mut bytes)?,
        };
        bytes.truncate(count);
        self.advance(done + count).map(|_| bytes)
    }

    fn advance(&self, count: usize) -> io::Result<usize> {
        for (address, offset) in self.addresses.into_iter().zip(self.offsets) {
            offset.map_or(Ok(()), |it| {
                self.tracee.write(address, &(it + count as u64))
            })?;
        }
        Ok(count)
    }
}
