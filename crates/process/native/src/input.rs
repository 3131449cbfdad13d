//! Feeds a stream from the heap to the program's standard input.
//!
//! The heap keeps the input from the previous checkpoint on, so a restored program reads the same
//! bytes again.

use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::os::fd::OwnedFd;
use std::time::Duration;

use plurix_process::Result;
use rustix::fs::{OFlags, fcntl_setfl};

use crate::heap::Heap;
use crate::output::ENTRY_BYTES;
use crate::{WorkerError, host_error};

/// Time for the other side of a pipe to move many bytes. Otherwise each of its calls would cause a
/// wake-up.
pub(crate) const PIPE_DELAY: Duration = Duration::from_micros(400);

/// The pipe from which the program reads its input.
#[derive(Debug)]
pub(crate) struct Feeder {
    reader: PipeReader,
    /// `None` after the end of the input.
    writer: Option<PipeWriter>,
    /// The position that follows the bytes in the pipe.
    position: u64,
    /// The bytes from `position` on that have been fetched, after `offset` bytes that were written.
    fetched: Vec<u8>,
    offset: usize,
}

impl Feeder {
    /// Creates a pipe for the input from `position` on. Also returns the program's end of it.
    pub(crate) fn new(position: u64) -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        fcntl_setfl(&writer, OFlags::NONBLOCK)?;
        let stream = reader.try_clone()?.into();
        let feeder = Self {
            reader,
            writer: Some(writer),
            position,
            fetched: Vec::new(),
            offset: 0,
        };
        Ok((feeder, stream))
    }

    /// Returns the number of bytes that the program has read.
    pub(crate) fn consumed(&self) -> Result<u64> {
        Ok(self.position - rustix::io::ioctl_fionread(&self.reader).map_err(host_error)?)
    }

    /// Writes as much input as possible. If the pipe is full, returns it for polling.
    pub(crate) fn feed(&mut self, heap: &Heap) -> Result<Option<PipeWriter>> {
        while let Some(writer) = &mut self.writer {
            if self.offset < self.fetched.len() {
                let count = match writer.write(&self.fetched[self.offset..]) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        return writer.try_clone().map(Some).map_err(host_error);
                    }
                    written => written.map_err(host_error)?,
                };
                (self.offset, self.position) = (self.offset + count, self.position + count as u64);
                continue;
            }
            let position = self.position;
            let state = heap.state()?;
            if position >= state.input.end {
                self.writer.take_if(|_| state.is_input_complete != 0);
                break;
            }
            heap.update(|_, state| {
                state.input_fetched = state.input_fetched.max(position);
                Ok(())
            })?;
            let entry = heap.transaction(|tx, state| state.input.last(tx, 0..position + 1))?;
            let (start, bytes) =
                entry.ok_or_else(|| host_error(WorkerError::Lost("the job's input")))?;
            if bytes.len() >= ENTRY_BYTES / 2 {
                // This fails for a user who has reached the limit on pipe buffers.
                let _ = rustix::pipe::fcntl_setpipe_size(writer, ENTRY_BYTES);
            }
            (self.fetched, self.offset) = (bytes, (position - start) as usize);
        }
        Ok(None)
    }
}
