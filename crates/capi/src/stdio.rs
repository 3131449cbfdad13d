//! What the program prints. It goes to files in memory at first; what is there when a worker lets others go on becomes an
//! entry of the program's output, behind all that came before. So output is as much part of a recovery line as all other
//! memory, and what was printed by workers that went back was never seen.

#![allow(unsafe_code)]

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use plurix::team::Worker;
use plurix_programs::{Entry, OUTPUT_BYTES, Stream};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, ftruncate, memfd_create};
use rustix::stdio::{dup2_stderr, dup2_stdout};

use crate::exit;
use crate::memory::{self, SlotState, counters, field_ptr};
use crate::worker::{self, or_exit};

/// What was printed and is no entry yet, and the way to whoever has started this process.
struct Capture {
    streams: [(Stream, File); 2],
    launcher: File,
}

static CAPTURE: OnceLock<Capture> = OnceLock::new();

unsafe extern "C" {
    /// Whether the C library keeps something that was printed.
    fn plurix_files_hold() -> c_int;
    /// Has the C library write all of it.
    fn plurix_files_flush();
}

/// Takes the place of what this process was started with.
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

/// Says something to whoever has started this process.
pub(crate) fn notify_launcher(text: &str) {
    let result = match CAPTURE.get() {
        Some(capture) => (&capture.launcher).write_all(text.as_bytes()),
        None => io::stderr().write_all(text.as_bytes()),
    };
    // If nobody listens, nobody is told.
    let _ = result;
}

/// As [`publish`], if the C library has something: what costs a few nanoseconds if it has not.
#[inline]
pub(crate) fn publish_if_buffered() {
    // SAFETY: only looks at what the C library keeps.
    if unsafe { plurix_files_hold() } != 0
        && let Some(slot) = worker::slot_state()
    {
        worker::with_worker(|worker| publish(worker, slot));
    }
}

/// Makes what was printed an entry, which others may see once this worker lets them go on.
pub(crate) fn publish(worker: &mut Worker<'_>, slot: *mut SlotState) {
    // SAFETY: the program's thread is here, and in no function of the C library.
    unsafe { plurix_files_flush() };
    let Some(capture) = CAPTURE.get() else { return };
    for (stream, file) in &capture.streams {
        let text = match drain(file) {
            Ok(text) if text.is_empty() => continue,
            Ok(text) => text,
            Err(error) => exit::fatal(&format!(
                "cannot read what the program has printed: {error}"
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
    // SAFETY: the seat is the worker's own.
    let used = unsafe { memory::get(field_ptr!(slot, SlotState, output_bytes)) } as usize;
    let end = used + Entry::encoded_bytes(text.len());
    if end > OUTPUT_BYTES {
        let limit_mib = OUTPUT_BYTES >> 20;
        exit::fatal(&format!(
            "worker {index} has printed more than {limit_mib} MiB; let it write to a file"
        ));
    }
    let address = layout.output(index).start + used;
    let header = Entry::header(sequence, stream, text.len());
    // SAFETY: the worker's output has room for it, as was checked.
    unsafe { memory::copy(header.as_ptr().expose_provenance(), address, header.len()) };
    // SAFETY: as above.
    unsafe {
        memory::copy(
            text.as_ptr().expose_provenance(),
            address + header.len(),
            text.len(),
        )
    };
    // SAFETY: as above.
    unsafe { memory::set(field_ptr!(slot, SlotState, output_bytes), end as u64) };
}
