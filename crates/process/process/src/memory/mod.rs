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
use plurix_sys::userfault::{self, Userfault};
pub use plurix_undo::PAGE_BYTES;
pub(crate) use plurix_undo::{NAMED_FILES, data_pages, whole_pages};

use crate::error::{Context as _, Result};
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, Tracee};
pub use loader::Loader;
pub(crate) use loader::{Progress, load};
pub use tracker::Tracker;

/// Size of the address range of each unnamed file.
const FILE_BYTES_MAX: u64 = 1 << 44;
/// The address of the first unnamed file. It is above every address of a process.
const FIRST_FILE: u64 = 1 << 57;

/// Returns the address of the contents of unnamed file `index`.
pub(crate) fn file_address(index: usize) -> u64 {
    FIRST_FILE + index as u64 * FILE_BYTES_MAX
}

/// Returns the index of the unnamed file and the offset that `address` refers to, if any.
pub(crate) fn file_position(address: u64) -> Option<(usize, u64)> {
    let offset = address.checked_sub(FIRST_FILE)?;
    Some(((offset / FILE_BYTES_MAX) as usize, offset % FILE_BYTES_MAX))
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
    pub(crate) fn userfault(&mut self, pid: Pid, features: u32) -> Result<Option<Userfault>> {
        let (main, mut batch) = (Tracee::main(pid), Batch::default());
        let call = batch.try_call(libc::SYS_userfaultfd, &[userfault::FLAGS.into()]);
        self.run(main, &mut batch)?;
        let Ok(number) = batch.result(call) else {
            return Ok(None);
        };
        let (file, mut batch) = (main.descriptor(number as i32), Batch::default());
        batch.try_call(libc::SYS_close, &[number]);
        self.run(main, &mut batch)?;
        Ok(sys::userfault(pid, file.context("take a userfaultfd")?, features).ok())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn unnamed_files_have_addresses_above_the_process() {
        assert_eq!(file_position(file_address(3) + 5), Some((3, 5)));
        assert_eq!(file_position(crate::image::ADDRESS_END), None);
    }

    #[test]
    fn holes_of_a_file_are_not_stored() {
        const OFFSET: u64 = 1 << 30;
        let file = std::fs::File::from(memfd_create("sparse", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(b"x", OFFSET).unwrap();
        let last_page = OFFSET..OFFSET + PAGE_BYTES;
        assert_eq!(data_pages(&file, OFFSET + 1), last_page.into());
    }
}
