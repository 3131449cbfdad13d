//! The station's side of a Rust job: the files that capture a worker process's output, and the
//! settings that the process needs. [`plurix::team::job`] describes the contract.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Command;

use plurix::team::job::{OUTPUT_BYTES_MAX, State, environment};
use plurix::{Result, Station};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};

use crate::worker_command::path_of;
use crate::{Entry, Stream};

/// In-memory files that receive a worker process's output, and its reason for requesting a restart.
#[derive(Debug)]
pub(crate) struct Capture {
    stdout: File,
    stderr: File,
    reason: File,
}

impl Capture {
    /// Creates in-memory files for a worker process's standard output and standard error, and
    /// redirects `command` to them. A third file, which the process finds through its environment,
    /// receives its reason if it asks for a restart.
    pub(crate) fn attach(command: &mut Command) -> io::Result<Self> {
        let file = |name| -> io::Result<File> {
            let file = memfd_create(name, MemfdFlags::CLOEXEC)?;
            // The process truncates the file after publishing its output. Append mode makes later
            // writes start at the new end, instead of leaving a hole.
            fcntl_setfl(&file, OFlags::APPEND)?;
            Ok(file.into())
        };
        let capture = Self {
            stdout: file("plurix-stdout")?,
            stderr: file("plurix-stderr")?,
            reason: file("plurix-reason")?,
        };
        command
            .stdout(capture.stdout.try_clone()?)
            .stderr(capture.stderr.try_clone()?)
            .env(environment::REASON, path_of(&capture.reason));
        Ok(capture)
    }

    /// Returns why the process requested a restart. Empty if the program exited on its own.
    pub(crate) fn reason(&self) -> io::Result<Vec<u8>> {
        contents(&self.reason)
    }

    /// Returns the process's unpublished output, in the format of [`JobExit::output_tail`].
    ///
    /// [`JobExit::output_tail`]: crate::JobExit::output_tail
    pub(crate) fn output_tail(&self) -> io::Result<Vec<u8>> {
        let mut entries = Vec::new();
        Entry::encode(Stream::Stdout, &contents(&self.stdout)?, &mut entries);
        Entry::encode(Stream::Stderr, &contents(&self.stderr)?, &mut entries);
        Ok(entries)
    }
}

/// Reads all of `file`, which has captured a worker's output, without moving its shared offset.
/// Fails if it is larger than the output that a job may have.
fn contents(file: &File) -> io::Result<Vec<u8>> {
    let length = file.metadata()?.len();
    if length > OUTPUT_BYTES_MAX {
        let mebibytes = OUTPUT_BYTES_MAX >> 20;
        return Err(io::Error::other(format!(
            "the program printed more than {mebibytes} MiB; write large results to a file"
        )));
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Appends the output that the Rust job `number` has published in the heap to `entries`. The output
/// is a list of chunks; reading starts at index `next`, which is advanced. Does nothing for other
/// kinds of job.
pub(crate) fn read_output(
    station: &mut Station,
    number: u64,
    next: &mut u64,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    // Chunks that are published meanwhile are left for the next call.
    let end = station.transaction(|tx| match State::find(tx, number)? {
        Some(state) => tx.get(state)?.chunks.len(tx),
        None => Ok(0),
    })?;
    // Read each chunk in its own transaction. It is missing if the job has been deleted since.
    for sequence in *next..end {
        entries.extend(station.transaction(|tx| {
            let Some(state) = State::find(tx, number)? else {
                return Ok(None);
            };
            let Some(chunk) = tx.get(state)?.chunks.get(tx, sequence)? else {
                return Ok(None);
            };
            Ok(Some(Entry {
                sequence,
                stream: Stream::decode(chunk.stream),
                is_diagnostic: false,
                bytes: tx.get(chunk.bytes)?.to_vec(),
            }))
        })?);
        *next = sequence + 1;
    }
    Ok(())
}
