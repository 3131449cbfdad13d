//! The process's own address space, which owns all pages until a node needs them.
//!
//! The *nodes* run the program's threads, and cache its pages. `Pages` is a set of pages within a
//! 64-page *block*, and a `u64` *mask* has one bit for each page of a block. A `Batch` is a list of
//! system calls that the tracer makes a stopped thread execute.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use plurix_coherence::{Access, BLOCK_BYTES, Cache, Contents, Frames, Pages};
use procfs_core::process::MemoryPageFlags;
use zerocopy::IntoBytes as _;

use super::shared_mappings::SharedMappings;
use crate::distributed::layout::Layout;
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::tracer::{Batch, Tracee};
use crate::{PAGE_BYTES, RangeSet, procfs, sys};

/// Number of evicted bytes that are freed together.
const FREE_BYTES: u64 = 8 << 20;
/// Maximum number of `madvise` calls in one batch.
const FREE_CALLS_MAX: usize = 1024;
const BLOCK_PAGES: usize = (BLOCK_BYTES / PAGE_BYTES) as usize;

/// Returns whether the link to a `descriptor` in `/proc` refers to the memory of a process.
pub(super) fn is_memory_file(descriptor: &Path) -> bool {
    std::fs::read_link(descriptor).is_ok_and(|it| it.starts_with("/proc") && it.ends_with("mem"))
}

/// Fails if the program could access its memory through a descriptor, which bypasses the caches.
pub(super) fn check_descriptors(pid: Pid) -> Result<()> {
    if procfs::descriptors(pid).any(|it| is_memory_file(&it.path())) {
        return Err(Error::Unsupported("has /proc/self/mem open".to_owned()));
    }
    Ok(())
}

/// The frames of [`MEMORY`](plurix_coherence::MEMORY).
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) pid: Pid,
    pub(super) layout: Layout,
    pub(super) shared: SharedMappings,
    /// The nodes do not mirror these addresses, like those of the uncached shared mappings.
    vdso: Range<u64>,
    pagemap: Option<File>,
    /// The evicted pages that still occupy memory, and their size.
    evicted: RangeSet,
    evicted_bytes: u64,
}

impl Memory {
    /// Examines the mappings of the paused process `pid`, whose vDSO is at the addresses `vdso`.
    pub(super) fn new(pid: Pid, vdso: Range<u64>) -> Result<Self> {
        let mut memory = Self {
            pid,
            vdso,
            pagemap: File::open(format!("/proc/{pid}/pagemap")).ok(),
            ..Self::default()
        };
        memory.layout = memory.update_shared_and_read_layout()?;
        Ok(memory)
    }

    /// Reads the process's current mappings, and updates `shared`. Returns the mappings that the
    /// nodes must mirror.
    pub(super) fn update_shared_and_read_layout(&mut self) -> Result<Layout> {
        let maps = procfs::maps(self.pid)?;
        self.shared.update(&maps);
        let mut excluded = self.shared.uncached.clone();
        excluded.extend([self.vdso.clone()]);
        Layout::new(self.pid, maps, &excluded)
    }

    /// Returns the thread `tid` of this process.
    pub(super) fn tracee(&self, tid: Pid) -> Tracee {
        Tracee { tid, pid: self.pid }
    }

    pub(super) fn has_much_to_free(&self) -> bool {
        self.evicted_bytes >= FREE_BYTES
    }

    /// Returns the `madvise` calls with which the original process frees the pages that have moved
    /// to the nodes, and stops tracking those pages. The caller runs the calls in that process.
    ///
    /// Pages that `cache` has received again meanwhile are kept. Ranges beyond `FREE_CALLS_MAX`
    /// remain for the next call.
    pub(super) fn take_madvise_calls(&mut self, cache: &Cache) -> Batch {
        // `cache` permits reading an evicted page only if it has been received again.
        let evicted = std::mem::take(&mut self.evicted);
        let evicted_pages = evicted
            .iter()
            .flat_map(|range| range.step_by(PAGE_BYTES as usize));
        let absent_pages = evicted_pages.filter(|page| !cache.is_mapped(*page, Access::Read));
        let to_free = RangeSet::from_iter(absent_pages.map(|page| page..page + PAGE_BYTES));

        let mut batch = Batch::default();
        for Range { start, end } in to_free.iter().take(FREE_CALLS_MAX) {
            let advice = libc::MADV_DONTNEED as u64;
            batch.try_call(libc::SYS_madvise, &[start, end - start, advice]);
        }

        // Keep the rest for the next call. The length of a `RangeSet` is in bytes.
        self.evicted = to_free.iter().skip(FREE_CALLS_MAX).collect();
        self.evicted_bytes = self.evicted.len();
        batch
    }

    /// Returns the mask of those anonymous `pages` that the process has never accessed, according
    /// to `/proc/PID/pagemap`. They are zero, so they need not be read. If the file cannot be read,
    /// no page qualifies.
    fn untouched_mask(&self, pages: Pages) -> u64 {
        // Stack pages are always read, because that makes the kernel grow the stack's mapping over
        // them, which a checkpoint needs.
        let stack = Pages::within(pages.block, &self.layout.stack).mask;
        let candidates = self.anonymous_mask(pages) & !stack;
        if candidates == 0 {
            return 0;
        }
        candidates & self.unpopulated_mask(pages.block).unwrap_or(0)
    }

