//! Finds the pages that one process has written.
//!
//! The kernel write-protects the pages and records the first write to each, without involving the
//! companion. This includes writes by system calls. Before Linux 6.7, or where userfaultfd is
//! forbidden, soft-dirty bits are used instead. They cannot be read and cleared atomically, so the
//! process must be paused. Without them, every page in use counts as written.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use linux_raw_sys::general::*;
use plurix_sys::userfault::Userfault;
use procfs_core::process::MemoryPageFlags as Page;

use super::{JobState, PAGE_BYTES, SPACE_BYTES, read_pages};
use crate::arch::{TABLE_BYTES, stub};
use crate::distributed::RemotePages;
use crate::error::{Context as _, Result};
use crate::image::{Contents, Mapping};
use crate::sys::pagemap::{self, Query};
use crate::sys::{self, Pid};
use crate::tracer::{Events, RESERVED, Target, Tracee};
use crate::{RangeSet, procfs};

/// Maximum number of ranges in one `process_vm_readv` call.
const RANGES_PER_READ: usize = 1024;
/// Minimum size of a range without holes that is scanned separately.
const DENSE_BYTES_MIN: u64 = 4 << 20;
/// Number of pages whose entries are read from `/proc/PID/pagemap` at a time.
const PAGEMAP_BATCH: u64 = 1 << 14;

/// Size of an entry in that file.
const ENTRY_BYTES: u64 = 8;
/// The write tracking of one address space. Addresses are those of the process.
#[derive(Debug)]
pub(super) struct Space {
    pub(super) pid: Pid,
    /// The [`Process::space`](crate::tracer::Process::space).
    pub(super) id: u64,
    pub(super) family: u64,
    pagemap: File,
    pub(super) memory: Arc<File>,
    userfault: Option<Userfault>,
    uses_soft_dirty: bool,
    /// The mappings as of the last pause.
    mappings: Vec<Region>,
    /// The mappings whose pages come from a file until they are written.
    of_files: RangeSet,
    /// The private pages at the last scan, except in mappings that have been replaced since.
    private: RangeSet,
    /// The mappings that have been replaced since the last scan.
    replaced: RangeSet,
    /// The mappings that can be restored from a pool.
    pub(super) poolable: RangeSet,
    /// The mappings that a [snapshot](super::snapshot) contains.
    pub(super) forkable: RangeSet,
    /// The pages that a checkpoint needs, as of the last scan.
    pub(super) needed: RangeSet,
    /// The part of `needed` that is stored in the [pool](super::pool) of the family.
    pub(super) pooled: RangeSet,
    /// The mappings that cannot be read while the process runs.
    pub(super) untracked: RangeSet,
    /// Whether the process is paused and has no relatives. Only then is `process_vm_readv` used,
    /// which is faster than `memory`, but gives the process its own copy of each shared page.
    pub(super) is_exclusive: bool,
    pub(super) can_precopy: bool,
    /// The pages that are on other hosts. Those of the process itself are meaningless.
    pub(super) remote: RangeSet,
    /// The pages that have changed on other hosts, or have left those, since the last scan.
    changed_remotely: RangeSet,
}

/// What write tracking needs to know about a mapping.
#[derive(Debug)]
struct Region {
    range: Range<u64>,
    contents: Contents,
    /// Whether the mapping is registered with the userfaultfd, which then records the writes.
    is_tracked: bool,
}

impl Events {
    /// Returns a userfaultfd with which the kernel tracks the writes of a process, if it can.
    pub(crate) fn write_tracking(&mut self, pid: Pid) -> Result<Option<Userfault>> {
        let pagemap = File::open(format!("/proc/{pid}/pagemap")).context("open /proc")?;
        let has_scan = pagemap::scan(&pagemap, 0..PAGE_BYTES, Query::default(), |_, _| {}).is_ok();
        if !has_scan {
            return Ok(None);
        }
        self.userfault(pid, UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED)
    }
}

