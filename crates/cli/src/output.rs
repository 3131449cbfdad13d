//! Writing for people and scripts. Who reads may go away (`plurix … | head`); that ends nothing.
//!
//! Who reads may also stand still: a pipe is full, or somebody has pressed Ctrl-S. A member of a cluster must not stand
//! still with him, so its lines are written by a thread of their own, and those that find no room are left out.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::Duration;

use serde::Serialize;

use crate::Exit;

/// Lines that may wait for their reader.
const QUEUE_CAPACITY: usize = 4096;
/// How long the last of them may keep a process that ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static BACKGROUND: OnceLock<BackgroundWriter> = OnceLock::new();

/// Where lines go if nobody here shall wait for their reader.
#[derive(Debug)]
struct BackgroundWriter {
    lines: SyncSender<Line>,
    dropped: AtomicU64,
}

#[derive(Debug)]
enum Line {
    Stdout(String),
    Stderr(String),
    /// Tells that all before it are written.
    Flush(Sender<()>),
}

/// From here on nobody waits for those who read; to be called once, before [`flush_background`].
pub(crate) fn start_background_writer() -> io::Result<()> {
    let (lines, queue) = sync_channel(QUEUE_CAPACITY);
    let thread = thread::Builder::new().name("plurix-lines".to_owned());
    thread.spawn(move || write_all(&queue))?;
    let dropped = AtomicU64::new(0);
    let set = BACKGROUND.set(BackgroundWriter { lines, dropped });
    set.expect("it is called once");
    Ok(())
}

fn write_all(queue: &Receiver<Line>) {
    for line in queue {
        match line {
            Line::Stdout(text) => write_stdout(text),
            Line::Stderr(text) => write_stderr(text),
            // If it has waited for too long, it has ended.
            Line::Flush(written) => drop(written.send(())),
        }
        let dropped = BACKGROUND
            .get()
            .map_or(0, |it| it.dropped.swap(0, Ordering::Relaxed));
        if dropped > 0 {
            write_stderr(format_args!(
                "{dropped} lines were left out, since nobody read those before them"
            ));
        }
    }
}

/// Waits a moment until all is written that nobody has waited for.
pub(crate) fn flush_background() {
    let (written, is_written) = channel();
    if enqueue(|| Line::Flush(written)) {
        // Who has not read by now will not.
        let _ = is_written.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Leaves a line to be written, if nobody shall wait for that.
fn enqueue(line: impl FnOnce() -> Line) -> bool {
    let Some(background) = BACKGROUND.get() else {
        return false;
    };
    if background.lines.try_send(line()).is_err() {
        background.dropped.fetch_add(1, Ordering::Relaxed);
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
    // A reader that has gone misses nothing that it wanted.
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Writes a line to standard error.
pub(crate) fn eprint_line(text: impl Display) {
    if !enqueue(|| Line::Stderr(text.to_string())) {
        write_stderr(text);
    }
}

fn write_stderr(text: impl Display) {
    // As above.
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Standard error for a log, whose every write is a line.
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

/// Ends a command with what it has `result`: in JSON, if that is wished, or as `print_text` shows it to people.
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