    /// Returns the mask of the pages of `block` that are neither in memory nor swapped out, or
    /// `None` if `/proc/PID/pagemap` cannot be read.
    fn unpopulated_mask(&self, block: u64) -> Option<u64> {
        // The file has one word of flags for each page.
        let pagemap = self.pagemap.as_ref()?;
        let mut entries = [0_u64; BLOCK_PAGES];
        let offset = block * size_of_val(&entries) as u64;
        pagemap.read_exact_at(entries.as_mut_bytes(), offset).ok()?;

        let populated = (MemoryPageFlags::PRESENT | MemoryPageFlags::SWAP).bits();
        let mut mask = 0;
        for (page_index, entry) in entries.iter().enumerate() {
            mask |= u64::from(entry & populated == 0) << page_index;
        }
        Some(mask)
    }

    /// Returns the mask of those `pages` that belong to no file.
    fn anonymous_mask(&self, pages: Pages) -> u64 {
        let block = pages.with(!0).ranges();
        let anonymous = block.flat_map(|range| self.layout.anonymous.within(range));
        let masks = anonymous.map(|range| Pages::within(pages.block, &range).mask);
        pages.mask & masks.fold(0, |all, mask| all | mask)
    }

    /// Reads `pages` into `bytes`, except for the first `skipped_pages`. This goes through
    /// `/proc/PID/mem`, which also reads pages that the program itself may not read at the moment.
    fn read_page_by_page(
        &self,
        pages: Pages,
        bytes: &mut [u8],
        skipped_pages: usize,
    ) -> Result<()> {
        let memory = File::open(format!("/proc/{}/mem", self.pid)).map_err(|_| Error::Gone)?;
        let chunks = pages.addresses().zip(bytes.chunks_mut(PAGE_BYTES as usize));
        for (address, page) in chunks.skip(skipped_pages) {
            // A page that cannot be read even this way stays zero.
            let _ = memory.read_exact_at(page, address);
        }
        Ok(())
    }
}

impl Frames for Memory {
    type Error = Error;

    /// Writes pages that have returned from a node into the original process, at the addresses in
    /// `range`. Pages that the program has unmapped meanwhile are skipped.
    fn install(&mut self, range: Range<u64>, bytes: &[u8], _: Access) -> Result<()> {
        let main = Tracee::main(self.pid);
        if !self.shared.overlaps(range.clone()) && main.write(range.start, bytes).is_ok() {
            return Ok(());
        }

        // Some page is not writable. Retry page by page, with the current mappings, to find out
        // whether that loses data.
        let layout = self.update_shared_and_read_layout()?;
        let addresses = range.step_by(PAGE_BYTES as usize);
        for (address, page) in addresses.zip(bytes.chunks(PAGE_BYTES as usize)) {
            // The nodes cannot have changed a page of a shared mapping, but another process may.
            if self.shared.overlaps(address..address + PAGE_BYTES) {
                continue;
            }
            let written = main.write(address, page);

            // A failure is harmless for an unmapped page, and for a page of zeros. The latter can
            // lie beyond the end of a mapped file, where it was only prefetched.
            let is_mapped = layout.find(address).is_some();
            let would_lose_data = is_mapped && page.iter().any(|byte| *byte != 0);
            if would_lose_data {
                written.context("write to the program's memory")?;
            }
        }
        Ok(())
    }

    fn protect(&mut self, _: Pages, _: Access) -> Result<()> {
        Ok(())
    }

    /// Copies the `requested` pages from the original process, to send them to a node. Pages that
    /// are not mapped read as zeros instead of failing, because a node may prefetch them during an
    /// `munmap`.
    fn read(&mut self, requested: Pages) -> Result<Contents> {
        // Pages that have never been accessed are known to be zero, so only the others are read.
        // `with` selects pages of the same block by their mask.
        let zero_mask = self.untouched_mask(requested);
        let to_read = requested.with(requested.mask & !zero_mask);
        let mut bytes = vec![0; to_read.bytes()];
        let ranges = Vec::from_iter(to_read.ranges());
        let copied_bytes = sys::read_memory(self.pid, &ranges, &mut bytes).unwrap_or(0);
        if copied_bytes < bytes.len() {
            // The bulk read has stopped at the first inaccessible page.
            self.read_page_by_page(to_read, &mut bytes, copied_bytes / PAGE_BYTES as usize)?;
        }
        Ok(Contents::with_zeros(requested, zero_mask, bytes))
    }

    /// Only notes the pages, because freeing them takes a system call in a deputy.
    fn evict(&mut self, pages: Pages) -> Result<()> {
        // `ps` reads the command line and the environment from the top of the stack.
        let top = self.layout.stack.end.saturating_sub(BLOCK_BYTES)..self.layout.stack.end;
        let top_mask = Pages::within(pages.block, &top).mask;
        let to_free = pages.with(self.anonymous_mask(pages) & !top_mask);
        self.evicted.extend(to_free.ranges());
        self.evicted_bytes += to_free.bytes() as u64;
        Ok(())
    }

    fn mapping(&self, _: u64) -> Range<u64> {
        0..0
    }

    /// Pages of files stay, because freeing them gains nothing.
    fn unneeded(&self, pages: Pages) -> u64 {
        self.anonymous_mask(pages)
    }
}