/// Returns whether the soft-dirty bits of a process cover all writes since the companion cleared
/// them. The stub's code is kept dirty, so its bit is missing if the kernel has no such bits, or if
/// the program clears them too, as some garbage collectors do.
pub(crate) fn has_soft_dirty_bits(pid: Pid) -> bool {
    let mut entry = [0; ENTRY_BYTES as usize];
    let offset = RESERVED.start / PAGE_BYTES * ENTRY_BYTES;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"));
    let is_stub_dirty = pagemap.is_ok_and(|it| it.read_exact_at(&mut entry, offset).is_ok())
        && Page::from_bits_retain(u64::from_ne_bytes(entry)).contains(Page::SOFT_DIRTY);
    let mut open_files = procfs::descriptors(pid).filter_map(|it| fs::read_link(it.path()).ok());
    is_stub_dirty && !open_files.any(|path| path.ends_with("clear_refs"))
}

/// Returns whether a page exists, and belongs to the process rather than to a file.
fn is_private(flags: Page) -> bool {
    flags.intersects(Page::PRESENT | Page::SWAP) && !flags.contains(Page::FILE)
}

/// A discarded page that was read again is the zero page, which is shared but not soft-dirty.
fn may_be_written(flags: Page) -> bool {
    flags.contains(Page::SOFT_DIRTY) || !flags.intersects(Page::MMAP_EXCLUSIVE | Page::SWAP)
}

/// Fills `buffer` from `/proc/PID/mem`, which also reads inaccessible pages, and leaves shared
/// pages shared. Returns the unreadable pages.
pub(super) fn read_slowly(memory: &File, address: u64, buffer: &mut [u8]) -> RangeSet {
    let mut unreadable = RangeSet::default();
    let read = |at, it: &mut _| Ok::<_, Infallible>(memory.read_at(it, at).unwrap_or(0));
    let Ok(()) = read_pages(address, buffer, &mut unreadable, read);
    unreadable
}

impl Space {
    /// Starts to track a paused process.
    pub(super) fn new(process: &mut Target<'_>) -> Result<Self> {
        let open = |name| File::open(format!("/proc/{}/{name}", process.pid)).context("open /proc");
        let userfault = process.events.write_tracking(process.pid)?;
        Ok(Self {
            pid: process.pid,
            id: process.state.space,
            family: process.state.executable.family,
            pagemap: open("pagemap")?,
            memory: open("mem")?.into(),
            is_exclusive: false,
            can_precopy: userfault.is_some(),
            uses_soft_dirty: userfault.is_none(),
            userfault,
            forkable: RangeSet::default(),
            mappings: Vec::new(),
            of_files: RangeSet::default(),
            private: RangeSet::default(),
            replaced: (0..SPACE_BYTES).into(),
            poolable: RangeSet::default(),
            needed: RangeSet::default(),
            pooled: RangeSet::default(),
            untracked: RangeSet::default(),
            remote: RangeSet::default(),
            changed_remotely: RangeSet::default(),
        })
    }

    /// Replaces the remote pages. Call this after [`register`](Self::register).
    pub(super) fn set_remote(&mut self, pages: &RemotePages) {
        let private: RangeSet = self
            .mappings
            .iter()
            .filter(|region| region.contents != Contents::None)
            .map(|region| region.range.clone())
            .collect();
        let remote = pages.all.intersection(&private);
        let returned = self.remote.difference(&remote);
        let departed = remote.difference(&self.remote);
        let moved = returned.union(&departed);
        self.changed_remotely = self.changed_remotely.union(&moved).union(&pages.modified);
        self.remote = remote;
    }

