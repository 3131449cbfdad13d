//! The contents of the program's memory: which pages a checkpoint must store, and how they are
//! loaded again.
//!
//! Pages are identified by their address. The contents of an open file that has no name get
//! addresses too, above those of the process.

mod loader;
mod tracker;

use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;

use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::userfault::{self, Userfault};
use crate::tracer::{Batch, Events, Tracee};
pub use loader::Loader;
pub(crate) use loader::{Progress, load};
pub use tracker::Tracker;

/// Size of a page in bytes.
pub const PAGE_BYTES: u64 = 4096;
/// Size of the address range of each unnamed file.
const FILE_BYTES_MAX: u64 = 1 << 44;
/// The address of the first unnamed file. It is above every address of a process.
const FIRST_FILE: u64 = 1 << 57;
/// The first address of the contents of named files.
pub(crate) const NAMED_FILES: u64 = 1 << 62;

/// Returns the address of the contents of unnamed file `index`.
pub(crate) fn file_address(index: usize) -> u64 {
    FIRST_FILE + index as u64 * FILE_BYTES_MAX
}

/// Returns the index of the unnamed file and the offset that `address` refers to, if any.
pub(crate) fn file_position(address: u64) -> Option<(usize, u64)> {
    let offset = address.checked_sub(FIRST_FILE)?;
    Some(((offset / FILE_BYTES_MAX) as usize, offset % FILE_BYTES_MAX))
}

/// Extends `range` to whole pages.
pub(crate) fn whole_pages(range: Range<u64>) -> Range<u64> {
    range.start & !(PAGE_BYTES - 1)..range.end.saturating_add(PAGE_BYTES - 1) & !(PAGE_BYTES - 1)
}

/// Returns the offsets of the pages in the first `size` bytes of a file that are not holes. Changes
/// the file's offset.
pub(crate) fn data_pages(file: &std::fs::File, size: u64) -> crate::RangeSet {
    use rustix::fs::{SeekFrom, seek};
    let (mut pages, mut end) = (crate::RangeSet::default(), 0);
    while end < size {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start.unwrap_or(end),
        };
        end = seek(file, SeekFrom::Hole(start))
            .ok()
            .filter(|it| *it > start)
            .unwrap_or(size);
        pages.insert(whole_pages(start..end.min(size)));
    }
    pages
}

/// The pages of the checkpoint that is being restored.
pub trait PageSource {
    /// Starts to fetch the pages in `range`.
    fn request(&mut self, range: Range<u64>) -> Result<()>;

    /// Waits until requested pages have arrived, or until one of `wake` is readable. Returns ranges
    /// of pages with their contents, which are empty if the pages are zero.
    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>>;
}

impl Events {
    /// Creates a userfaultfd for a stopped process. Returns `None` if the system forbids that, or
    /// lacks `features`.
    pub(crate) fn userfault(&mut self, pid: Pid, features: u64) -> Result<Option<Userfault>> {
        let (main, mut batch) = (Tracee::main(pid), Batch::default());
        let call = batch.try_call(libc::SYS_userfaultfd, &[userfault::FLAGS]);
        self.run(main, &mut batch)?;
        let Ok(number) = batch.result(call) else {
            return Ok(None);
        };
        let (file, mut batch) = (main.descriptor(number as i32), Batch::default());
        batch.try_call(libc::SYS_close, &[number]);
        self.run(main, &mut batch)?;
        Ok(Userfault::new(file.context("take a userfaultfd")?, features).ok())
    }
}
