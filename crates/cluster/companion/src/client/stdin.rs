//! Passes the client's standard input to its job, and verifies it when the job is resumed.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _, Seek as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plurix::Station;
use plurix_jobs::unmodified::{Journal, UnmodifiedState};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_getfl};

use super::ClientError;
use crate::bundle::{InputFile, InputKind, file_version};
use crate::streams::stdin_feeder::PIPE_DELAY;

/// Maximum size of a file on standard input that is stored in the heap, if it has a name.
const STORED_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of bytes of a stream that are uploaded before the companion has fetched them.
pub(crate) const WINDOW_BYTES: u64 = 16 << 20;
/// Time after which a silent pipe is accepted instead of an input that was not a pipe.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of an entry of the input journal.
const ENTRY_BYTES: usize = 1 << 20;
/// The values of [`UnmodifiedState::is_input_piped`]: no stream, a stream that the client has
/// merely inherited, and a pipe that the user has set up for the job.
const NOT_PIPED: u64 = 0;
const INHERITED_PIPE: u64 = 1;
const IN_PIPELINE: u64 = 2;

/// The standard input of this process, as the input of a job.
#[derive(Debug)]
pub struct Input {
    pub(crate) kind: InputKind,
    /// `None` if the input is not a stream, or has been closed.
    stream: Option<File>,
    ended_at: Option<Instant>,
    /// The path of a file, and the offset to start at.
    named: Option<(PathBuf, u64)>,
    /// The metadata of a file whose contents are stored with the job.
    stored: Option<fs::Metadata>,
    /// The number of bytes of the stream that the heap has, and their checksum.
    position: u64,
    crc: crc32fast::Hasher,
    /// Bytes that have been read, but may not be in the heap yet.
    unsent: Vec<u8>,
}

impl Input {
    /// Inspects standard input for a job that `is_local` if it runs only on this host. Also returns
    /// the contents of a file, in case the job cannot open it.
    pub fn open(is_local: bool) -> io::Result<(Self, Vec<u8>)> {
        let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;
        let absolute_path = fs::read_link("/proc/self/fd/0")?;
        let offset = file.stream_position().unwrap_or(0);
        let has_name = metadata.is_file() && names_file(&absolute_path, &metadata);
        // The job has its own `/proc`.
        let can_open = has_name && !absolute_path.starts_with("/proc");

        let has_copy = metadata.is_file() && (metadata.len() <= STORED_BYTES_MAX || !can_open);
        let copy = if has_copy {
            // Files in `/proc` report a size of zero.
            read_from(&file, offset, metadata.len().max(STORED_BYTES_MAX))?
        } else {
            Vec::new()
        };

        let directory = std::env::current_dir()?;
        let path = absolute_path.strip_prefix(directory);
        let path = path.unwrap_or(&absolute_path).to_owned();
        let kind = if file.is_terminal() {
            InputKind::Terminal
        } else if metadata.file_type().is_char_device() && absolute_path == Path::new("/dev/null") {
            InputKind::Empty
        } else if !metadata.is_file() {
            InputKind::Stream
        } else if can_open && (is_local || !has_copy || plurix_undo::is_on_file_server(&path)) {
            InputKind::File(InputFile {
                path: path.clone().into(),
                flags: (fcntl_getfl(&file)? & (OFlags::RWMODE | OFlags::APPEND)).bits(),
                offset,
                inode: metadata.ino(),
                version: file_version(&metadata),
                has_copy,
            })
        } else {
            InputKind::Stored
        };

        let input = Self {
            stream: matches!(kind, InputKind::Stream | InputKind::Terminal).then_some(file),
            named: has_name.then_some((path, offset)),
            stored: (kind == InputKind::Stored).then_some(metadata),
            kind,
            ended_at: None,
            position: 0,
            crc: crc32fast::Hasher::new(),
            unsent: Vec::new(),
        };
        Ok((input, copy))
    }