    /// Registers the mappings that are new or were moved. The program must be paused, because a
    /// mapping that grows meanwhile would be split, and `mremap` would then fail.
    pub(super) fn register(&mut self, mappings: &[Mapping]) -> io::Result<()> {
        self.mappings.clear();
        self.of_files = RangeSet::default();
        self.poolable = RangeSet::default();
        self.untracked = RangeSet::default();
        let forkable = mappings.iter().filter(|it| it.is_forkable());
        self.forkable = forkable.map(|it| it.range.clone()).collect();

        for mapping in mappings {
            let range = mapping.range.clone();
            let contents = mapping.contents();
            let is_tracked = contents != Contents::None && self.track(&range)?;
            if contents == Contents::All || mapping.is_restored_from_file() {
                self.of_files.insert(range.clone());
            }
            if mapping.is_private_memory() {
                self.poolable.insert(range.clone());
            }
            if !is_tracked || !self.can_precopy {
                self.untracked.insert(range.clone());
            }
            self.mappings.push(Region {
                range,
                contents,
                is_tracked,
            });
        }
        self.private = self.private.difference(&self.replaced);
        Ok(())
    }

    /// Registers the mapping at `range` with the userfaultfd if necessary. Returns whether its
    /// writes are tracked from now on.
    fn track(&mut self, range: &Range<u64>) -> io::Result<bool> {
        let Some(userfault) = &self.userfault else {
            return Ok(false);
        };
        let unregistered = Query {
            none_of: PAGE_IS_WPALLOWED,
            pages_max: 1,
            ..Query::default()
        };
        let mut is_registered = true;
        pagemap::scan(&self.pagemap, range.clone(), unregistered, |_, _| {
            is_registered = false
        })?;
        if is_registered {
            return Ok(true);
        }
        // A mapping loses its registration when it is replaced or moved.
        self.replaced.insert(range.clone());
        Ok(userfault.register(range, UFFDIO_REGISTER_MODE_WP).is_ok())
    }

    /// Write-protects all pages of a shared mapping. The program must be paused.
    pub(super) fn protect_shared(&self, range: &Range<u64>) -> io::Result<()> {
        let userfault = self.userfault.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        userfault.register(range, UFFDIO_REGISTER_MODE_WP)?;
        let query = Query {
            all_of: PAGE_IS_WRITTEN,
            protects: true,
            ..Query::default()
        };
        pagemap::scan(&self.pagemap, range.clone(), query, |_, _| {})?;
        // That query skips the addresses without a page table.
        let query = Query { all_of: 0, ..query };
        pagemap::scan(&self.pagemap, range.clone(), query, |_, _| {})
    }

    /// Returns the pages in `range` that are not write-protected.
    pub(super) fn find_unprotected(&self, range: &Range<u64>) -> io::Result<RangeSet> {
        const PM_UFFD_WP: u64 = 1 << 57;
        let mut pages = RangeSet::default();
        self.read_pagemap(range, |page, flags| {
            if flags.bits() & PM_UFFD_WP == 0 {
                pages.insert(page);
            }
        })?;
        Ok(pages)
    }

    /// Iterates over the mappings that a [snapshot](super::snapshot) does not contain.
    pub(super) fn unforkable(&self) -> impl Iterator<Item = Range<u64>> {
        let ranges = self.mappings.iter().map(|region| region.range.clone());
        ranges.filter(|range| self.forkable.within(range.clone()).next().is_none())
    }

