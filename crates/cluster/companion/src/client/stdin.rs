//! Passes the client's standard input to its job, and verifies it when the job is resumed.
//!
//! A regular file is opened by the job, or is copied when the job is submitted. A pipe, a socket or
//! a terminal is a *stream*, which the client uploads in *entries* of the job's input *journal* in
//! the heap. The input is *complete* once the client has recorded its end there. A command that
//! resumes the job must supply a piped stream again from its start.
//!
//! The *client* is this process, and the *heap* is the cluster's shared memory. The journal keeps
//! the bytes of large entries outside the heap, in files that are called its *spool*.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plurix::Station;
use plurix_jobs::unmodified::{Journal, UnmodifiedState};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::ClientError;
use super::shell_pipeline::is_in_pipeline;
use super::stdin_file::{Delivery, RegularFile};
use crate::bundle::{InputFile, InputKind, file_version};
use crate::streams::stdin_feeder::PIPE_DELAY;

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

/// The hosts on which a job may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobHosts {
    /// Only this host, so the job sees the same files as this process.
    Local,
    /// Any host of a cluster.
    Any,
}

/// How far the upload of standard input may run ahead of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAhead {
    /// By a fixed window, for a client that stays until the job ends.
    Limited,
    /// Without a limit, for a client that leaves once all input is uploaded.
    Unlimited,
}

/// The standard input of this process, as the input of a job.
#[derive(Debug)]
pub struct Input {
    pub(crate) kind: InputKind,
    /// `None` if the input is not a stream, or has been closed.
    stream: Option<File>,
    ended_at: Option<Instant>,
    /// The path of a file, and the offset to start at.
    path_and_offset: Option<(PathBuf, u64)>,
    /// The metadata of a file whose contents are stored with the job.
    copied_file: Option<fs::Metadata>,
    /// The number of bytes of the stream that the heap has, and their checksum.
    uploaded_bytes: u64,
    crc: crc32fast::Hasher,
    /// Bytes that have been read, but may not be in the heap yet.
    unsent: Vec<u8>,
}

impl Input {
    /// Inspects this process's standard input, and decides how a job on these `hosts` gets it: as a
    /// stream that this process forwards, as a file that the job opens by name, or as a copy that
    /// is stored with the job.
    ///
    /// Also returns the contents to store, which are empty if there is no copy.
    pub fn open(hosts: JobHosts) -> io::Result<(Self, Vec<u8>)> {
        let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;
        let absolute_path = fs::read_link("/proc/self/fd/0")?;
        let path = relative_to_working_directory(&absolute_path)?;
        if metadata.is_file() {
            let regular_file = RegularFile::inspect(file, metadata, &absolute_path, path);
            return Self::from_regular_file(regular_file, hosts);
        }

        let is_null_device =
            metadata.file_type().is_char_device() && absolute_path == Path::new("/dev/null");
        let input = if file.is_terminal() {
            Self::new(InputKind::Terminal, Some(file))
        } else if is_null_device {
            Self::new(InputKind::Empty, None)
        } else {
            Self::new(InputKind::Stream, Some(file))
        };
        Ok((input, Vec::new()))
    }

    /// Does the work of [`Self::open`] if standard input is a regular `file`.
    fn from_regular_file(file: RegularFile, hosts: JobHosts) -> io::Result<(Self, Vec<u8>)> {
        let (copy, kind) = match file.delivery(hosts) {
            Delivery::CopyOnly => (file.read_copy()?, InputKind::Stored),
            Delivery::NameOnly => (Vec::new(), InputKind::File(file.describe()?)),
            Delivery::NameAndCopy => {
                let copy = file.read_copy()?;
                let description = InputFile {
                    has_copy: true,
                    ..file.describe()?
                };
                (copy, InputKind::File(description))
            }
        };

        let mut input = Self::new(kind, None);
        input.path_and_offset = file.has_name.then_some((file.path, file.offset));
        // `take_outdated` uses `copied_file` to detect that the original of a copy has changed.
        input.copied_file = (input.kind == InputKind::Stored).then_some(file.metadata);
        Ok((input, copy))
    }

    /// Creates an input of which nothing has been read yet. `stream` is the descriptor from which
    /// this process forwards the input, and `None` if nothing is forwarded.
    fn new(kind: InputKind, stream: Option<File>) -> Self {
        Self {
            kind,
            stream,
            ended_at: None,
            path_and_offset: None,
            copied_file: None,
            uploaded_bytes: 0,
            crc: crc32fast::Hasher::new(),
            unsent: Vec::new(),
        }
    }

