//! A standard stream of this process, and what it has received of a job's output.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Instant, SystemTime};

use plurix_jobs::Entry;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, fcntl_getfl};
use rustix::io::Errno;
use rustix::pipe::PIPE_BUF;
use serde::{Deserialize, Serialize};

use super::Record;
use super::overlap::{Match, Overlap};
use super::revision::RevisionStore;
use crate::control_directory::Durability;

/// Number of bytes before a [`Mark`] that its checksum covers.
const CHECKED_BYTES: u64 = 4096;

/// A position in a job's output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    /// An [`Entry::sequence`].
    pub(super) entry: u64,
    offset: usize,
}

impl Position {
    pub(super) fn after(entry: &Entry) -> Self {
        Self {
            entry: entry.sequence,
            offset: entry.bytes.len(),
        }
    }
}

/// The length that a file had at a position in the output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) position: Position,
    length: u64,
    /// `None` if the file cannot be read.
    checksum: Option<u32>,
}

/// What a destination has received.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct History {
    /// `None` unless the destination is a regular file.
    pub(super) path: Option<String>,
    /// Where the destination's part of the output starts.
    first: Mark,
    pub(super) has_output: bool,
    /// Set if another process has destroyed output in a file that is not in append mode.
    pub(super) is_damaged: bool,
    /// Set while the file may have further output from a newer copy of the heap.
    is_ahead: bool,
    /// Set if output was appended after such output, which the job has not reproduced.
    pub(super) has_diverged: bool,
    /// The offset at which the output started in the latest file before this destination.
    earlier_offset: u64,
    /// The length of the file after the latest write.
    length: u64,
    /// The end of the output that survives a power failure.
    pub(super) synced: Mark,
    pub(super) written: Position,
}

impl History {
    /// For an unmodified job, the approximate number of bytes since the last sync.
    pub(super) fn unsynced(&self) -> u64 {
        self.written.entry - self.synced.position.entry
    }
}

/// What this run writes to a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Output,
    /// The job's output, and the messages of Plurix.
    OutputAndMessages,
}

/// Whether the [`Record`] covers all runs that have written to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordAge {
    Current,
    /// A newer copy of the heap has written to the file.
    Outdated,
}

/// Standard output or standard error.
#[derive(Debug)]
pub(super) struct Destination {
    file: File,
    /// For a pipe, a nonblocking descriptor. Other processes share the flags of `file`.
    pipe: Option<OwnedFd>,
    /// The device and the inode.
    pub(super) id: (u64, u64),
    /// The file, opened for reading.
    contents: Option<File>,
    /// The length of the file before this process has printed anything.
    initial_length: u64,
    is_appending: bool,
    /// Whether this is a file that the job writes itself.
    pub(super) is_written_by_job: bool,
    overlap: Option<Overlap>,
    /// Whether this is the job's earlier file, and may have lost some of its data.
    may_be_damaged: bool,
    /// A mark after some of this run's output, which reveals a later truncation.
    last_seen: Option<Mark>,
    pub(super) history: History,
}