    /// Updates the needed pages, and returns the addresses that may have changed.
    pub(super) fn scan(&mut self, job: JobState) -> io::Result<RangeSet> {
        if job == JobState::Running && self.userfault.is_none() {
            return Ok(RangeSet::default());
        }
        self.uses_soft_dirty = self.uses_soft_dirty && has_soft_dirty_bits(self.pid);

        // These are the mappings that are stored completely, the pages that do not come from a
        // file, and the pages that may have been written.
        let mut complete = RangeSet::default();
        let mut private = RangeSet::default();
        let mut written = RangeSet::default();
        for region in &self.mappings {
            if region.contents == Contents::All {
                complete.insert(region.range.clone());
            }
            if !region.is_tracked && !self.uses_soft_dirty {
                written.insert(region.range.clone());
            }
            let scanned = self.scan_region(region, job, |pages, is_written| {
                private.insert(pages.clone());
                if is_written {
                    written.insert(pages);
                }
            });
            match scanned {
                // The process may have exited.
                Err(_) if job == JobState::Running => written.insert(region.range.clone()),
                result => result?,
            }
        }
        if self.uses_soft_dirty {
            self.uses_soft_dirty = self.clear_soft_dirty().is_ok();
        }

        let discarded = self.private.difference(&private);
        let changed = written
            .union(&discarded)
            .union(&std::mem::take(&mut self.replaced))
            .difference(&self.remote)
            .union(&std::mem::take(&mut self.changed_remotely));
        self.needed = private.union(&complete).union(&self.remote);
        self.private = private;
        // A page leaves the pool when it changes, or when its mapping does.
        self.pooled = self
            .pooled
            .difference(&changed)
            .intersection(&self.poolable)
            .intersection(&self.needed);
        Ok(changed)
    }

    /// Visits the private pages of one mapping, each with whether it may have been written. Uses
    /// the fastest method that is correct for the mapping.
    fn scan_region(
        &self,
        region: &Region,
        job: JobState,
        mut visit: impl FnMut(Range<u64>, bool),
    ) -> io::Result<()> {
        let range = &region.range;
        if region.is_tracked {
            return if self.of_files.within(range.clone()).next().is_some() {
                // A discarded page of a file leaves a marker that looks like a swapped page.
                self.scan_private(range.clone(), PAGE_IS_SWAPPED, visit)
            } else if job == JobState::Running {
                self.scan_private(range.clone(), 0, visit)
            } else {
                self.scan_quickly(range, visit)
            };
        }
        match region.contents {
            Contents::Modified if job == JobState::Paused => self.scan_pagemap(range, visit),
            // All pages of a new mapping are soft-dirty, even if they are not present.
            Contents::All if self.uses_soft_dirty => self.read_pagemap(range, |page, flags| {
                if is_private(flags) || flags.contains(Page::SOFT_DIRTY) {
                    visit(page, may_be_written(flags));
                }
            }),
            _ => Ok(()),
        }
    }

    /// Clears all soft-dirty bits, and then sets that of the stub, for [`has_soft_dirty_bits`].
    fn clear_soft_dirty(&self) -> io::Result<()> {
        fs::write(format!("/proc/{}/clear_refs", self.pid), "4")?;
        Tracee::main(self.pid).write(RESERVED.start, &stub::CODE)
    }

    /// Returns the pages in `mappings` that are not in the pool, and that another process may have
    /// too.
    pub(super) fn find_shared(&self, mappings: &RangeSet) -> io::Result<RangeSet> {
        let mut shared = RangeSet::default();
        let needed = mappings.intersection(&self.needed);
        for range in needed.difference(&self.pooled.union(&self.remote)).iter() {
            self.read_pagemap(&range, |page, flags| {
                if flags.contains(Page::FILE) || !flags.contains(Page::MMAP_EXCLUSIVE) {
                    shared.insert(page);
                }
            })?;
        }
        Ok(shared)
    }

    /// Visits and protects the private pages in `range`. Those in the category `suspect` count as
    /// written.
    fn scan_private(
        &self,
        range: Range<u64>,
        suspect: u32,
        visit: impl FnMut(Range<u64>, bool),
    ) -> io::Result<()> {
        let query = Query {
            none_of: PAGE_IS_FILE | PAGE_IS_PFNZERO,
            any_of: PAGE_IS_PRESENT | PAGE_IS_SWAPPED,
            suspect,
            protects: true,
            ..Query::default()
        };
        pagemap::scan(&self.pagemap, range, query, visit)
    }

