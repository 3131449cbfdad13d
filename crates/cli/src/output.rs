//! Output to stdout and stderr that tolerates a closed or blocked reader.
//!
//! A write error does not abort a command, but [`finish`] reports it. A closed pipe, as in
//! `plurix … | head`, is not an error.
//!
//! A reader can also block, for example on a full pipe or after Ctrl-S. A cluster member must not
//! block with it. Members therefore write through a background thread, and drop lines when its
//! queue is full.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::fs::FileType;
use rustix::io::{Errno, ReadWriteFlags};
use serde::Serialize;

use crate::Exit;
use crate::threads::spawn;

/// Maximum number of lines queued for the background writer.
const QUEUE_CAPACITY: usize = 4096;
/// Maximum time that an exiting process waits for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of the background writer, once that thread has been started.
static QUEUE: OnceLock<SyncSender<Line>> = OnceLock::new();
/// Number of lines that did not fit into the queue since the last report.
static DROPPED: AtomicU64 = AtomicU64::new(0);
/// The first error in writing a result.
static FAILURE: OnceLock<String> = OnceLock::new();
/// The start of each message, if standard error is also the output file of a job.
static MESSAGE_PREFIX: OnceLock<&str> = OnceLock::new();

#[derive(Debug)]
enum Line {
    Stdout(String),
    Stderr(String),
    /// Requests an acknowledgment after all earlier lines have been written.
    Flush(Sender<()>),
}

/// Starts the background writer, after which printing never blocks. Must be called at most once,
/// before [`flush_background`].
pub(crate) fn start_background_writer() -> io::Result<()> {
    let (lines, queue) = sync_channel(QUEUE_CAPACITY);
    spawn("plurix-lines", move || write_all(&queue))?;
    QUEUE.set(lines).expect("the writer is started only once");
    Ok(())
}

/// The background writer's loop. Prints the queued lines, and reports those that were dropped.
fn write_all(queue: &Receiver<Line>) {
    for line in queue {
        match line {
            Line::Stdout(text) => write_stdout(text),
            Line::Stderr(text) => write_stderr(text),
            // The receiver has been dropped if the flush has timed out.
            Line::Flush(written) => drop(written.send(())),
        }
        let dropped = DROPPED.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            write_stderr(format_args!(
                "dropped {dropped} lines of output because the reader was too slow"
            ));
        }
    }
}

