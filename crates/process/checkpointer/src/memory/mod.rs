//! The contents of the program's memory: which pages a checkpoint must store, and how they are
//! loaded again.
//!
//! Every stored page has a 64-bit address:
//!
//! ```text
//!   0                FIRST_POOL     FIRST_OBJECT          FIRST_FILE      NAMED_FILES
//!   │ address spaces │ shared pages │ code, shared memory │ unnamed files │ named files
//! ```
//!
//! # Invariants
//!
//! [`PageIndex::assert_consistent`] asserts invariants 1 to 3 twice: when a [`Tracker`] has scanned
//! the paused job, and before a restore loads a page. An assertion fails only for a bug in Plurix.
//! A process that is killed, or that unmaps its memory, causes an error or unreadable pages.
//!
//! 1. **Whole pages.** A checkpoint stores only whole, aligned pages.
//! 2. **Separate ranges.** Each process and each pool has its own aligned range of [`SPACE_BYTES`]
//!    addresses, within its part of the diagram.
//! 3. **One place.** A page of a process is stored in its address space or in a
//!    [`shared_page_pool`], never in both.
//! 4. **Complete pools.** A pool stores each page that a member of its family leaves to it.
//!    [`PageIndex::assert_covers`] asserts this at the same two times.
//! 5. **Complete loading.** A [`PageSource`] delivers no more than was requested. The [`Loader`]
//!    stops intercepting accesses only after it has installed every stored page, because a missing
//!    page would then read as zeros.
//!
//! [`tracker`], [`shared_page_pool`], [`fork_snapshot`] and [`mapped_files`] each state an
//! invariant about the contents of pages. Asserting those would take a copy of the memory.

mod digests;
mod fork_snapshot;
mod identical_code;
mod lazy_loader;
mod lazy_memory;
mod mapped_files;
mod mapped_objects;
mod proc_pages;
mod read_ahead;
mod shared_holes;
mod shared_page_pool;
mod tracker;
mod write_tracking;

use std::collections::{BTreeMap, BTreeSet};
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
pub use digests::{Digest, Digests, PageHasher};
pub use fork_snapshot::Snapshot;
pub(crate) use fork_snapshot::SnapshotForks;
pub use identical_code::IdenticalCode;
pub use lazy_loader::Loader;
pub(crate) use lazy_loader::load;
pub(crate) use lazy_memory::{LazyMemory, LazyProcess, LazySpace, PendingFork};
pub(crate) use mapped_objects::{CodeFiles, ObjectId};
pub(crate) use plurix_undo::Epoch;
pub(crate) use proc_pages::has_soft_dirty_bits;
pub use read_ahead::ReadAhead;
pub use tracker::Tracker;
pub(crate) use write_tracking::tracking_userfault;

/// Size of the address range of each unnamed file.
const FILE_BYTES_MAX: u64 = 1 << 44;
/// Size of the address range of each process and of each pool.
const SPACE_BYTES: u64 = 1 << ADDRESS_BITS;
/// Maximum number of processes, and of pools. Linux has that many process ids by default.
const PROCESSES_MAX: u64 = 32_768;
const FIRST_POOL: u64 = PROCESSES_MAX * SPACE_BYTES;
const FIRST_OBJECT: u64 = 2 * FIRST_POOL;
const FIRST_FILE: u64 = FIRST_OBJECT + (1 << 61);
/// The address that follows the pages of a job. The caller may store its own data from here on.
pub const PAGES_END: u64 = NAMED_FILES + (1 << 61);
const _: () = assert!(FIRST_FILE < NAMED_FILES);

/// The pages of a checkpoint, and what they belong to.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PageIndex {
    /// The addresses of the stored pages. All other pages are zero, or come from a mapped file.
    pub pages: RangeSet,
    pub(crate) spaces: BTreeMap<Pid, StoredSpace>,
    /// The first address of each family's pool.
    pub(crate) pools: BTreeMap<u64, u64>,
    pub(crate) objects: BTreeMap<ObjectId, Range<u64>>,
    /// The digest of the stored pages of each object that a file of the host may replace.
    pub(crate) code_digests: BTreeMap<ObjectId, Digest>,
}

/// Where a checkpoint has the private pages of one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredSpace {
    /// The address in the checkpoint that corresponds to the process's address 0.
    pub(crate) base: u64,
    /// The pages that are in the pool of its family instead, as the process addresses them.
    pub(crate) pooled: RangeSet,
}

impl PageIndex {
    /// Asserts that this index of a checkpoint's pages is well formed. The numbers in the messages
    /// refer to the invariants of [this module](self).
    ///
    /// A checkpoint puts all pages into one 64-bit address space. Each process has a range in it,
    /// and so has each *pool*, which stores the pages that forked processes still share.
    pub(crate) fn assert_consistent(&self) {
        // Only whole pages are stored.
        for range in self.pages.iter() {
            assert!(
                range.start.is_multiple_of(PAGE_BYTES) && range.end.is_multiple_of(PAGE_BYTES),
                "memory invariant 1: {range:#x?} has a partial page"
            );
        }

        // Each process and each pool has its own aligned range, in the region for its kind.
        let spaces = self
            .spaces
            .values()
            .map(|space| (space.base, 0..FIRST_POOL));
        let pools = self
            .pools
            .values()
            .map(|base| (*base, FIRST_POOL..FIRST_OBJECT));
        let mut used = BTreeSet::new();
        for (base, region) in spaces.chain(pools) {
            let is_new = used.insert(base);
            assert!(
                is_new && region.contains(&base) && base.is_multiple_of(SPACE_BYTES),
                "memory invariant 2: the range at {base:#x} is misplaced or used twice"
            );
        }

        // A page that a process leaves to its pool is not also stored in its own range.
        for (pid, space) in &self.spaces {
            for range in space.pooled.iter() {
                assert!(
                    !self.pages.overlaps(shift(range, space.base)),
                    "memory invariant 3: process {pid} stores a page that is in its pool"
                );
            }
        }
    }