    /// Like [`scan_private`](Self::scan_private), but asks only for the written pages where the
    /// previous scan has found no holes, for which the kernel has a faster path. A page that has
    /// been discarded since then counts as written.
    fn scan_quickly(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>, bool),
    ) -> io::Result<()> {
        let query = Query {
            all_of: PAGE_IS_WRITTEN,
            protects: true,
            ..Query::default()
        };
        let mut next = range.start;
        let private = self.private.within(range.clone());
        for dense in private.filter(|it| it.end - it.start >= DENSE_BYTES_MIN) {
            self.scan_private(next..dense.start, 0, &mut visit)?;
            visit(dense.clone(), false);
            next = dense.end;
            // The query skips addresses without a page table, such as a discarded huge page.
            for table in dense.start / TABLE_BYTES..dense.end.div_ceil(TABLE_BYTES) {
                let start = dense.start.max(table * TABLE_BYTES);
                let mut exists = false;
                self.scan_pagemap(&(start..start + PAGE_BYTES), |_, _| exists = true)?;
                if !exists {
                    visit(start..dense.end.min((table + 1) * TABLE_BYTES), true);
                }
            }
            pagemap::scan(&self.pagemap, dense, query, &mut visit)?;
        }
        self.scan_private(next..range.end, 0, visit)
    }

    /// Visits the private pages in `range` without `PAGEMAP_SCAN`.
    fn scan_pagemap(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>, bool),
    ) -> io::Result<()> {
        self.read_pagemap(range, |page, flags| {
            if is_private(flags) {
                visit(page, may_be_written(flags));
            }
        })
    }

    /// Visits each page in `range` with its flags in `/proc/PID/pagemap`.
    fn read_pagemap(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>, Page),
    ) -> io::Result<()> {
        let first = range.start / PAGE_BYTES;
        let end = range.end / PAGE_BYTES;
        for start in (first..end).step_by(PAGEMAP_BATCH as usize) {
            let mut entries = vec![0; (ENTRY_BYTES * PAGEMAP_BATCH.min(end - start)) as usize];
            self.pagemap
                .read_exact_at(&mut entries, ENTRY_BYTES * start)?;
            for (page, entry) in (start..).zip(entries.as_chunks().0) {
                let flags = Page::from_bits_retain(u64::from_ne_bytes(*entry));
                visit(page * PAGE_BYTES..(page + 1) * PAGE_BYTES, flags);
            }
        }
        Ok(())
    }

    /// Visits the pages in `span` that the running process has written since the last scan.
    pub(super) fn find_written(&self, span: Range<u64>, mut visit: impl FnMut(Range<u64>)) {
        let query = Query {
            none_of: PAGE_IS_FILE,
            any_of: PAGE_IS_WRITTEN,
            ..Query::default()
        };
        // Pages of a file mapping that were never accessed are reported as written, but are not.
        for region in &self.mappings {
            let range = region.range.start.max(span.start)..region.range.end.min(span.end);
            if region.contents != Contents::Modified || range.is_empty() {
                continue;
            }
            if pagemap::scan(&self.pagemap, range.clone(), query, |pages, _| visit(pages)).is_err()
            {
                visit(range);
            }
        }
    }

    /// Copies `ranges` to `buffer`, which has their size. Returns the unreadable pages.
    pub(super) fn read(&self, ranges: &[Range<u64>], mut buffer: &mut [u8]) -> RangeSet {
        let mut unreadable = RangeSet::default();
        for batch in ranges.chunks(RANGES_PER_READ) {
            // The fast call stops at the first page that the process itself cannot read.
            let mut copied = 0;
            if self.is_exclusive {
                copied = sys::read_memory(self.pid, batch, buffer).unwrap_or(0);
            }
            for range in batch {
                let (part, rest) = buffer.split_at_mut((range.end - range.start) as usize);
                buffer = rest;
                let done = copied.min(part.len());
                copied -= done;
                let start = range.start + done as u64;
                unreadable.extend(read_slowly(&self.memory, start, &mut part[done..]).iter());
            }
        }
        unreadable
    }
}