/// Waits up to [`FLUSH_TIMEOUT`] for the background writer to drain its queue.
pub(crate) fn flush_background() {
    let (written, is_written) = channel();
    if enqueue(|| Line::Flush(written)) {
        // Do not let a blocked reader prevent the exit.
        let _ = is_written.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Queues a line for the background writer. Returns `false` if there is no background writer.
fn enqueue(line: impl FnOnce() -> Line) -> bool {
    let Some(queue) = QUEUE.get() else {
        return false;
    };
    if queue.try_send(line()).is_err() {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
    true
}

pub(crate) fn print_line(text: impl Display) {
    if !enqueue(|| Line::Stdout(text.to_string())) {
        write_stdout(text);
    }
}

fn write_stdout(text: impl Display) {
    print_bytes(format!("{text}\n").as_bytes());
}

/// Writes to standard output. Returns `false` if that has failed.
pub(crate) fn print_bytes(bytes: &[u8]) -> bool {
    let mut out = io::stdout().lock();
    let written = out.write_all(bytes).and_then(|()| out.flush());
    check("standard output", written)
}

/// Returns whether a write to `stream` has succeeded. Keeps an error for [`finish`].
pub(crate) fn check(stream: &str, result: io::Result<()>) -> bool {
    if let Err(error) = &result
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        defer_failure(format_args!("cannot write to {stream}: {error}"));
    }
    result.is_ok()
}

/// Lets the command continue, but makes [`finish`] fail.
pub(crate) fn defer_failure(error: impl Display) {
    FAILURE.get_or_init(|| error.to_string());
}

/// Fails unless all results of the command have been written.
pub(crate) fn finish() -> anyhow::Result<()> {
    // ext4 and XFS reserve space when the data is written. Others may fail only in a sync.
    const EXT4_XFS: [rustix::fs::FsWord; 2] = [0xef53, 0x5846_5342];
    if !rustix::fs::fstatfs(io::stdout()).is_ok_and(|it| EXT4_XFS.contains(&it.f_type)) {
        check("standard output", sync(io::stdout()));
    }
    if let Some(error) = FAILURE.get() {
        bail!("{error}");
    }
    Ok(())
}

/// Flushes `file` to disk if it is a regular file. NFS reports a full disk or quota only then.
pub(crate) fn sync(file: impl AsFd) -> io::Result<()> {
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode).is_file();
    if !is_file {
        return Ok(());
    }
    match rustix::fs::fdatasync(file) {
        // The file system does not support it.
        Err(Errno::INVAL) => Ok(()),
        synced => Ok(synced?),
    }
}

/// Creates or overwrites a file, and [syncs](sync) it.
pub(crate) fn write_file(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> anyhow::Result<()> {
    let write = |mut file: File| file.write_all(bytes.as_ref()).and_then(|()| sync(file));
    let written = File::create(&path).and_then(write);
    written.with_context(|| format!("cannot write {}", path.as_ref().display()))
}

/// Makes all later messages start with `prefix`.
pub(crate) fn set_message_prefix(prefix: &'static str) {
    MESSAGE_PREFIX.get_or_init(|| prefix);
}

/// Prints a message on standard error.
pub(crate) fn eprint_line(text: impl Display) {
    let Some(prefix) = MESSAGE_PREFIX.get() else {
        return eprint_verbatim(text);
    };
    for line in text.to_string().lines() {
        eprint_verbatim(format_args!("{prefix}{}", line.trim_start_matches(prefix)));
    }
}

fn eprint_verbatim(text: impl Display) {
    if !enqueue(|| Line::Stderr(text.to_string())) {
        write_stderr(text);
    }
}

fn write_stderr(text: impl Display) {
    // A single write keeps the line together if a job writes to the same file.
    let line = format!("{text}\n");
    let mut stderr = io::stderr().lock();
    let appended = append_to_file(stderr.as_fd(), line.as_bytes()).unwrap_or(0);
    // Ignore write errors: the reader may have closed the pipe.
    let _ = stderr.write_all(&line.as_bytes()[appended..]);
}

/// Writes `bytes` at the end of a regular file, whatever the offset of `stream` is. Returns the
/// number of bytes written, and fails for a pipe or a terminal.
///
/// A plain write could overwrite a job's output: the job may have moved the shared offset, or may
/// write the file through the descriptor of an earlier run.
fn append_to_file(stream: BorrowedFd<'_>, bytes: &[u8]) -> rustix::io::Result<usize> {
    /// Makes `pwritev2` advance the descriptor's offset, which any other value leaves unchanged.
    const OWN_OFFSET: u64 = u64::MAX;
    let stat = rustix::fs::fstat(stream)?;
    if !FileType::from_raw_mode(stat.st_mode).is_file() {
        return Err(Errno::SPIPE);
    }
    // A writer at the end continues after the new bytes. Any other keeps its position.
    let is_at_end = rustix::fs::tell(stream)? >= stat.st_size as u64;
    let offset = if is_at_end { OWN_OFFSET } else { 0 };
    rustix::io::pwritev2(
        stream,
        &[IoSlice::new(bytes)],
        offset,
        ReadWriteFlags::APPEND,
    )
}

/// Writer that prints each `write` call as one line on standard error. Used by the logger.
#[derive(Debug)]
pub(crate) struct StderrWriter;

impl Write for StderrWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        eprint_verbatim(String::from_utf8_lossy(line).trim_end());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints a command's result, as JSON if `as_json` is set and with `print_text` otherwise.
pub(crate) fn print_result<T: Serialize>(
    as_json: bool,
    result: &T,
    print_text: impl FnOnce(&T),
) -> anyhow::Result<Exit> {
    if as_json {
        print_line(serde_json::to_string_pretty(result)?);
    } else {
        print_text(result);
    }
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use std::io::{Seek as _, SeekFrom};

    use super::*;

    #[test]
    fn a_message_neither_overwrites_output_nor_is_overwritten() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"header 0\n").unwrap();
        append_to_file(file.as_fd(), b"first\n").unwrap();
        file.write_all(b"body\n").unwrap();
        file.seek(SeekFrom::Start(7)).unwrap();
        append_to_file(file.as_fd(), b"second\n").unwrap();
        file.write_all(b"1").unwrap();
        file.rewind().unwrap();
        let contents = io::read_to_string(file).unwrap();
        assert_eq!(contents, "header 1\nfirst\nbody\nsecond\n");
    }
}