    /// Asserts that this index of a checkpoint's pages can restore process `pid`: the process has
    /// an address range, and the pages that it shares with its `family` (the processes forked from
    /// one `execve`) are all in that family's *pool*, which stores them once.
    ///
    /// This is invariant 4 of [this module](self), and a part of invariant 7 of the
    /// [image](crate::image).
    pub(crate) fn assert_covers(&self, pid: Pid, family: u64) {
        let (Some(space), Some(&pool_base)) = (self.spaces.get(&pid), self.pools.get(&family))
        else {
            panic!("image invariant 7: process {pid} has no address space or no pool");
        };
        for range in space.pooled.iter().map(|range| shift(range, pool_base)) {
            // The stored pages must cover the range without a gap.
            assert!(
                self.pages.within(range.clone()).next() == Some(range),
                "memory invariant 4: the pool lacks a page of process {pid}"
            );
        }
    }
}

/// Whether the job can change its memory during a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobState {
    Paused,
    /// The scan prepares an early copy. Pages may change, and processes may exit.
    Running,
}

/// Adds `distance` to both ends of `range`.
pub(crate) fn shift(range: Range<u64>, distance: u64) -> Range<u64> {
    range.start + distance..range.end + distance
}

/// Adds `pages` of the address space or pool at `base` to a `set` of addresses in the checkpoint.
fn extend_shifted(set: &mut RangeSet, pages: &RangeSet, base: u64) {
    set.extend(pages.iter().map(|range| shift(range, base)));
}

/// Iterates over the `pages` in the address space or pool at `base`, as a process addresses them.
pub(crate) fn relative_to(pages: &RangeSet, base: u64) -> impl Iterator<Item = Range<u64>> {
    (pages.within(base..base + SPACE_BYTES)).map(move |it| it.start - base..it.end - base)
}

/// Fills `buffer` with the memory from `address` on, and tolerates unreadable pages.
///
/// `read` copies some bytes from an address, and returns their number. If it returns zero, the rest
/// of that page is filled with zeros, the page is added to `unreadable`, and reading continues at
/// the next page.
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
        address += count as u64;
        buffer = &mut buffer[count..];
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
    /// Starts to fetch `pages`.
    fn request(&mut self, pages: &RangeSet) -> Result<()>;

    /// Waits until requested pages have arrived, or until one of `wake` is readable. Returns ranges
    /// of pages with their contents, which are empty if the pages are zero.
    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>>;
}

/// Adapts a source to the addresses of one process. The second field is the process's base: the
/// address in the checkpoint that corresponds to its address 0.
pub(crate) struct Shifted<'a>(pub(crate) &'a mut dyn PageSource, pub(crate) u64);

impl PageSource for Shifted<'_> {
    fn request(&mut self, pages: &RangeSet) -> Result<()> {
        let Self(source, base) = self;
        source.request(&pages.iter().map(|range| shift(range, *base)).collect())
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let Self(source, base) = self;
        let mut pages = source.receive(wake)?;
        for (range, _) in &mut pages {
            *range = range.start - *base..range.end - *base;
        }
        Ok(pages)
    }
}

/// Creates a userfaultfd for the memory of the stopped process `pid`, with `features` enabled.
/// Returns `None` if the system forbids userfaultfd, or lacks the features.
pub(crate) fn create_userfault(
    events: &mut Events,
    pid: Pid,
    features: u32,
) -> Result<Option<Userfault>> {
    // A userfaultfd controls the memory of its creator, so inject the call into the process.
    let main = Tracee::main(pid);
    let mut batch = Batch::default();
    let call = batch.try_call(libc::SYS_userfaultfd, &[userfault::FLAGS.into()]);
    events.run(main, &mut batch)?;
    let Ok(fd_in_process) = batch.result(call) else {
        return Ok(None);
    };

    // Take a duplicate, and close the original so that the program never sees it. A failure to
    // duplicate is reported only afterwards, so that the original is closed in any case.
    let duplicate = main.descriptor(fd_in_process as i32);
    let mut batch = Batch::default();
    batch.try_call(libc::SYS_close, &[fd_in_process]);
    events.run(main, &mut batch)?;
    let file = duplicate.context("take a userfaultfd")?;

    // `sys::userfault` makes the `UFFDIO_API` call, which fails if a feature is missing.
    Ok(sys::userfault(pid, file, features).ok())
}

/// Registers `range` with `userfault` for write tracking, and makes all its pages count as written.
///
/// If `mremap(2)` moves a mapping next to a compatible one, the kernel merges and unregisters both,
/// but leaves the protection flags in the page tables. A write then makes a page writable without
/// clearing its flag. No scan would protect that page again, and its writes would go unnoticed.
fn register_unprotected(userfault: &Userfault, range: &Range<u64>) -> std::io::Result<()> {
    userfault.register(range, linux_raw_sys::general::UFFDIO_REGISTER_MODE_WP)?;
    let is_protected = false;
    if let Err(error) = userfault.protect(range, is_protected) {
        userfault.unregister(range)?;
        return Err(error.into());
    }
    Ok(())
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
