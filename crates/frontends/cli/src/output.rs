//! Output to stdout and stderr that tolerates a closed or blocked reader.
//!
//! Write errors are ignored, so `plurix … | head` does not abort a command.
//!
//! A reader can also block, for example on a full pipe or after Ctrl-S. A cluster member must not
//! block with it. Members therefore write through a background thread, and drop lines when its
//! queue is full.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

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

/// Writes a line to standard output.
pub(crate) fn print_line(text: impl Display) {
    if !enqueue(|| Line::Stdout(text.to_string())) {
        write_stdout(text);
    }
}

fn write_stdout(text: impl Display) {
    let mut out = io::stdout().lock();
    // Ignore write errors: the reader may have closed the pipe.
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Writes a line to standard error.
pub(crate) fn eprint_line(text: impl Display) {
    if !enqueue(|| Line::Stderr(text.to_string())) {
        write_stderr(text);
    }
}

fn write_stderr(text: impl Display) {
    // Ignore write errors: the reader may have closed the pipe.
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Writer that prints each `write` call as one line on standard error. Used by the logger.
#[derive(Debug)]
pub(crate) struct StderrWriter;

impl Write for StderrWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        eprint_line(String::from_utf8_lossy(line).trim_end());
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
