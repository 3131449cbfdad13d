//! Relays the standard streams between the stand-in and the tasks, with one thread per pipe.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd as _;
use std::process::ChildStdin;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use crate::plan::{Destination, Format, Plan};

/// Size of a read. A longer line of output is written in parts.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks of input by which a task can lag behind the others. Most tasks of an
/// MPI program never read their input.
const INPUT_CHUNKS_MAX: usize = 1024;

/// The open destinations of a step's output.
pub(crate) struct Outputs {
    files: BTreeMap<Destination, Arc<Mutex<File>>>,
    format: Format,
    /// Number of digits of the highest rank.
    label_width: usize,
    relays: Vec<JoinHandle<io::Result<()>>>,
}

impl Outputs {
    /// Opens each destination in `plan` once.
    pub(crate) fn open(plan: &Plan) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for destination in plan.outputs.iter().flatten() {
            if let Entry::Vacant(entry) = files.entry(destination.clone()) {
                entry.insert(Arc::new(Mutex::new(open(destination, plan)?)));
            }
        }
        Ok(Self {
            files,
            format: plan.format,
            label_width: (plan.resources.tasks - 1).to_string().len(),
            relays: Vec::new(),
        })
    }

    /// Starts to copy an output `pipe` of task `rank` to its `destination`.
    pub(crate) fn relay(
        &mut self,
        rank: usize,
        pipe: impl Read + Send + 'static,
        destination: &Destination,
    ) -> io::Result<()> {
        let file = Arc::clone(&self.files[destination]);
        let formatter = Formatter {
            format: self.format,
            label: format!("{rank:width$}: ", width = self.label_width),
            pending: Vec::new(),
        };
        let relay = thread::Builder::new().spawn(move || copy_output(pipe, formatter, &file))?;
        self.relays.push(relay);
        Ok(())
    }

    /// Waits until all pipes are closed. Fails if any output could not be written.
    pub(crate) fn finish(self) -> io::Result<()> {
        let results = Vec::from_iter(self.relays.into_iter().map(JoinHandle::join));
        let panicked = |_| Err(io::Error::other("a thread has panicked"));
        let mut results = results.into_iter();
        results.try_for_each(|result| result.unwrap_or_else(panicked))
    }
}

fn open(destination: &Destination, plan: &Plan) -> io::Result<File> {
    let path = match destination {
        Destination::Stdout => return Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
        Destination::Stderr => return Ok(io::stderr().as_fd().try_clone_to_owned()?.into()),
        Destination::File(path) => path,
    };
    let mut options = File::options();
    options.create(true).write(true);
    options.append(plan.appends_to_files);
    options.truncate(!plan.appends_to_files);
    options.open(path).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot open {}: {error}", path.display()),
        )
    })
}

/// Copies `pipe` to `file` until its end. After an error, discards the rest, so that the task does
/// not block. A reader that has closed `file` is not an error.
fn copy_output(
    mut pipe: impl Read,
    mut formatter: Formatter,
    file: &Mutex<File>,
) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut written = Ok(());
    loop {
        let count = read_chunk(&mut pipe, &mut chunk)?;
        let ready = match count {
            0 => formatter.take_rest(),
            _ => formatter.push(&chunk[..count]),
        };
        let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
        written = written.and_then(|()| file.write_all(&ready));
        if count == 0 {
            return match written {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
                written => written,
            };
        }
    }
}

fn read_chunk(source: &mut impl Read, chunk: &mut [u8]) -> io::Result<usize> {
    loop {
        match source.read(chunk) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Applies a [`Format`] to one output stream.
struct Formatter {
    format: Format,
    label: String,
    /// The start of a line whose end has not arrived yet.
    pending: Vec<u8>,
}

impl Formatter {
    /// Accepts the next `bytes` of the stream, and returns what can be written now.
    fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.pending.extend_from_slice(bytes);
        let ready_length = match memchr::memrchr(b'\n', &self.pending) {
            _ if self.format == Format::Unbuffered => self.pending.len(),
            Some(index) => index + 1,
            None if self.pending.len() >= CHUNK_BYTES => self.pending.len(),
            None => 0,
        };
        let incomplete_line = self.pending.split_off(ready_length);
        let ready = self.take_rest();
        self.pending = incomplete_line;
        ready
    }

    /// Returns all pending bytes, even if they end within a line.
    fn take_rest(&mut self) -> Vec<u8> {
        let bytes = std::mem::take(&mut self.pending);
        if self.format != Format::LabeledLines {
            return bytes;
        }
        let mut labeled = Vec::new();
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            labeled.extend(self.label.as_bytes());
            labeled.extend(line.strip_suffix(b"\n").unwrap_or(line));
            labeled.push(b'\n');
        }
        labeled
    }
}

/// Starts to copy this process's standard input to each of the tasks' `pipes`.
pub(crate) fn broadcast_input(pipes: Vec<ChildStdin>) -> io::Result<()> {
    let mut queues = Vec::new();
    for mut pipe in pipes {
        let (queue, chunks) = sync_channel::<Arc<[u8]>>(INPUT_CHUNKS_MAX);
        // An error means that the task has closed its input.
        thread::Builder::new()
            .spawn(move || chunks.iter().try_for_each(|it| pipe.write_all(&it)))?;
        queues.push(queue);
    }
    thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while !queues.is_empty()
            && let Ok(count @ 1..) = read_chunk(&mut io::stdin(), &mut buffer)
        {
            let chunk = Arc::<[u8]>::from(&buffer[..count]);
            queues.retain(|queue| queue.send(Arc::clone(&chunk)).is_ok());
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lines_are_written_unless_the_output_is_unbuffered() {
        for (format, expected) in [
            (Format::Unbuffered, ["a", "b\nc\nd", ""]),
            (Format::Lines, ["", "ab\nc\n", "d"]),
            (Format::LabeledLines, ["", "3: ab\n3: c\n", "3: d\n"]),
        ] {
            let mut formatter = Formatter {
                format,
                label: "3: ".to_owned(),
                pending: Vec::new(),
            };
            let (first, second) = (formatter.push(b"a"), formatter.push(b"b\nc\nd"));
            let written = [first, second, formatter.take_rest()];
            assert_eq!(written, expected.map(str::as_bytes));
        }
    }
}