    /// Returns the path of the file on standard input, if it has one, and the offset to start at.
    #[must_use]
    pub fn file(&self) -> Option<&(PathBuf, u64)> {
        self.named.as_ref()
    }

    /// Returns whether the job has read an outdated copy of a file. Later calls return `false`.
    pub fn take_outdated(&mut self) -> bool {
        let Some(stored) = self.stored.take() else {
            return false;
        };
        fs::metadata("/proc/self/fd/0")
            .is_ok_and(|current| file_version(&current) != file_version(&stored))
    }

    /// Ends a terminal's input immediately, for a job that outlives this process.
    pub fn close_terminal(&mut self, station: &mut Station, number: u64) -> plurix::Result<()> {
        if self.kind == InputKind::Terminal {
            self.stream = None;
        }
        station.transaction(|tx| self.on_create(tx, number))
    }

    /// Returns whether the input is a stream that has not been closed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Returns when the end of the stream was read.
    #[must_use]
    pub fn ended_at(&self) -> Option<Instant> {
        self.ended_at
    }

    /// Passes the end of the stream on to the job, if it was read at least `delay` ago.
    pub fn close_after(
        &mut self,
        station: &mut Station,
        number: u64,
        delay: Duration,
    ) -> plurix::Result<()> {
        let is_due = self.ended_at.is_some_and(|it| it.elapsed() >= delay);
        if is_due && self.is_open() {
            station.transaction(|tx| complete_input(tx, number))?;
            self.stream = None;
        }
        Ok(())
    }

    /// Records the kind of input in the transaction that creates job `number`.
    pub fn on_create(&self, tx: &mut plurix::Transaction<'_>, number: u64) -> plurix::Result<()> {
        UnmodifiedState::update(tx, number, |_, state| {
            state.is_input_piped = match self.kind {
                InputKind::Stream if is_in_pipeline() != Some(true) => INHERITED_PIPE,
                InputKind::Stream => IN_PIPELINE,
                _ => NOT_PIPED,
            };
            state.is_input_complete = (!self.is_open()).into();
            Ok(())
        })
    }

    /// Continues the input of an existing job. The part of a stream that the job already has is
    /// read again and compared, so this blocks until the stream has delivered it.
    ///
    /// # Errors
    /// [`ClientError::Mismatch`] if the input differs.
    pub fn resume(&mut self, station: &mut Station, number: u64) -> Result<(), ClientError> {
        let job = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
        let stream = match &mut self.stream {
            Some(stream) if self.kind == InputKind::Stream => stream,
            _ => return self.resume_without_pipe(station, number, &job),
        };
        if job.is_input_piped != NOT_PIPED {
            return self.verify_stream(station, &job);
        }

        // A pipe that is merely inherited delivers nothing, and matches any other empty input.
        let has_data = is_readable(stream, IDLE_TIMEOUT)? && has_more(stream)?;
        self.stream = None;
        if has_data {
            return Err(input_mismatch());
        }
        self.resume(station, number)
    }

    /// Resumes `job` if standard input is not a pipe, or is one that has been closed.
    fn resume_without_pipe(
        &mut self,
        station: &mut Station,
        number: u64,
        job: &UnmodifiedState,
    ) -> Result<(), ClientError> {
        let is_complete = job.is_input_complete != 0;
        let has_unverified_input = job.input.end > 0 && job.input.end != self.position;
        // A producer that has written nothing yet may have been about to.
        let lacks_producer =
            job.is_input_piped == IN_PIPELINE && !is_complete && self.kind != InputKind::Stream;
        if job.is_input_piped != NOT_PIPED && (has_unverified_input || lacks_producer) {
            return Err(ClientError::MissingPipe);
        }

        self.position = job.input.end;
        if is_complete {
            self.stream = None;
        } else if !self.is_open() {
            station.transaction(|tx| complete_input(tx, number))?;
        }
        Ok(())
    }