    /// Returns the path of the file on standard input, if it has one, and the offset to start at.
    #[must_use]
    pub fn file(&self) -> Option<&(PathBuf, u64)> {
        self.path_and_offset.as_ref()
    }

    /// Returns whether the job has read an outdated copy of a file. Later calls return `false`.
    pub fn take_outdated(&mut self) -> bool {
        let Some(stored) = self.copied_file.take() else {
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

    /// Marks the input of job `number` as complete, if this process has read the end of its
    /// standard input at least `delay` ago. The program sees the end only after this.
    ///
    /// The end is irreversible, and may only mean that the pipe's writer was killed. The delay
    /// gives the caller time to notice that it is being stopped too.
    pub fn close_after(
        &mut self,
        station: &mut Station,
        number: u64,
        delay: Duration,
    ) -> plurix::Result<()> {
        let is_due = self
            .ended_at
            .is_some_and(|ended_at| ended_at.elapsed() >= delay);
        if is_due && self.is_open() {
            station.transaction(|tx| complete_input(tx, number))?;
            self.stream = None;
        }
        Ok(())
    }

    /// Records in the transaction that creates job `number` whether its input is a pipe, and
    /// whether it is already complete. A command that resumes the job uses this to decide whether
    /// it must supply the same stream again.
    pub fn on_create(&self, tx: &mut plurix::Transaction<'_>, number: u64) -> plurix::Result<()> {
        UnmodifiedState::update(tx, number, |_, state| {
            state.is_input_piped = match self.kind {
                InputKind::Stream if is_in_pipeline() => IN_PIPELINE,
                // Any other stream may just be inherited, as under `ssh`.
                InputKind::Stream => INHERITED_PIPE,
                _ => NOT_PIPED,
            };
            state.is_input_complete = (!self.is_open()).into();
            Ok(())
        })
    }

    /// Continues the input of the existing job `number` with this process's standard input. The
    /// part of a stream that the job already has is read again and compared, so this blocks until
    /// the stream has delivered that part. If the job's input was not piped, a pipe is accepted
    /// only if it stays silent.
    ///
    /// # Errors
    /// [`ClientError::Mismatch`] if the input differs.
    pub fn resume(&mut self, station: &mut Station, number: u64) -> Result<(), ClientError> {
        let job = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
        let has_open_pipe = self.kind == InputKind::Stream && self.is_open();
        if !has_open_pipe {
            return self.resume_without_pipe(station, number, &job);
        }
        if job.is_input_piped != NOT_PIPED {
            // Both the job and this command have a pipe, so their contents must agree.
            return self.verify_stream(station, &job);
        }

        self.close_unexpected_pipe()?;
        // The job may have changed during the wait for the pipe, so read its state again.
        let current_job = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
        self.resume_without_pipe(station, number, &current_job)
    }

    /// Closes this command's pipe, because the job's input was not piped. Fails if the pipe has
    /// data within `IDLE_TIMEOUT`. One that is merely inherited, as from `ssh`, stays silent.
    fn close_unexpected_pipe(&mut self) -> Result<(), ClientError> {
        let Some(pipe) = &mut self.stream else {
            return Ok(());
        };
        let has_data = is_readable(pipe, IDLE_TIMEOUT)? && try_consume_byte(pipe)?;
        self.stream = None;
        if has_data {
            return Err(input_mismatch());
        }
        Ok(())
    }

    /// Continues the input of `job` for a command whose standard input is a file, a terminal, or a
    /// pipe that it has closed already. Marks the input as complete, unless a terminal can still
    /// supply more.
    ///
    /// Fails if the job needs the pipe from which it has been reading.
    fn resume_without_pipe(
        &mut self,
        station: &mut Station,
        number: u64,
        job: &UnmodifiedState,
    ) -> Result<(), ClientError> {
        let was_piped = job.is_input_piped != NOT_PIPED;
        if was_piped && self.lacks_piped_input(job) {
            return Err(ClientError::MissingPipe);
        }

        // Any further input follows the job's existing input.
        self.uploaded_bytes = job.input.end;
        if job.is_input_complete != 0 {
            // The job accepts no more input, so stop reading a terminal.
            self.stream = None;
        } else if !self.is_open() {
            // Nothing can supply more input, so let the program see its end.
            station.transaction(|tx| complete_input(tx, number))?;
        }
        Ok(())
    }

    /// Returns whether `job` still needs the pipe from which it has been reading, so that this
    /// command, which has no open pipe, cannot resume it.
    fn lacks_piped_input(&self, job: &UnmodifiedState) -> bool {
        if job.input.end > 0 && job.input.end != self.uploaded_bytes {
            // The job has input that this command has neither uploaded nor read again.
            return true;
        }
        // An unfinished shell pipeline must be repeated, even if it has written nothing so far.
        let is_pipeline_open = job.is_input_piped == IN_PIPELINE && job.is_input_complete == 0;
        // `kind` remains `Stream` after this command has closed its pipe.
        let has_started_with_pipe = self.kind == InputKind::Stream;
        is_pipeline_open && !has_started_with_pipe
    }

    /// Checks that a resumed `job` gets the same standard input as before: consumes as many bytes
    /// as the job already has, and compares their checksum. If the job has seen the end of its
    /// input, the stream must end there too.
    fn verify_stream(
        &mut self,
        station: &mut Station,
        job: &UnmodifiedState,
    ) -> Result<(), ClientError> {
        self.consume_uploaded_part(station, job.input)?;

        // If the job's input is complete, close the stream, and note whether it had more. That is
        // reported last, because a wrong checksum is the more useful error.
        let mut is_longer = false;
        if job.is_input_complete != 0
            && let Some(mut rest) = self.stream.take()
        {
            is_longer = try_consume_byte(&mut rest)?;
        }
        if u64::from(self.crc.clone().finalize()) != job.input_crc {
            return Err(input_mismatch());
        }
        if is_longer {
            return Err(ClientError::LongerInput(job.input.end));
        }
        Ok(())
    }

    /// Consumes as many bytes of this process's standard input as a resumed job's input `journal`
    /// has received, and adds them to the checksum. They then count as uploaded, without being
    /// sent. If standard input is shorter, notes the time of its end, and fails.
    fn consume_uploaded_part(
        &mut self,
        station: &mut Station,
        journal: Journal,
    ) -> Result<(), ClientError> {
        while self.uploaded_bytes < journal.end {
            if self.unsent.is_empty() {
                self.read_stdin_and_repair_entry(station, journal)?;
            }
            let has_ended = self.unsent.is_empty();
            if has_ended {
                self.ended_at = Some(Instant::now());
                return Err(input_mismatch());
            }
            let remaining_bytes = (journal.end - self.uploaded_bytes) as usize;
            let count = self.unsent.len().min(remaining_bytes);
            self.crc.update(self.unsent.drain(..count).as_slice());
            self.uploaded_bytes += count as u64;
        }
        Ok(())
    }

    /// Reads as much of this process's standard input into `unsent` as the next entry of a resumed
    /// job's input `journal` has. Entries are not always synced, so this also repairs that entry
    /// with those bytes if a power failure has damaged it.
    fn read_stdin_and_repair_entry(
        &mut self,
        station: &mut Station,
        journal: Journal,
    ) -> Result<(), ClientError> {
        let position = self.uploaded_bytes;
        let entry_length = station.transaction(|tx| journal.length_at(tx, position))?;
        // If no entry starts here, usually because it has been freed, read towards the next one.
        let length = entry_length.unwrap_or_else(|| length_without_entry(journal, position));
        if let Some(stream) = &mut self.stream {
            stream.take(length).read_to_end(&mut self.unsent)?;
        }
        // This does nothing unless the entry is damaged, and the bytes match its checksum.
        station.transaction(|tx| journal.repair(tx, position, &self.unsent))?;
        Ok(())
    }

    /// Uploads the available standard input to job `number`, after waiting up to `timeout` for it.
    /// Call this repeatedly. A limited `read_ahead` suspends the upload while the job lags behind.
    ///
    /// The end of the input is only noted; [`Self::close_after`] passes it on.
    pub fn forward(
        &mut self,
        station: &mut Station,
        number: u64,
        timeout: Duration,
        read_ahead: ReadAhead,
    ) -> Result<(), ClientError> {
        while self.ended_at.is_none()
            && let Some(stream) = &self.stream
        {
            let job = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
            // Limit the input that is in the heap, but that the job has not fetched yet.
            let is_far_ahead = job.input.end >= job.input_fetched + WINDOW_BYTES;
            if read_ahead == ReadAhead::Limited && is_far_ahead {
                break;
            }
            let has_ended = fill_entry(stream, &mut self.unsent, timeout)?;
            if self.unsent.is_empty() && !has_ended {
                break;
            }

            let is_entry_full = self.unsent.len() >= ENTRY_BYTES;
            self.upload_unsent(station, number, &job)?;
            self.ended_at = has_ended.then(Instant::now);
            // Unless input arrives fast enough to fill whole entries, let the caller do other work.
            if !is_entry_full {
                break;
            }
            self.enlarge_pipe();
        }
        Ok(())
    }

    /// Makes the pipe hold a whole entry, so that a fast writer causes fewer wake-ups.
    fn enlarge_pipe(&self) {
        if let Some(stream) = &self.stream {
            // This fails if the stream is not a pipe.
            let _ = rustix::pipe::fcntl_setpipe_size(stream, ENTRY_BYTES);
        }
    }

    /// Appends the `unsent` bytes of standard input to the input journal of `job`, and extends the
    /// checksum of all input, with which a resuming command verifies its stream. After an error,
    /// the bytes remain unsent.
    fn upload_unsent(
        &mut self,
        station: &mut Station,
        number: u64,
        job: &UnmodifiedState,
    ) -> plurix::Result<()> {
        // Open the spool, in case the entry is too large for the heap.
        let mut spool = station.transaction(|tx| job.spool_of(tx, &job.input))?;
        if self.kind == InputKind::Stream {
            // Do not sync the spool, because a command that resumes the job repeats the stream. The
            // exception is a spool on a file server, which reports failed writes only to a sync.
            spool.relax_durability(plurix_undo::is_on_file_server);
        }
        // `stage` takes a list of entries, here just one. It computes the checksum of each, and
        // writes the large ones to the spool.
        let staged = spool.stage([&self.unsent[..]]).remove(0);

        // Extend a copy of the checksum, so that `self` changes only after the commit.
        let length = self.unsent.len() as u64;
        let entry_crc = crc32fast::Hasher::new_with_initial_len(staged.crc, length);
        let mut total_crc = self.crc.clone();
        total_crc.combine(&entry_crc);

        station.transaction(|tx| {
            UnmodifiedState::update(tx, number, |tx, state| {
                if length > 0 {
                    state.input.push_staged(tx, &staged)?;
                }
                state.input_crc = total_crc.clone().finalize().into();
                Ok(())
            })
        })?;
        self.unsent.clear();
        self.uploaded_bytes += length;
        self.crc = total_crc;
        Ok(())
    }
}

/// Returns how many bytes of standard input to read at a `position` at which no entry of `journal`
/// starts, usually because the old entries have been trimmed. The read ends at the first remaining
/// entry at the latest, so that later reads line up with the entries.
fn length_without_entry(journal: Journal, position: u64) -> u64 {
    let is_trimmed = position < journal.start;
    let boundary = if is_trimmed {
        journal.start
    } else {
        journal.end
    };
    (boundary - position).min(ENTRY_BYTES as u64)
}

/// Returns `path` relative to the working directory if it lies below that, and otherwise unchanged.
fn relative_to_working_directory(path: &Path) -> io::Result<PathBuf> {
    let directory = std::env::current_dir()?;
    Ok(path.strip_prefix(directory).unwrap_or(path).to_owned())
}

fn input_mismatch() -> ClientError {
    ClientError::Mismatch("standard input".to_owned())
}

/// Consumes one byte of `stream`. Returns `false` at its end.
fn try_consume_byte(stream: &mut File) -> io::Result<bool> {
    Ok(stream.read(&mut [0])? > 0)
}

/// Reads from `stream` until `entry` has `ENTRY_BYTES`, or until the stream pauses, so that one
/// commit carries many bytes. Waits up to `timeout` for the first byte, but only a moment for later
/// ones. Returns whether the stream has ended.
fn fill_entry(stream: &File, entry: &mut Vec<u8>, timeout: Duration) -> io::Result<bool> {
    while entry.len() < ENTRY_BYTES {
        let next_byte_timeout = if entry.is_empty() {
            timeout
        } else {
            Duration::from_millis(1)
        };
        if !is_readable(stream, next_byte_timeout)? {
            break;
        }
        entry.reserve(ENTRY_BYTES - entry.len());
        if rustix::io::read(stream, spare_capacity(entry))? == 0 {
            return Ok(true);
        }
        if entry.len() < ENTRY_BYTES {
            // Let the writer refill the pipe, so that many writes cost this thread one wake-up.
            std::thread::sleep(PIPE_DELAY);
        }
    }
    Ok(false)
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
    // A background process that reads its terminal is stopped by `SIGTTIN`, so report no input.
    if rustix::termios::tcgetpgrp(stream)
        .is_ok_and(|foreground| foreground != rustix::process::getpgrp())
    {
        return Ok(false);
    }
    let timeout = Timespec::try_from(timeout).ok();
    let mut fds = [PollFd::new(stream, PollFlags::IN)];
    Ok(rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref()))? > 0)
}
