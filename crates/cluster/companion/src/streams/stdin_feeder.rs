//! Feeds a stream from the heap to the program's standard input.
//!
//! The heap keeps the input from the previous checkpoint on, so a restored program reads the same
//! bytes again. It is stored as *entries* of the job's input *journal*. Large entries are in
//! *spool* files, from which they can be spliced into the program's pipe.
//!
//! The *heap* is the cluster's shared storage. The *client*, `plurix run`, uploads the input.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

use plurix_checkpointer::Result;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};

use super::output_queue::ENTRY_BYTES;
use crate::client::WINDOW_BYTES;
use crate::job_heap::JobHeap;
use crate::{CompanionError, host_error};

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
    unwritten: Range<u64>,
    suspect_entries: SuspectEntries,
}

/// The entries of the input journal that may be damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SuspectEntries {
    /// The feeder has not looked at the journal yet.
    Unknown,
    /// Those before this position, which existed at the first look and may predate a power failure.
    Before(u64),
    /// All entries, because splicing one has failed.
    All,
}

impl SuspectEntries {
    fn trust_at(self, position: u64) -> Trust {
        match self {
            Self::Before(end) if position >= end => Trust::Intact,
            _ => Trust::Suspect,
        }
    }
}

/// The outcome of [`Feeder::fetch_entry`].
enum Fetch {
    Loaded,
    /// The client has not uploaded the next entry yet.
    Pending,
    EndOfInput,
}

#[derive(Debug)]
enum Source {
    Memory(Vec<u8>),
    /// A spool file, whose pages enter the pipe without a copy.
    File(File),
}

impl Source {
    /// Writes as much of this input entry's `range` to the non-blocking `pipe` as fits, and returns
    /// the number of bytes. A file is spliced, which avoids a copy.
    fn write_to(&self, pipe: &PipeWriter, range: Range<u64>) -> rustix::io::Result<usize> {
        match self {
            // The range always extends to the end of the entry.
            Self::Memory(bytes) => rustix::io::write(pipe, &bytes[range.start as usize..]),
            Self::File(file) => {
                let mut offset = range.start;
                let length = (range.end - range.start) as usize;
                splice(
                    file,
                    Some(&mut offset),
                    pipe,
                    None,
                    length,
                    SpliceFlags::NONBLOCK,
                )
            }
        }
    }
}

impl Feeder {
    /// Creates the pipe for the program's standard input, and the feeder that fills it with the
    /// job's stored input from byte `position` on. Also returns the program's end of the pipe.
    pub(crate) fn new(position: u64) -> io::Result<(Self, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        fcntl_setfl(&writer, OFlags::NONBLOCK)?;
        // The feeder keeps a read end too, to measure how much the program has not read yet.
        let program_end = reader.try_clone()?.into();
        let feeder = Self {
            reader,
            writer: Some(writer),
            position,
            source: Source::Memory(Vec::new()),
            unwritten: 0..0,
            suspect_entries: SuspectEntries::Unknown,
        };
        Ok((feeder, program_end))
    }

    /// Returns the number of bytes that the program has read.
    pub(crate) fn consumed(&self) -> Result<u64> {
        Ok(self.position - rustix::io::ioctl_fionread(&self.reader).map_err(host_error)?)
    }

    /// Writes as much of the job's stored input as possible to the program's standard input,
    /// without blocking. If the pipe is full, returns its write end, so that the caller can poll
    /// for room. Returns `None` if no more input is available.
    pub(crate) fn feed(&mut self, heap: &JobHeap) -> Result<Option<PipeWriter>> {
        while let Some(writer) = &self.writer {
            if self.unwritten.is_empty() {
                match self.fetch_entry(heap)? {
                    Fetch::Loaded => continue,
                    Fetch::Pending => break,
                    Fetch::EndOfInput => {
                        // Closing the pipe gives the program end-of-file.
                        self.writer = None;
                        break;
                    }
                }
            }
            let is_spliced = matches!(self.source, Source::File(_));
            match self.source.write_to(writer, self.unwritten.clone()) {
                Err(Errno::AGAIN) => return writer.try_clone().map(Some).map_err(host_error),
                Ok(0) | Err(_) if is_spliced => {
                    // Splicing from the entry's file has failed. Drop the entry, so that the loop
                    // fetches it again. From now on, read all entries into memory and verify them,
                    // which either succeeds or gives a precise error.
                    self.unwritten = 0..0;
                    self.suspect_entries = SuspectEntries::All;
                }
                Ok(count) => {
                    self.unwritten.start += count as u64;
                    self.position += count as u64;
                }
                Err(error) => return Err(host_error(error)),
            }
        }
        Ok(None)
    }

    /// Loads the entry of the job's input journal that contains the current position into `source`
    /// and `unwritten`.
    fn fetch_entry(&mut self, heap: &JobHeap) -> Result<Fetch> {
        let position = self.position;
        let job = heap.state()?;
        if self.suspect_entries == SuspectEntries::Unknown {
            self.suspect_entries = SuspectEntries::Before(job.input.end);
        }

        if position >= job.input.end {
            return Ok(if job.is_input_complete != 0 {
                Fetch::EndOfInput
            } else {
                Fetch::Pending
            });
        }

        advance_upload_window(heap, job.input_fetched, position)?;
        let trust = self.suspect_entries.trust_at(position);
        (self.source, self.unwritten) = load_entry(heap, position, trust)?;
        self.enlarge_pipe_for_bulk_input();
        Ok(Fetch::Loaded)
    }

    /// Enlarges the pipe if the current entry is large, so that feeding it needs fewer wake-ups.
    fn enlarge_pipe_for_bulk_input(&self) {
        let is_bulk = self.unwritten.end - self.unwritten.start >= ENTRY_BYTES as u64 / 2;
        if is_bulk && let Some(writer) = &self.writer {
            // This is optional, and fails at the user's limit.
            let _ = rustix::pipe::fcntl_setpipe_size(writer, ENTRY_BYTES);
        }
    }
}

/// Lets the client upload more input, by moving the start of its window of `WINDOW_BYTES` from
/// `window_start` to `position`. To save commits, skips moves of less than a quarter of the window.
fn advance_upload_window(heap: &JobHeap, window_start: u64, position: u64) -> Result<()> {
    if position < window_start + WINDOW_BYTES / 4 {
        return Ok(());
    }
    heap.update(|_, job| {
        job.input_fetched = position;
        Ok(())
    })
}

/// Whether an entry of the input journal may be damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trust {
    /// The entry may be damaged, so its checksum must be verified.
    Suspect,
    Intact,
}

/// Returns the entry of the job's input journal that contains `position`, and the range in it that
/// the program has yet to get. A suspect entry is always read into memory, because only reading
/// verifies its checksum. Others are left in their files if possible, to be spliced from there.
fn load_entry(heap: &JobHeap, position: u64, trust: Trust) -> Result<(Source, Range<u64>)> {
    let entry = heap.transaction(|tx, job| {
        // `locate` returns the file and the entry's range in it. It returns `None` unless an entry
        // starts exactly at `position` and is in a spool file that can be opened.
        if trust == Trust::Intact
            && let Some((file, range)) = job.input.locate(tx, position)?
        {
            return Ok(Some((Source::File(file), range)));
        }
        // Read the last entry that starts at or before `position`.
        let Some((entry_start, bytes)) = job.input.last(tx, 0..position + 1)? else {
            return Ok(None);
        };
        let range = position - entry_start..bytes.len() as u64;
        Ok(Some((Source::Memory(bytes), range)))
    })?;
    entry.ok_or_else(|| host_error(CompanionError::Lost("the job's input")))
}
