//! `sendfile`, `splice` and `copy_file_range` to a regular file or a standard stream.
//!
//! The tracer makes these calls for the program, and limits them to the bytes that the source
//! has. The undo log then knows their length, and they never wait for another process.

use std::fs::{File, Metadata};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::{FileExt, FileTypeExt};

use libc::*;
use plurix_undo::Write;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl};
use rustix::pipe::SpliceFlags;

use super::writes::WRITE_BYTES_MAX;
use crate::sys::{self, ptrace::Syscall};
use crate::tracer::Tracee;

/// Whether the tracer can make a [`Splice`] now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    /// The source is an empty pipe, for which the program would wait.
    WouldBlock,
    /// The call is empty, or the kernel rejects it, so the program can make it itself.
    HasNoEffect,
}

/// The source or the target of a [`Splice`].
#[derive(Debug)]
struct End {
    file: File,
    /// The offset that the call gives, if it does not use that of the file.
    offset: Option<u64>,
    /// Where the program has stored that offset.
    offset_address: u64,
}

impl End {
    /// Decodes the source or the target of a `splice`-like call of `tracee`. Duplicates
    /// `descriptor`, and reads the explicit file offset that `offset_address` points to. Returns
    /// `None` if the descriptor or the pointer is invalid.
    fn decode(tracee: Tracee, descriptor: u64, offset_address: u64) -> Option<Self> {
        let offset = match offset_address {
            // With a null pointer, the call uses the descriptor's own position.
            0 => None,
            address => Some(tracee.read(address).ok()?),
        };
        let file = tracee.descriptor(descriptor as c_int).ok()?;
        Some(Self {
            file,
            offset,
            offset_address,
        })
    }

    /// Returns the offset at which the transfer starts.
    fn position(&mut self) -> io::Result<u64> {
        match self.offset {
            Some(offset) => Ok(offset),
            None => self.file.stream_position(),
        }
    }
}

/// A call that moves bytes between two descriptors.
#[derive(Debug)]
pub(crate) struct Splice {
    tracee: Tracee,
    number: c_long,
    source: End,
    target: End,
    length: u64,
    flags: c_uint,
}

impl Splice {
    /// Decodes a `sendfile`, `splice` or `copy_file_range` of the stopped `tracee`, so that the
    /// tracer can make the call in its place. Returns `None` if the kernel will reject the
    /// arguments.
    pub(crate) fn decode(tracee: Tracee, call: &Syscall) -> Option<Self> {
        // As in `splice(2)`, `off_in` and `off_out` point to the offsets.
        const NO_OFFSET: u64 = 0;
        const NO_FLAGS: u64 = 0;
        let in_order_of_splice = match (call.number, call.arguments) {
            (SYS_sendfile, [target, source, off_in, length, ..]) => {
                [source, off_in, target, NO_OFFSET, length, NO_FLAGS]
            }
            // `copy_file_range` defines no flags, and fails if it gets any.
            (SYS_copy_file_range, [.., flags]) if flags as c_uint != 0 => return None,
            (_, arguments) => arguments,
        };
        let [source, off_in, target, off_out, length, flags] = in_order_of_splice;
        Some(Self {
            tracee,
            number: call.number,
            source: End::decode(tracee, source, off_in)?,
            target: End::decode(tracee, target, off_out)?,
            length: length.min(WRITE_BYTES_MAX),
            flags: flags as c_uint,
        })
    }

    /// Limits a call whose target is a pipe or a terminal to the available bytes.
    pub(crate) fn prepare_for_stream(&mut self) -> io::Result<Readiness> {
        // Such a target supports neither `copy_file_range` nor an offset.
        if self.number == SYS_copy_file_range || self.target.offset.is_some() {
            return Ok(Readiness::HasNoEffect);
        }
        self.limit_to_available()
    }

    /// Limits a call whose target is a regular file to the available bytes.
    pub(crate) fn prepare_for_file(&mut self) -> io::Result<Readiness> {
        // The kernel rejects all three calls for a target with `O_APPEND`.
        if fcntl_getfl(&self.target.file)?.contains(OFlags::APPEND) {
            return Ok(Readiness::HasNoEffect);
        }
        self.limit_to_available()
    }

    /// Shortens this `splice`-like call to the bytes that its source can deliver right now. The
    /// tracer can then make the call without blocking, and the undo log knows its length in
    /// advance.
    ///
    /// Returns whether the call is ready, would wait for an empty pipe, or requests no bytes. At
    /// the end of the source, the call is ready with a length of zero. An error is passed to the
    /// program as the result of its call.
    fn limit_to_available(&mut self) -> io::Result<Readiness> {
        if self.length == 0 {
            return Ok(Readiness::HasNoEffect);
        }
        let source = &self.source.file;
        let metadata = source.metadata()?;
        // Of the three calls, only `splice` accepts a pipe as its source.
        let reads_pipe = self.number == SYS_splice && metadata.file_type().is_fifo();
        if reads_pipe && would_block(source)? {
            return self.readiness_of_empty_pipe();
        }
        let available = if reads_pipe {
            rustix::io::ioctl_fionread(source)?
        } else if has_reliable_size(source, &metadata)? {
            metadata.len().saturating_sub(self.source.position()?)
        } else {
            // The size of a device or of a file in `/proc` is unknown. `EINVAL` makes programs fall
            // back to `read` and `write`.
            return Err(io::Error::from_raw_os_error(EINVAL));
        };
        self.length = self.length.min(available);
        Ok(Readiness::Ready)
    }

