//! The contents of the program's memory: which pages a checkpoint must store, and how they are
//! loaded again.
//!
//! Every stored page has a 64-bit address:
//!
//! ```text
//!   0                FIRST_POOL     FIRST_OBJECT          FIRST_FILE      NAMED_FILES
//!   │ address spaces │ shared pages │ code, shared memory │ unnamed files │ named files
//! ```

mod digests;
mod loader;
mod objects;
mod pool;
mod snapshot;
mod write_tracking;
mod mapped_files;
mod tracker;

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use plurix_sys::userfault::{self, Userfault};
pub use plurix_undo::PAGE_BYTES;
pub(crate) use plurix_undo::{NAMED_FILES, data_pages, whole_pages};
use serde::{Deserialize, Serialize};

use crate::RangeSet;
use crate::arch::ADDRESS_BITS;
use crate::error::{Context as _, Result};
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, Tracee};
pub use digests::Digests;
pub use loader::Loader;
pub(crate) use loader::{Progress, load};
pub(crate) use objects::{CodeFiles, ObjectId};
pub use snapshot::Snapshot;
pub(crate) use snapshot::SnapshotForks;
pub(crate) use write_tracking::has_soft_dirty_bits;
pub use tracker::Tracker;

/// Size of the address range of each unnamed file.
const FILE_BYTES_MAX: u64 = 1 << 44;
/// Size of the address range of each process and of each pool.
const SPACE_BYTES: u64 = 1 << ADDRESS_BITS;
const FIRST_POOL: u64 = 1 << 59;
const FIRST_OBJECT: u64 = 1 << 60;
const FIRST_FILE: u64 = 1 << 61;

/// The pages of a checkpoint, and what they belong to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PageIndex {
    /// The addresses of the stored pages. All other pages are zero, or come from a mapped file.
    pub pages: RangeSet,
    /// For each process, its first address, and those of its pages that are in a pool.
    pub(crate) spaces: BTreeMap<Pid, (u64, RangeSet)>,
    /// The first address of each family's pool.
    pub(crate) pools: BTreeMap<u64, u64>,
    pub(crate) objects: BTreeMap<ObjectId, Range<u64>>,
}

pub(crate) fn shift(range: Range<u64>, distance: u64) -> Range<u64> {
    range.start + distance..range.end + distance
}

/// Iterates over the `pages` in the address space or pool at `base`, as a process addresses them.
pub(crate) fn relative_to(pages: &RangeSet, base: u64) -> impl Iterator<Item = Range<u64>> {
    (pages.within(base..base + SPACE_BYTES)).map(move |it| it.start - base..it.end - base)
}

/// Fills `buffer` by calling `read`. A page for which that returns zero is `unreadable`.
fn read_pages<E>(
    mut address: u64,
    mut buffer: &mut [u8],
    unreadable: &mut RangeSet,
    read: impl Fn(u64, &mut [u8]) -> Result<usize, E>,
) -> Result<(), E> {
    while !buffer.is_empty() {
        let mut count = read(address, buffer)?;
        if count == 0 {
            count = (PAGE_BYTES - address % PAGE_BYTES) as usize;
            buffer[..count].fill(0);
            unreadable.insert(whole_pages(address..address + 1));
        }
        (address, buffer) = (address + count as u64, &mut buffer[count..]);
    }
    Ok(())
}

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

/// The pages of the address space with the given first address, as its process addresses them.
pub(crate) struct Shifted<'a>(pub(crate) &'a mut dyn PageSource, pub(crate) u64);

impl PageSource for Shifted<'_> {
    fn request(&mut self, range: Range<u64>) -> Result<()> {
        self.0.request(shift(range, self.1))
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let all = self.0.receive(wake)?.into_iter();
        Ok((all.map(|(it, bytes)| (it.start - self.1..it.end - self.1, bytes))).collect())
    }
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
        assert_eq!(file_position(crate::arch::ADDRESS_END), None);
    }

    #[test]
    fn holes_of_a_file_are_not_stored() {
        const OFFSET: u64 = 1 << 30;
        let file = std::fs::File::from(memfd_create("sparse", MemfdFlags::CLOEXEC).unwrap());
        file.write_all_at(b"x", OFFSET).unwrap();
        let last_page = OFFSET..OFFSET + PAGE_BYTES;
        assert_eq!(data_pages(&file, 0..OFFSET + 1), last_page.into());
    }
}
