//! Feeds a stream from the heap to the program's standard input.
//!
//! The heap keeps the input from the previous checkpoint on, so a restored program reads the same
//! bytes again.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

use plurix_checkpointer::Result;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};

use crate::client::WINDOW_BYTES;
use crate::heap::Heap;
use crate::output::ENTRY_BYTES;
use crate::{WorkerError, host_error};

/// Time for the other side of a pipe to move many bytes. Otherwise each of its calls would cause a
/// wake-up.
pub(crate) const PIPE_DELAY: Duration = Duration::from_micros(800);

/// The pipe from which the program reads its input.
#[derive(Debug)]
pub(crate) struct Feeder {
    reader: PipeReader,
    /// `None` after the end of the input.
    writer: Option<PipeWriter>,
    /// The position that follows the bytes in the pipe.
    position: u64,
    /// The latest entry, and its part from `position` on.
    source: Source,
    remaining: Range<u64>,
    /// Entries before this position may have survived a failure, so their checksums are verified.
    verified_end: Option<u64>,
}

#[derive(Debug)]
enum Source {
    Memory(Vec<u8>),
    /// A spool file, whose pages enter the pipe without a copy.
    File(File),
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
            source: Source::Memory(Vec::new()),
            remaining: 0..0,
            verified_end: None,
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
            let Range { mut start, end } = self.remaining;
            if start < end {
                let (length, flags) = ((end - start) as usize, SpliceFlags::NONBLOCK);
                let written = match &self.source {
                    Source::Memory(bytes) => rustix::io::write(&writer, &bytes[start as usize..]),
                    Source::File(file) => {
                        splice(file, Some(&mut start), &writer, None, length, flags)
                    }
                };
                match (written, &self.source) {
                    (Err(Errno::AGAIN), _) => {
                        return writer.try_clone().map(Some).map_err(host_error);
                    }
                    // Reading the entry instead either succeeds or explains the failure.
                    (Ok(0) | Err(_), Source::File(_)) => {
                        (self.remaining, self.verified_end) = (0..0, Some(u64::MAX))
                    }
                    _ => {
                        let count = written.map_err(host_error)? as u64;
                        self.remaining.start += count;
                        self.position += count;
                    }
                }
                continue;
            }
            let position = self.position;
            let state = heap.state()?;
            let is_new = position >= *self.verified_end.get_or_insert(state.input.end);
            if position >= state.input.end {
                self.writer.take_if(|_| state.is_input_complete != 0);
                break;
            }
            if position >= state.input_fetched + WINDOW_BYTES / 4 {
                heap.update(|_, state| {
                    state.input_fetched = position;
                    Ok(())
                })?;
            }
            let entry = heap.transaction(|tx, state| {
                if is_new && let Some((file, range)) = state.input.locate(tx, position)? {
                    return Ok(Some((Source::File(file), range)));
                }
                let entry = state.input.last(tx, 0..position + 1)?;
                Ok(entry.map(|(start, bytes)| {
                    let range = position - start..bytes.len() as u64;
                    (Source::Memory(bytes), range)
                }))
            })?;
            (self.source, self.remaining) =
                entry.ok_or_else(|| host_error(WorkerError::Lost("the job's input")))?;
            if self.remaining.end - self.remaining.start >= ENTRY_BYTES as u64 / 2 {
                // This fails for a user who has reached the limit on pipe buffers.
                let _ = rustix::pipe::fcntl_setpipe_size(writer, ENTRY_BYTES);
            }
        }
        Ok(None)
    }
}
