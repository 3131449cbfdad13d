//! The part of an unmodified job that runs in `plurix run` or `plurix cluster submit`.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _, Seek as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plurix::Station;
use plurix_checkpointer::{Files, History, Root};
use plurix_jobs::unmodified::UnmodifiedState;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_getfl};

use crate::bundle::{InputFile, InputKind, file_version};

/// Maximum size of a file on standard input that is stored in the heap, if it has a name.
const STORED_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of bytes of a stream that are uploaded before the worker has fetched them.
pub(crate) const WINDOW_BYTES: u64 = 16 << 20;
/// Time after which a silent pipe is accepted in place of an input that was not a pipe.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const ENTRY_BYTES: usize = 1 << 20;
/// The value of [`UnmodifiedState::is_input_piped`] for a pipe that the user has set up for the
/// job.
const IN_PIPELINE: u64 = 2;

/// An error of an unmodified job's client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// An operation on the heap failed.
    #[error(transparent)]
    Heap(#[from] plurix::Error),
    /// Standard input cannot be read.
    #[error("cannot read standard input: {0}")]
    Input(#[from] io::Error),
    /// The command does not match the job that it would resume. The text names the difference.
    #[error(
        "the directory holds a job that differs from this command in {0}; repeat the original command \
         to resume it, or use a new --dir"
    )]
    Mismatch(String),
    /// The job reads from a pipeline, but this command does not.
    #[error(
        "the job's standard input is a pipe; resume it with the same command before it, as in \
         'PRODUCER | plurix resume DIR', or with 'true |' if it had no input"
    )]
    MissingPipe,
    /// Standard input continues after this many bytes, at which the job has received its end.
    #[error(
        "standard input is longer than the {0} bytes after which it ended in an earlier run; if \
         its writer was killed then, start over with a new --dir, and otherwise supply the \
         original input"
    )]
    LongerInput(u64),
    /// The output of a finished job cannot be printed again.
    #[error("cannot print the job's output: {0}")]
    Output(#[source] io::Error),
    /// The job has finished, and its directory has no copy of its output file.
    #[error(
        "the output file lacks what the job has printed, which was too large to retain; use a new \
         --dir to compute it again"
    )]
    OutputLost,
    /// The job has finished, and only the start of its output has gone to this file.
    #[error(
        "the job has finished, but cannot print its output again, because the start went to {} and \
         the rest elsewhere; use a new --dir to compute it again",
        .0.display()
    )]
    OutputSplit(PathBuf),
    /// The job's files cannot be accessed.
    #[error(transparent)]
    Process(#[from] plurix_checkpointer::Error),
}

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
        let (metadata, mut stored) = (file.metadata()?, Vec::new());
        let path = fs::read_link("/proc/self/fd/0")?;
        let is_same = |it: fs::Metadata| (it.dev(), it.ino()) == (metadata.dev(), metadata.ino());
        let has_name = metadata.is_file()
            && (File::open(&path).and_then(|it| it.metadata())).is_ok_and(is_same);
        let offset = file.stream_position().unwrap_or(0);
        // The job has its own `/proc`.
        let can_open = has_name && !path.starts_with("/proc");
        let has_copy = metadata.is_file() && (metadata.len() <= STORED_BYTES_MAX || !can_open);
        if has_copy {
            stored = read_from(&file, offset, metadata.len().max(STORED_BYTES_MAX))?;
        }
        let is_null = metadata.file_type().is_char_device() && path == Path::new("/dev/null");
        let directory = std::env::current_dir()?;
        let path = path.strip_prefix(directory).unwrap_or(&path).to_owned();
        let kind = if file.is_terminal() {
            InputKind::Terminal
        } else if is_null {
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
        Ok((input, stored))
    }

    /// Returns the path of the file on standard input, if it has one, and the offset to start at.
    #[must_use]
    pub fn file(&self) -> Option<&(PathBuf, u64)> {
        self.named.as_ref()
    }

    /// Returns whether the job has read an outdated copy of a file. Later calls return `false`.
    pub fn take_outdated(&mut self) -> bool {
        let current = || fs::metadata("/proc/self/fd/0").map(|it| file_version(&it));
        let stored = self.stored.take().map(|it| file_version(&it));
        stored.is_some_and(|old| current().is_ok_and(|new| new != old))
    }

    /// Ends a terminal's input immediately, for a job that outlives this process.
    pub fn close_terminal(&mut self, station: &mut Station, number: u64) -> plurix::Result<()> {
        self.stream.take_if(|_| self.kind == InputKind::Terminal);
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
                InputKind::Stream if is_inherited() => 1,
                InputKind::Stream => IN_PIPELINE,
                _ => 0,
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
        let state = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
        let (end, is_complete) = (state.input.end, state.is_input_complete != 0);
        let mismatch = || ClientError::Mismatch("standard input".to_owned());
        let was_stream = state.is_input_piped != 0;
        let is_stream = self.kind == InputKind::Stream;
        let Some(stream) = self.stream.as_mut().filter(|_| is_stream) else {
            // A producer that has written nothing yet may have been about to.
            let is_awaited = state.is_input_piped == IN_PIPELINE && !is_complete;
            if was_stream && (end > 0 && end != self.position || is_awaited && !is_stream) {
                return Err(ClientError::MissingPipe);
            }
            self.position = end;
            self.stream.take_if(|_| is_complete);
            if !self.is_open() && !is_complete {
                station.transaction(|tx| complete_input(tx, number))?;
            }
            return Ok(());
        };
        // A pipe that is merely inherited delivers nothing, and matches any other empty input.
        if !was_stream {
            let has_data = is_readable(stream, IDLE_TIMEOUT)? && stream.read(&mut [0])? > 0;
            self.stream = None;
            if has_data {
                return Err(mismatch());
            }
            return self.resume(station, number);
        }
        while self.position < end {
            if self.unsent.is_empty() {
                let (journal, position) = (state.input, self.position);
                let length = station.transaction(|tx| journal.length_at(tx, position))?;
                let next = if position < journal.start {
                    journal.start
                } else {
                    end
                };
                let limit = length.unwrap_or((next - position).min(ENTRY_BYTES as u64));
                stream.take(limit).read_to_end(&mut self.unsent)?;
                station.transaction(|tx| journal.repair(tx, position, &self.unsent))?;
            }
            let count = self.unsent.len().min((end - self.position) as usize);
            if count == 0 {
                self.ended_at = Some(Instant::now());
                return Err(mismatch());
            }
            self.crc.update(self.unsent.drain(..count).as_slice());
            self.position += count as u64;
        }
        let rest = self.stream.take_if(|_| is_complete);
        let is_longer = rest.map_or(Ok(0), |mut it| it.read(&mut [0]))? > 0;
        match u64::from(self.crc.clone().finalize()) != state.input_crc {
            true => Err(mismatch()),
            false if is_longer => Err(ClientError::LongerInput(end)),
            false => Ok(()),
        }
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
        while let (Some(stream), None) = (&mut self.stream, self.ended_at) {
            let state = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
            if is_attached && state.input.end >= state.input_fetched + WINDOW_BYTES {
                return Ok(());
            }
            let mut has_ended = false;
            while self.unsent.len() < ENTRY_BYTES && !has_ended {
                let timeout = match self.unsent.is_empty() {
                    true => timeout,
                    false => Duration::from_millis(1),
                };
                if !is_readable(stream, timeout)? {
                    break;
                }
                self.unsent.reserve(ENTRY_BYTES - self.unsent.len());
                let read = rustix::io::read(&*stream, spare_capacity(&mut self.unsent));
                let count = read.map_err(io::Error::from)?;
                has_ended = count == 0;
                if !has_ended && self.unsent.len() < ENTRY_BYTES {
                    std::thread::sleep(crate::input::PIPE_DELAY);
                }
            }
            if self.unsent.is_empty() && !has_ended {
                return Ok(());
            }
            let mut spool =
                station.transaction(|tx| state.input.spool(tx, state.is_resumable != 0))?;
            if self.kind == InputKind::Stream {
                // Resuming the job supplies the stream again.
                spool.relax_durability(plurix_undo::is_on_file_server);
            }
            let staged = spool.stage([&self.unsent[..]]).remove(0);
            let (mut crc, length) = (self.crc.clone(), self.unsent.len() as u64);
            crc.combine(&crc32fast::Hasher::new_with_initial_len(staged.crc, length));
            station.transaction(|tx| {
                UnmodifiedState::update(tx, number, |tx, state| {
                    if !self.unsent.is_empty() {
                        state.input.push_staged(tx, &staged)?;
                    }
                    state.input_crc = crc.clone().finalize().into();
                    Ok(())
                })
            })?;
            let count = self.unsent.drain(..).len();
            (self.position, self.crc) = (self.position + count as u64, crc);
            self.ended_at = has_ended.then(Instant::now);
            // Return to the caller, which has other work, unless the stream is fast.
            if count < ENTRY_BYTES {
                break;
            }
            // A larger pipe needs fewer wake-ups. The stream may be something else.
            let _ = rustix::pipe::fcntl_setpipe_size(stream, ENTRY_BYTES);
        }
        Ok(())
    }
}