    /// Reads the part of the stream that `job` already has, and compares its checksum.
    fn verify_stream(
        &mut self,
        station: &mut Station,
        job: &UnmodifiedState,
    ) -> Result<(), ClientError> {
        let end = job.input.end;
        while self.position < end {
            if self.unsent.is_empty() {
                self.read_entry_again(station, job.input)?;
            }
            let count = self.unsent.len().min((end - self.position) as usize);
            if count == 0 {
                self.ended_at = Some(Instant::now());
                return Err(input_mismatch());
            }
            self.crc.update(self.unsent.drain(..count).as_slice());
            self.position += count as u64;
        }

        let mut is_longer = false;
        if job.is_input_complete != 0
            && let Some(mut rest) = self.stream.take()
        {
            is_longer = has_more(&mut rest)?;
        }
        if u64::from(self.crc.clone().finalize()) != job.input_crc {
            return Err(input_mismatch());
        }
        if is_longer {
            return Err(ClientError::LongerInput(end));
        }
        Ok(())
    }

    /// Reads the bytes of the next entry of `journal` from the stream to `unsent`, and repairs the
    /// entry if a power failure has damaged it.
    fn read_entry_again(
        &mut self,
        station: &mut Station,
        journal: Journal,
    ) -> Result<(), ClientError> {
        let position = self.position;
        let entry_length = station.transaction(|tx| journal.length_at(tx, position))?;
        // Without an entry at this position, read at most up to the first one that remains.
        let boundary = if position < journal.start {
            journal.start
        } else {
            journal.end
        };
        let length = entry_length.unwrap_or((boundary - position).min(ENTRY_BYTES as u64));
        if let Some(stream) = &mut self.stream {
            stream.take(length).read_to_end(&mut self.unsent)?;
        }
        station.transaction(|tx| journal.repair(tx, position, &self.unsent))?;
        Ok(())
    }

    /// Uploads the input that arrives within `timeout`. If the job `is_attached`, this stops once
    /// the upload is well ahead of the program. The end is left to [`Self::close_after`].
    pub fn forward(
        &mut self,
        station: &mut Station,
        number: u64,
        timeout: Duration,
        is_attached: bool,
    ) -> Result<(), ClientError> {
        while self.ended_at.is_none()
            && let Some(stream) = &self.stream
        {
            let job = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
            if is_attached && job.input.end >= job.input_fetched + WINDOW_BYTES {
                break;
            }
            let has_ended = fill_entry(stream, &mut self.unsent, timeout)?;
            if self.unsent.is_empty() && !has_ended {
                break;
            }

            let is_entry_full = self.unsent.len() >= ENTRY_BYTES;
            self.upload_unsent(station, number, &job)?;
            self.ended_at = has_ended.then(Instant::now);
            // Return to the caller, which has other work, unless the stream is fast.
            if !is_entry_full {
                break;
            }
            if let Some(stream) = &self.stream {
                // A larger pipe needs fewer wake-ups. This fails if the stream is not a pipe.
                let _ = rustix::pipe::fcntl_setpipe_size(stream, ENTRY_BYTES);
            }
        }
        Ok(())
    }

    /// Appends the `unsent` bytes to the input journal of `job`, and updates the checksum.
    fn upload_unsent(
        &mut self,
        station: &mut Station,
        number: u64,
        job: &UnmodifiedState,
    ) -> plurix::Result<()> {
        let mut spool = station.transaction(|tx| job.spool_of(tx, &job.input))?;
        if self.kind == InputKind::Stream {
            // Resuming the job supplies the stream again.
            spool.relax_durability(plurix_undo::is_on_file_server);
        }
        let staged = spool.stage([&self.unsent[..]]).remove(0);
        let length = self.unsent.len() as u64;
        let mut crc = self.crc.clone();
        crc.combine(&crc32fast::Hasher::new_with_initial_len(staged.crc, length));

        station.transaction(|tx| {
            UnmodifiedState::update(tx, number, |tx, job| {
                if length > 0 {
                    job.input.push_staged(tx, &staged)?;
                }
                job.input_crc = crc.clone().finalize().into();
                Ok(())
            })
        })?;
        self.unsent.clear();
        self.position += length;
        self.crc = crc;
        Ok(())
    }
}

