//! The job's standard streams that the [`Host`] serves. Output to them is *relayed*: the tracer
//! passes it to the host, and skips the program's call.

use std::io::IsTerminal as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;

use plurix_undo::Write;

use super::file_calls::negative_errno;
use super::{Events, Host, Writers};
use crate::error::Result;
use crate::files::splice::{Readiness, Splice};
use crate::files::{FileId, Outcome};
use crate::procfs;

/// Identifies the standard streams that the [`Host`] serves.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelayedStreams {
    /// Standard input, output and error. A stream that is neither a pipe nor a terminal has no id.
    ids: [Option<FileId>; 3],
}

impl RelayedStreams {
    pub(super) fn new(streams: &[OwnedFd; 3]) -> Self {
        Self {
            ids: streams.each_ref().map(relayed_stream_id),
        }
    }

    /// Returns the descriptor number of the first standard stream that is file `id`.
    pub(crate) fn number_of(&self, id: FileId) -> Option<usize> {
        self.ids.iter().position(|it| *it == Some(id))
    }

    /// Returns the ids of standard output and standard error.
    pub(super) fn outputs(&self) -> &[Option<FileId>] {
        &self.ids[1..]
    }

    /// Returns 0 if file `id` is the relayed standard output, and 1 if it is standard error.
    pub(super) fn output_index(&self, id: FileId) -> Option<usize> {
        self.outputs().iter().position(|it| *it == Some(id))
    }
}

/// Identifies a standard `stream` if it is a pipe or a terminal, which the companion serves.
fn relayed_stream_id(stream: &OwnedFd) -> Option<FileId> {
    let metadata = std::fs::metadata(procfs::path_of(stream)).ok()?;
    let is_relayed = metadata.file_type().is_fifo() || stream.is_terminal();
    is_relayed.then(|| FileId::of(&metadata))
}

/// Emulates a `write` to standard output (`stream` 0) or standard error (1) by passing its
/// bytes to `host`. The thread skips its call and gets the number of bytes, or retries while
/// the host is congested.
pub(super) fn relay_write(
    host: &mut dyn Host,
    events: &mut Events,
    write: Write,
    stream: usize,
    writers: Writers,
) -> Result<Outcome> {
    if host.is_congested() {
        return Ok(Outcome::Retry);
    }
    // More output is likely to follow, so let the program buffer it without further stops.
    if let Some(fast_path) = &mut events.fast_path {
        fast_path.output.open();
    }
    let result = write.emulate(|bytes| {
        host.write_output(stream, bytes, writers)?;
        // The outer result is the tracer's, and the inner one is the program's.
        Ok(Ok(bytes.len()))
    })?;
    Ok(Outcome::Return(result))
}

/// Emulates a call such as `sendfile` whose target is the job's standard output (`stream` 0) or
/// standard error (1): reads the source, and passes the bytes to `host`. Instead of blocking the
/// tracer, the thread retries while the source is empty or the host is congested.
pub(super) fn splice_to_stream(
    host: &mut dyn Host,
    mut splice: Splice,
    stream: usize,
    writers: Writers,
) -> Result<Outcome> {
    // Shorten the copy to the bytes that the source can deliver without blocking.
    match splice.prepare_for_stream() {
        Ok(Readiness::Ready) if host.is_congested() => return Ok(Outcome::Retry),
        Ok(Readiness::Ready) => {}
        Ok(Readiness::WouldBlock) => return Ok(Outcome::Retry),
        // The call is empty or invalid, so the kernel can answer it.
        Ok(Readiness::HasNoEffect) => return Ok(Outcome::Proceed),
        Err(error) => return Ok(Outcome::Return(negative_errno(error))),
    }

    // Relay chunk by chunk. `read` returns an empty chunk once the copy is complete.
    let mut copied = 0;
    loop {
        match splice.read(copied) {
            Ok(bytes) if !bytes.is_empty() => {
                host.write_output(stream, &bytes, writers)?;
                copied += bytes.len();
            }
            // Like the kernel, report an error only if nothing has been copied.
            Err(error) if copied == 0 => return Ok(Outcome::Return(negative_errno(error))),
            _ => return Ok(Outcome::Return(copied as i64)),
        }
    }
}