impl Destination {
    /// Inspects a standard stream. Until [`resume`](Self::resume), the output starts at its
    /// current position.
    pub(super) fn open(stream: impl AsFd) -> io::Result<Self> {
        let file = File::from(stream.as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;
        // Opening this link creates a descriptor with its own flags and offset.
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let mut pipe = None;
        let mut contents = None;
        let mut path = None;
        if metadata.file_type().is_fifo() {
            let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            pipe = rustix::fs::open(&link, flags, Mode::empty()).ok();
        } else if metadata.is_file() {
            // Two unnamed files have the same path if the second reuses the inode of the first.
            if metadata.nlink() > 0 {
                path = Some(fs::read_link(&link)?.display().to_string());
            }
            contents = File::open(&link).ok();
        }
        let mut destination = Self {
            pipe,
            id: (metadata.dev(), metadata.ino()),
            contents,
            initial_length: metadata.len(),
            is_appending: fcntl_getfl(&file)?.contains(OFlags::APPEND),
            is_written_by_job: false,
            overlap: None,
            may_be_damaged: false,
            last_seen: None,
            history: History {
                path,
                ..History::default()
            },
            file,
        };
        destination.start_at(Position::default())?;
        Ok(destination)
    }

    pub(super) fn leave_to_job(&mut self) {
        self.is_written_by_job = true;
        self.contents = None;
        self.history = History::default();
    }

    /// Returns the revision store of the job that was `submitted` then, if this is a regular file.
    pub(super) fn revisions(&self, submitted: SystemTime) -> Option<RevisionStore> {
        let file = self.file.try_clone().ok()?;
        let path = self.history.path.as_ref()?;
        Some(RevisionStore::new(file, path, submitted))
    }

    /// Accounts for what the run with the `old` history has written since [`open`](Self::open),
    /// while it still held `--dir`. This run's messages also enlarge a file that receives them.
    pub(super) fn catch_up(&mut self, old: &History, content: Content) -> io::Result<()> {
        if self.history.path.is_none() {
            return Ok(());
        }
        let length = self.file.metadata()?.len();
        let position = self.file.stream_position()?;
        let has_grown = length > self.initial_length;
        let is_intact = self.checksum(old.synced.length) == old.synced.checksum && !old.is_damaged;
        let overwrites = !self.is_appending && position < length && self.history.path == old.path;
        if overwrites && (old.is_damaged || (has_grown && !is_intact)) {
            // The shell has truncated the file, and the other run has continued at its old offset.
            self.file.set_len(position)?;
            self.initial_length = self.initial_length.min(position);
        } else if content == Content::Output
            || (is_intact && (self.initial_length + 1..=length).contains(&old.length))
        {
            self.initial_length = length;
        }
        Ok(())
    }

    /// Chooses where to continue the `old` history of `record`. Returns `false`, and continues with
    /// the rest, if entries before `retained` would be needed.
    pub(super) fn resume(
        &mut self,
        old: &History,
        record: &Record,
        retained: u64,
        age: RecordAge,
    ) -> io::Result<bool> {
        let is_same = self.history.path.is_some() && self.history.path == old.path;
        let may_be_moved = old.has_output && self.contents.is_some() && old.synced.length > 0;
        // A finished job prints all of its output again, if the file got only the end of it.
        let is_partial = record.is_complete && old.first.position != Position::default();
        if (is_same || may_be_moved) && self.has(old.synced) && !is_partial && !old.is_damaged {
            self.continue_file(old, record, age)?;
            return Ok(true);
        }

        // This is another destination, or the file has lost the earlier output.
        self.may_be_damaged = is_same;
        self.history.earlier_offset = match old.path {
            Some(_) => old.first.length,
            None => old.earlier_offset,
        };
        let is_elsewhere = |path: &String| self.is_appending || Path::new(path).exists();
        let prints_again = if record.is_complete || is_same {
            true
        } else if old.path.as_ref().is_some_and(is_elsewhere) {
            false
        } else {
            self.history.path.is_some() && retained == 0
        };
        let first = if is_same && !is_partial {
            old.first
        } else {
            Mark {
                length: old.earlier_offset,
                ..Mark::default()
            }
        };
        if prints_again && first.position.entry >= retained {
            self.expect_output(first.length, Match::Uncertain)?;
            self.start_at(first.position)?;
            return Ok(true);
        }

        self.start_at(old.written)?;
        if !old.has_output {
            self.history.first.position = old.first.position;
        }
        Ok(!prints_again || (!old.has_output && !is_partial))
    }

    /// Continues the `old` history in a file that still has the synced part of the output. The file
    /// may have further output, which is then recognized and not written again.
    fn continue_file(&mut self, old: &History, record: &Record, age: RecordAge) -> io::Result<()> {
        self.history = History {
            path: self.history.path.clone(),
            ..old.clone()
        };
        self.file.seek(SeekFrom::End(0))?;
        self.may_be_damaged = !record.is_exact;
        let can_compare = self.contents.is_some() || self.initial_length == old.synced.length;
        if !record.is_exact && can_compare {
            // After a crash, only the synced part is certain.
            self.history.written = old.synced.position;
            // Without a synced part, the file may have been truncated, and have a new header.
            if old.has_output && old.synced.length <= old.first.length {
                self.history.has_output = false;
                self.expect_output(old.first.length, Match::Uncertain)?;
            } else {
                self.expect_output(old.synced.length, Match::Confirmed)?;
            }
        } else {
            // The heap may be an older copy.
            self.expect_output(old.synced.length, Match::Uncertain)?;
        }
        self.history.is_ahead = false;
        if let Some(overlap) = &mut self.overlap
            && (age == RecordAge::Outdated || old.is_ahead)
        {
            self.history.is_ahead = true;
            overlap.expect_later_run();
        }
        Ok(())
    }

    /// Starts no later than `other` if that rewrites a file which both streams used to share.
    pub(super) fn split_from(&mut self, other: &History) -> io::Result<()> {
        if !other.has_output && !self.history.has_output && other.written < self.history.written {
            self.start_at(other.written)?;
        }
        Ok(())
    }

    /// Whether the user may wrongly expect the start of the output in this destination.
    pub(super) fn lacks_start(&self) -> bool {
        self.history.first.position != Position::default() && !self.file.is_terminal()
    }

    /// Whether the destination is known to have nothing beyond the `written` position.
    pub(super) fn is_exact(&self) -> bool {
        self.overlap.is_none()
    }

    /// Writes the missing part of `entry`. Returns `false` if a part remains at the `deadline`.
    pub(super) fn write(&mut self, entry: &Entry, deadline: Instant) -> io::Result<bool> {
        let start = Position {
            entry: entry.sequence,
            offset: 0,
        };
        self.history.written = self.history.written.max(start);
        while self.history.written < Position::after(entry) {
            let Some(timeout) = deadline.checked_duration_since(Instant::now()) else {
                return Ok(false);
            };
            if !self.history.has_output {
                self.history.first = self.mark(self.history.first.position)?;
            }
            let bytes = &entry.bytes[self.history.written.offset..];
            let mut count = 0;
            if let Some(overlap) = &mut self.overlap {
                count = overlap.skip(bytes, entry)?;
                if overlap.has_ended() {
                    self.end_overlap(bytes)?;
                    continue;
                }
            }
            if count == 0 {
                count = self.write_some(bytes, Timespec::try_from(timeout).ok())?;
                self.history.length = self.file.metadata()?.len();
            }
            self.history.written.offset += count;
            self.history.has_output |= count > 0;
            if self.last_seen.is_none() && count > 0 {
                self.last_seen = Some(self.mark(self.history.written)?);
            }
        }
        Ok(true)
    }

    /// Stops comparing the output with the file, which lacks the `expected` bytes.
    fn end_overlap(&mut self, expected: &[u8]) -> io::Result<()> {
        let was_ahead = std::mem::take(&mut self.history.is_ahead);
        if let Some(overlap) = self.overlap.take() {
            if overlap.has_hole && self.may_be_damaged {
                return self.remove_hole(overlap.offset(), expected);
            }
            self.history.has_diverged |= was_ahead && overlap.offset() < self.initial_length;
        }
        Ok(())
    }

    /// Removes what earlier runs have left from `offset` on, where the `expected` bytes belong.
    /// Anything but zeros and those bytes may be another writer's, and is preserved in a copy.
    fn remove_hole(&self, offset: u64, expected: &[u8]) -> io::Result<()> {
        let (Some(contents), Some(path)) = (&self.contents, &self.history.path) else {
            return Ok(());
        };
        let mut file = &self.file;
        let length = file.metadata()?.len().max(self.initial_length);
        let mut tail = vec![0_u8; (length - offset) as usize];
        contents.read_exact_at(&mut tail, offset)?;
        let (old, new) = tail.split_at((self.initial_length - offset) as usize);
        let is_unknown = |(at, byte): (usize, &u8)| *byte != 0 && expected.get(at) != Some(byte);
        let has_unknown = old.iter().enumerate().any(is_unknown);
        let copy = format!("{path}.conflict-{:08x}", crc32fast::hash(old));
        if has_unknown {
            plurix::private::create(Path::new(&copy))?.write_all(old)?;
        }
        file.set_len(offset)?;
        file.seek(SeekFrom::End(0))?;
        file.write_all(new)?;
        if has_unknown {
            crate::output::eprint_line(format_args!(
                "warning: rewriting the damaged end of {path}; it is preserved as {copy}"
            ));
        }
        Ok(())
    }

    /// Returns the number of bytes written, which is zero if the reader is not ready in time.
    fn write_some(&self, bytes: &[u8], timeout: Option<Timespec>) -> io::Result<usize> {
        // A writable pipe accepts only this much without blocking.
        let limit = self.history.path.as_ref().map_or(PIPE_BUF, |_| bytes.len());
        let mut writable = [PollFd::new(&self.file, PollFlags::OUT)];
        let ready = poll(&mut writable, timeout.as_ref());
        let written = match (ready, &self.pipe) {
            (Ok(1..), Some(pipe)) => rustix::io::write(pipe, bytes),
            (Ok(1..), None) => rustix::io::write(&self.file, &bytes[..bytes.len().min(limit)]),
            (other, _) => other,
        };
        match written {
            Err(Errno::INTR | Errno::AGAIN) => Ok(0),
            written => Ok(written?),
        }
    }

    /// Advances the synced mark, after flushing a file to disk if `durability` requires it.
    pub(super) fn sync(&mut self, durability: Durability) -> io::Result<()> {
        self.detect_truncation()?;
        if self.history.synced.position != self.history.written {
            if durability == Durability::Synced {
                crate::output::sync(&self.file)?;
            }
            self.history.synced = self.mark(self.history.written)?;
        }
        Ok(())
    }

    /// Warns if the file has lost output since the previous call.
    fn detect_truncation(&mut self) -> io::Result<()> {
        let (Some(old), Some(path)) = (self.last_seen, &self.history.path) else {
            return Ok(());
        };
        // Take the next mark first, so that no truncation falls between the two.
        self.last_seen = Some(self.mark(self.history.written)?);
        let is_intact =
            old.length <= self.file.metadata()?.len() && self.checksum(old.length) == old.checksum;
        if !is_intact && !self.history.is_damaged {
            // Truncating a file in append mode is how logs are rotated.
            self.history.is_damaged = !self.is_appending;
            crate::output::eprint_line(format_args!(
                "warning: {path} was truncated or overwritten, and lacks earlier output of the job"
            ));
        }
        Ok(())
    }

    /// Makes `position` the start of this destination's part of the output.
    pub(super) fn start_at(&mut self, position: Position) -> io::Result<()> {
        let mark = self.mark(position)?;
        self.history.first = mark;
        self.history.synced = mark;
        self.history.written = position;
        Ok(())
    }

    /// Skips the output that the file already has from `offset` on. See [`Overlap::new`].
    fn expect_output(&mut self, offset: u64, found: Match) -> io::Result<()> {
        if let Some(contents) = &self.contents
            && offset < self.initial_length
        {
            let range = offset..self.initial_length;
            self.overlap = Some(Overlap::new(contents.try_clone()?, range, found)?);
            self.file.seek(SeekFrom::End(0))?;
        }
        Ok(())
    }

    /// Returns a mark that ties `position` to the offset of the next output in the file.
    fn mark(&self, position: Position) -> io::Result<Mark> {
        let length = match &self.overlap {
            Some(overlap) => overlap.offset(),
            None if self.history.path.is_none() => 0,
            None if self.is_appending => self.file.metadata()?.len(),
            None => (&self.file).stream_position()?,
        };
        Ok(Mark {
            position,
            length,
            checksum: self.checksum(length),
        })
    }

    /// Returns whether the file had the contents of `mark` when this run started.
    fn has(&self, mark: Mark) -> bool {
        mark.length <= self.initial_length && self.checksum(mark.length) == mark.checksum
    }

    /// Returns the checksum of the last bytes before the offset `length`, if they can be read.
    fn checksum(&self, length: u64) -> Option<u32> {
        let start = length.saturating_sub(CHECKED_BYTES);
        let mut bytes = vec![0; (length - start) as usize];
        let contents = self.contents.as_ref()?;
        contents.read_exact_at(&mut bytes, start).ok()?;
        Some(crc32fast::hash(&bytes))
    }
}
