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

use crate::ending;
use crate::life::{self, or_end};
use crate::memory::{self, Seat, at, counters};

/// What was printed and is no entry yet, and the way to whoever has started this process.
struct Console {
    printed: [(Stream, File); 2],
    host: File,
}

static CONSOLE: OnceLock<Console> = OnceLock::new();

unsafe extern "C" {
    /// Whether the C library keeps something that was printed.
    fn plurix_files_hold() -> c_int;
    /// Has the C library write all of it.
    fn plurix_files_flush();
}

/// Takes the place of what this process was started with.
pub(crate) fn begin() -> io::Result<()> {
    let host = io::stderr().as_fd().try_clone_to_owned()?;
    let file = |name| -> io::Result<OwnedFd> {
        let file = memfd_create(name, MemfdFlags::CLOEXEC)?;
        fcntl_setfl(&file, OFlags::APPEND)?;
        Ok(file)
    };
    let (output, error) = (file("plurix-output")?, file("plurix-error")?);
    dup2_stdout(&output)?;
    dup2_stderr(&error)?;
    let console = Console {
        printed: [
            (Stream::Output, output.into()),
            (Stream::Error, error.into()),
        ],
        host: host.into(),
    };
    CONSOLE.get_or_init(|| console);
    Ok(())
}

/// Says something to whoever has started this process.
pub(crate) fn tell_host(text: &str) {
    let told = match CONSOLE.get() {
        Some(console) => (&console.host).write_all(text.as_bytes()),
        None => io::stderr().write_all(text.as_bytes()),
    };
    // If nobody listens, nobody is told.
    let _ = told;
}

/// As [`publish`], if the C library has something: what costs a few nanoseconds if it has not.
#[inline]
pub(crate) fn publish_what_is_held() {
    // SAFETY: only looks at what the C library keeps.
    if unsafe { plurix_files_hold() } != 0
        && let Some(seat) = life::seat()
    {
        life::with_worker(|worker| publish(worker, seat));
    }
}

/// Makes what was printed an entry, which others may see once this worker lets them go on.
pub(crate) fn publish(worker: &mut Worker<'_>, seat: *mut Seat) {
    // SAFETY: the program's thread is here, and in no function of the C library.
    unsafe { plurix_files_flush() };
    let Some(console) = CONSOLE.get() else { return };
    for (stream, file) in &console.printed {
        let text = match take(file) {
            Ok(text) if text.is_empty() => continue,
            Ok(text) => text,
            Err(error) => ending::give_up(&format!(
                "cannot read what the program has printed: {error}"
            )),
        };
        let order = or_end(worker.fetch_add(counters::OUTPUT, 1));
        append(worker.index(), seat, order, *stream, &text);
    }
}

fn take(mut file: &File) -> io::Result<Vec<u8>> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut text = vec![0; length as usize];
    if length > 0 {
        file.seek(SeekFrom::Start(0))?;
        file.read_exact(&mut text)?;
        ftruncate(file, 0)?;
    }
    Ok(text)
}

fn append(index: usize, seat: *mut Seat, order: u64, stream: Stream, text: &[u8]) {
    let Some(layout) = memory::layout() else {
        return;
    };
    // SAFETY: the seat is the worker's own.
    let printed = unsafe { memory::get(at!(seat, Seat, printed)) } as usize;
    let end = printed + Entry::encoded_bytes(text.len());
    if end > OUTPUT_BYTES {
        let most = OUTPUT_BYTES >> 20;
        ending::give_up(&format!(
            "worker {index} has printed more than {most} MiB; let it write to a file"
        ));
    }
    let place = layout.output(index).start + printed;
    let head = Entry::head(order, stream, text.len());
    // SAFETY: the worker's output has room for it, as was checked.
    unsafe { memory::copy(head.as_ptr().expose_provenance(), place, head.len()) };
    // SAFETY: as above.
    unsafe {
        memory::copy(
            text.as_ptr().expose_provenance(),
            place + head.len(),
            text.len(),
        )
    };
    // SAFETY: as above.
    unsafe { memory::set(at!(seat, Seat, printed), end as u64) };
}