    /// Returns `WouldBlock`, or fails with `EAGAIN` if the call or its source is non-blocking.
    fn readiness_of_empty_pipe(&self) -> io::Result<Readiness> {
        let is_nonblocking = self.flags & SPLICE_F_NONBLOCK != 0
            || fcntl_getfl(&self.source.file)?.contains(OFlags::NONBLOCK);
        if is_nonblocking {
            return Err(io::Error::from_raw_os_error(EAGAIN));
        }
        Ok(Readiness::WouldBlock)
    }

    /// Returns whether the source has ended.
    pub(crate) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Shortens the call so that its target stays within `size_limit`, or fails with `EFBIG`. The
    /// kernel cannot enforce the program's limit, because the tracer makes the call in its place.
    fn enforce_size_limit(&mut self, size_limit: u64) -> io::Result<()> {
        let offset = self.target.position()?;
        if offset >= size_limit && self.length > 0 {
            return Err(io::Error::from_raw_os_error(EFBIG));
        }
        self.length = self.length.min(size_limit.saturating_sub(offset));
        Ok(())
    }

    /// Limits this `splice`-like call to the program's `RLIMIT_FSIZE`, and describes it as a write
    /// to a regular file, so that the undo log can save the bytes that it will overwrite.
    pub(crate) fn prepare_write(&mut self) -> io::Result<Write> {
        let size_limit = sys::file_size_limit(self.tracee.pid)?;
        self.enforce_size_limit(size_limit)?;
        Ok(Write {
            file: self.target.file.try_clone()?,
            length: self.length,
            // The undo log calls this to fetch the bytes to be written. Here they are not in the
            // program's memory, so the closure always fails.
            read: Box::new(|_, _| Err(io::ErrorKind::Unsupported.into())),
            offset: self.target.offset,
            flags: 0,
            size_limit,
            // The undo log must leave the writing to the call itself, because it lacks the bytes.
            copies_from_descriptor: true,
        })
    }

    /// Makes this `sendfile`, `splice` or `copy_file_range` in the program's place, on duplicates
    /// of its descriptors. Returns the number of bytes that were moved.
    pub(crate) fn execute(&self) -> io::Result<usize> {
        let (source, target) = (&self.source.file, &self.target.file);
        // The explicit offsets, or `None` where the call uses the descriptor's position.
        let (mut source_offset, mut target_offset) = (self.source.offset, self.target.offset);
        let (from, to) = (source_offset.as_mut(), target_offset.as_mut());
        let length = self.length as usize;
        let count = match self.number {
            SYS_sendfile => rustix::fs::sendfile(target, source, from, length)?,
            SYS_splice => {
                // Whatever flags the program has passed, the tracer must never wait for a pipe.
                rustix::pipe::splice(source, from, target, to, length, SpliceFlags::NONBLOCK)?
            }
            _ => rustix::fs::copy_file_range(source, from, target, to, length)?,
        };
        // The kernel has advanced only our copies of the offsets, so update the program's too.
        self.advance_offsets(count)?;
        Ok(count)
    }

    /// Reads the next chunk from the source of this `splice`-like call, whose target is the
    /// program's output stream, so that the caller can forward the bytes. `done` is the number of
    /// bytes in the earlier chunks. The result is empty once the call is complete.
    pub(crate) fn read(&mut self, done: usize) -> io::Result<Vec<u8>> {
        const PART_BYTES: usize = 16 << 20;
        let mut bytes = vec![0; PART_BYTES.min(self.length as usize - done)];
        let count = match self.source.offset {
            Some(offset) => self.source.file.read_at(&mut bytes, offset + done as u64)?,
            None => self.source.file.read(&mut bytes)?,
        };
        bytes.truncate(count);
        // Update an explicit offset in the program's memory, as the kernel would have.
        self.advance_offsets(done + count)?;
        Ok(bytes)
    }

    /// Updates the offsets in the program's memory for a transfer of `count` bytes in total.
    fn advance_offsets(&self, count: usize) -> io::Result<()> {
        for end in [&self.source, &self.target] {
            if let Some(offset) = end.offset {
                self.tracee
                    .write(end.offset_address, &(offset + count as u64))?;
            }
        }
        Ok(())
    }
}

/// Returns whether a read of `pipe` would wait for data.
fn would_block(pipe: &File) -> io::Result<bool> {
    let mut readable = [PollFd::new(pipe, PollFlags::IN)];
    // The zero timeout makes `poll` return immediately.
    Ok(poll(&mut readable, Some(&Default::default()))? == 0)
}

/// Returns whether `file` is a regular file whose `metadata` show its true size.
fn has_reliable_size(file: &File, metadata: &Metadata) -> io::Result<bool> {
    // Confirm a size of zero by reading, because files in `/proc` report zero despite contents.
    Ok(metadata.is_file() && (metadata.len() > 0 || file.read_at(&mut [0], 0)? == 0))
}