/// Returns whether standard input seems to come from whatever has started this process, such as a
/// remote shell. The shell that creates a pipeline keeps neither end of the pipe.
fn is_inherited() -> bool {
    let is_in_pipeline = || {
        let own = fs::read_link("/proc/self/fd/0").ok()?;
        let is_own = |link: &Path| link.read_link().is_ok_and(|it| it == own);
        let mut process = PathBuf::from("/proc/self");
        while is_own(&process.join("fd/0")) {
            let status = fs::read_to_string(process.join("status")).ok()?;
            let parent = status.lines().find_map(|it| it.strip_prefix("PPid:"))?;
            process = Path::new("/proc").join(parent.trim());
        }
        let mut descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
        Some(own.to_str()?.starts_with("pipe:") && !descriptors.any(|it| is_own(&it.path())))
    };
    is_in_pipeline() != Some(true)
}

/// Reads `file` from `offset` to its end, or to about `end`. The file's offset does not move,
/// because a shell loop may share it.
fn read_from(file: &File, offset: u64, end: u64) -> io::Result<Vec<u8>> {
    let (mut bytes, mut part) = (Vec::new(), vec![0; ENTRY_BYTES]);
    while let position = offset + bytes.len() as u64
        && position < end
        && let count @ 1.. = file.read_at(&mut part, position)?
    {
        bytes.extend_from_slice(&part[..count]);
    }
    Ok(bytes)
}

