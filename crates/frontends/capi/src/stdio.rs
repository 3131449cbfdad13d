//! Capture of the program's stdout and stderr.
//!
//! Output first goes to in-memory files. Before a worker lets other workers proceed, it moves that
//! output into the job's memory as an entry with the next sequence number. Output is therefore
//! checkpointed like all other memory, and output that is rolled back is never shown.

#![allow(unsafe_code)]

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use plurix::team::Worker;
use plurix_jobs::{Entry, OUTPUT_BYTES, Stream};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, ftruncate, memfd_create};
use rustix::stdio::{dup2_stderr, dup2_stdout};

use crate::exit;
use crate::memory::{self, SlotState, counters, field_ptr};
use crate::worker::{self, or_exit};

/// The files that hold unpublished output, and the pipe to the launcher.
struct Capture {
    streams: [(Stream, File); 2],
    launcher: File,
}

static CAPTURE: OnceLock<Capture> = OnceLock::new();

unsafe extern "C" {
    /// Returns non-zero if the C library has buffered output.
    fn plurix_files_hold() -> c_int;
    /// Flushes the C library's output buffers.
    fn plurix_files_flush();
}

/// Redirects stdout and stderr to in-memory files. The original stderr stays open for messages to
/// the launcher.
pub(crate) fn redirect() -> io::Result<()> {
    let launcher = io::stderr().as_fd().try_clone_to_owned()?;
    let file = |name| -> io::Result<OwnedFd> {
        let file = memfd_create(name, MemfdFlags::CLOEXEC)?;
        fcntl_setfl(&file, OFlags::APPEND)?;
        Ok(file)
    };
    let (output, error) = (file("plurix-output")?, file("plurix-error")?);
    dup2_stdout(&output)?;
    dup2_stderr(&error)?;
    let capture = Capture {
        streams: [
            (Stream::Stdout, output.into()),
            (Stream::Stderr, error.into()),
        ],
        launcher: launcher.into(),
    };
    CAPTURE.get_or_init(|| capture);
    Ok(())
}

/// Sends a diagnostic message to the launcher that started this process.
pub(crate) fn notify_launcher(text: &str) {
    let result = match CAPTURE.get() {
        Some(capture) => (&capture.launcher).write_all(text.as_bytes()),
        None => io::stderr().write_all(text.as_bytes()),
    };
    // If the launcher is gone, there is no other way to report the message.
    let _ = result;
}

/// Calls [`publish`] if the C library has buffered output. Takes a few nanoseconds otherwise.
#[inline]
pub(crate) fn publish_if_buffered() {
    // SAFETY: the call only inspects the C library's buffers.
    if unsafe { plurix_files_hold() } != 0
        && let Some(slot) = worker::slot_state()
    {
        worker::with_worker(|worker| publish(worker, slot));
    }
}

/// Appends the captured output to the worker's output area. Other workers see it after this
/// worker's next release operation, such as an unlock or a barrier.
pub(crate) fn publish(worker: &mut Worker<'_>, slot: *mut SlotState) {
    // SAFETY: this is the program's thread, and it is not inside a C library function.
    unsafe { plurix_files_flush() };
    let Some(capture) = CAPTURE.get() else { return };
    for (stream, file) in &capture.streams {
        let text = match drain(file) {
            Ok(text) if text.is_empty() => continue,
            Ok(text) => text,
            Err(error) => exit::fatal(&format!(
                "cannot read the program's captured output: {error}"
            )),
        };
        let sequence = or_exit(worker.fetch_add(counters::OUTPUT, 1));
        append(worker.index(), slot, sequence, *stream, &text);
    }
}

fn drain(mut file: &File) -> io::Result<Vec<u8>> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut text = vec![0; length as usize];
    if length > 0 {
        file.seek(SeekFrom::Start(0))?;
        file.read_exact(&mut text)?;
        ftruncate(file, 0)?;
    }
    Ok(text)
}

fn append(index: usize, slot: *mut SlotState, sequence: u64, stream: Stream, text: &[u8]) {
    let Some(layout) = memory::layout() else {
        return;
    };
    // SAFETY: the slot state belongs to this worker.
    let used = unsafe { memory::get(field_ptr!(slot, SlotState, output_bytes)) } as usize;
    let end = used + Entry::encoded_bytes(text.len());
    if end > OUTPUT_BYTES {
        let limit_mib = OUTPUT_BYTES >> 20;
        exit::fatal(&format!(
            "worker {index} printed more than {limit_mib} MiB; write large results to a file"
        ));
    }
    let address = layout.output(index).start + used;
    let header = Entry::header(sequence, stream, text.len());
    // SAFETY: the entry fits into the worker's output area, as checked above.
    unsafe { memory::copy(header.as_ptr().expose_provenance(), address, header.len()) };
    let text_address = address + header.len();
    // SAFETY: as above.
    unsafe { memory::copy(text.as_ptr().expose_provenance(), text_address, text.len()) };
    // SAFETY: the slot state belongs to this worker.
    unsafe { memory::set(field_ptr!(slot, SlotState, output_bytes), end as u64) };
}