fn input_mismatch() -> ClientError {
    ClientError::Mismatch("standard input".to_owned())
}

/// Returns whether `path` can be opened, and names the file with this `metadata`.
fn names_file(path: &Path, metadata: &fs::Metadata) -> bool {
    let found = File::open(path).and_then(|file| file.metadata());
    found.is_ok_and(|found| found.dev() == metadata.dev() && found.ino() == metadata.ino())
}

/// Consumes one byte of `stream`. Returns `false` at its end.
fn has_more(stream: &mut File) -> io::Result<bool> {
    Ok(stream.read(&mut [0])? > 0)
}

/// Appends bytes from `stream` to `entry` until it is full, or until the stream pauses. Waits up to
/// `timeout` for the first byte. Returns whether the stream has ended.
fn fill_entry(stream: &File, entry: &mut Vec<u8>, timeout: Duration) -> io::Result<bool> {
    while entry.len() < ENTRY_BYTES {
        let timeout = if entry.is_empty() {
            timeout
        } else {
            Duration::from_millis(1)
        };
        if !is_readable(stream, timeout)? {
            break;
        }
        entry.reserve(ENTRY_BYTES - entry.len());
        if rustix::io::read(stream, spare_capacity(entry))? == 0 {
            return Ok(true);
        }
        if entry.len() < ENTRY_BYTES {
            std::thread::sleep(PIPE_DELAY);
        }
    }
    Ok(false)
}

/// Returns whether standard input is part of a shell pipeline, and does not just come from whatever
/// has started this process, such as a remote shell. Returns `None` if `/proc` does not tell.
fn is_in_pipeline() -> Option<bool> {
    let stdin = fs::read_link("/proc/self/fd/0").ok()?;
    let is_stdin = |link: &Path| link.read_link().is_ok_and(|target| target == stdin);
    // Find the nearest ancestor that has another standard input.
    let mut ancestor = PathBuf::from("/proc/self");
    while is_stdin(&ancestor.join("fd/0")) {
        let status = fs::read_to_string(ancestor.join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        ancestor = Path::new("/proc").join(parent.trim());
    }
    // The shell that creates a pipeline keeps neither end of the pipe.
    let mut descriptors = fs::read_dir(ancestor.join("fd")).ok()?.flatten();
    let is_pipe = stdin.to_str()?.starts_with("pipe:");
    Some(is_pipe && !descriptors.any(|descriptor| is_stdin(&descriptor.path())))
}

/// Reads `file` from `offset` to its end, or to about `end`. The file's offset does not move,
/// because a shell loop may share it.
fn read_from(file: &File, offset: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut part = vec![0; ENTRY_BYTES];
    while let position = offset + bytes.len() as u64
        && position < end
        && let count @ 1.. = file.read_at(&mut part, position)?
    {
        bytes.extend_from_slice(&part[..count]);
    }
    Ok(bytes)
}

/// Records that job `number` has received all of its input.
fn complete_input(tx: &mut plurix::Transaction<'_>, number: u64) -> plurix::Result<()> {
    UnmodifiedState::update(tx, number, |_, state| {
        state.is_input_complete = 1;
        Ok(())
    })
}

/// Waits up to `timeout` until `stream` can be read without blocking, and returns whether it can.
fn is_readable(stream: &File, timeout: Duration) -> io::Result<bool> {
    // Reading a terminal from the background would stop this process.
    if rustix::termios::tcgetpgrp(stream)
        .is_ok_and(|foreground| foreground != rustix::process::getpgrp())
    {
        return Ok(false);
    }
    let timeout = Timespec::try_from(timeout).ok();
    let mut fds = [PollFd::new(stream, PollFlags::IN)];
    Ok(rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref()))? > 0)
}