fn complete_input(tx: &mut plurix::Transaction<'_>, number: u64) -> plurix::Result<()> {
    UnmodifiedState::update(tx, number, |_, state| {
        state.is_input_complete = 1;
        Ok(())
    })
}

/// Waits until `stream` can be read without blocking.
fn is_readable(stream: &File, timeout: Duration) -> io::Result<bool> {
    // Reading a terminal from the background would stop this process.
    if rustix::termios::tcgetpgrp(stream).is_ok_and(|it| it != rustix::process::getpgrp()) {
        return Ok(false);
    }
    let timeout = Timespec::try_from(timeout).ok();
    let mut fds = [PollFd::new(stream, PollFlags::IN)];
    Ok(rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref()))? > 0)
}

/// Lets a job continue in `current` if its directory has been moved there.
///
/// # Errors
/// [`ClientError::Mismatch`] if the job's directory is elsewhere.
pub fn adopt_directory(
    station: &mut Station,
    number: u64,
    current: &Path,
) -> Result<(), ClientError> {
    let stored: PathBuf =
        station.transaction(|tx| UnmodifiedState::get(tx, number)?.directory(tx))?;
    if stored != current && stored.exists() {
        let difference = format!("the working directory, {}", stored.display());
        return Err(ClientError::Mismatch(difference));
    }
    let inode = fs::metadata(current).map_or(0, |it| it.ino());
    Ok(station.transaction(|tx| {
        UnmodifiedState::update(tx, number, |tx, state| {
            state.directory_inode = inode;
            state.set_directory(tx, current)
        })
    })?)
}

/// Deletes the backups of files that job `number` has deleted or overwritten. Call this for a job
/// that will not be resumed. It does nothing for other kinds of job, or if this host lacks the
/// job's directory.
pub fn clean_up(station: &mut Station, number: u64) -> Result<(), ClientError> {
    if !station.transaction(|tx| UnmodifiedState::exists(tx, number))? {
        return Ok(());
    }
    let directory = station.transaction(|tx| UnmodifiedState::get(tx, number)?.directory(tx))?;
    let Ok(root) = Root::open(&directory, [0; 2]) else {
        return Ok(());
    };
    let state = station.transaction(|tx| UnmodifiedState::get(tx, number))?;
    let job = plurix_jobs::poll(station, number).map_err(crate::host_error)?;
    let root = root.with_history(history(&job, &state));
    let mut previous = |end| {
        let last =
            station.transaction(|tx| UnmodifiedState::get(tx, number)?.undo.last(tx, 0..end));
        last.map_err(|it| crate::host_error(it).into())
    };
    let cleaned = Files::clean_up(&root, &mut previous);
    if let Some(warning) = cleaned.map_err(plurix_checkpointer::Error::from)? {
        tracing::warn!(target: "plurix::progress", "{warning}");
    }
    Ok(())
}

pub(crate) fn history(job: &plurix_jobs::Job, state: &UnmodifiedState) -> History {
    let submitted = job.submitted.duration_since(std::time::UNIX_EPOCH);
    History {
        job: submitted.unwrap_or_default().as_nanos() as u64,
        log_end: state.undo.end,
    }
}
