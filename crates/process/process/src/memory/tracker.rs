//! Finds the pages that have changed since they were last stored.
//!
//! The kernel write-protects the pages and records the first write to each, without involving the
//! companion. This includes writes by system calls. Pages can therefore be copied while the program
//! runs, and only those that change meanwhile must be copied during the pause (*pre-copy*; Clark et
//! al., "Live migration of virtual machines", NSDI 2005).
//!
//! Before Linux 6.7, or where userfaultfd is forbidden, every page in use counts as changed.
//!
//! **Invariant**: after a [`scan`](Tracker::scan) of a paused program, each *clean* page equals its
//! stored copy. A page that was written, unmapped or moved since it was read is not clean.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use linux_raw_sys::general::*;
use plurix_sys::userfault::Userfault;
use procfs_core::process::MemoryPageFlags as Page;

use super::{NAMED_FILES, PAGE_BYTES, data_pages, file_address, file_position, whole_pages};
use crate::RangeSet;
use crate::error::{Context as _, Result};
use crate::files::{self, SharedInventory};
use crate::image::{Contents, Mapping};
use crate::sys::pagemap::{self, Query};
use crate::sys::{self, Pid};
use crate::tracer::{Events, Target};

/// Maximum number of ranges in one `process_vm_readv` call.
const RANGES_PER_READ: usize = 1024;
/// Minimum size of a range without holes that is scanned separately.
const DENSE_BYTES_MIN: u64 = 4 << 20;
/// Number of bytes that one page table or one huge page maps.
const TABLE_BYTES: u64 = 2 << 20;
/// Number of pages whose entries are read from `/proc/PID/pagemap` at a time.
const PAGEMAP_BATCH: u64 = 1 << 14;

/// The write tracking of one address space. It may be used on any thread.
#[derive(Debug)]
pub struct Tracker {
    pid: Pid,
    /// Identifies the address space by the number of programs that the process has executed.
    execution: u64,
    pagemap: File,
    memory: File,
    userfault: Option<Userfault>,
    /// The mappings as of the last pause, each with whether writes to it are tracked.
    mappings: Vec<(Range<u64>, Contents, bool)>,
    /// The unnamed files of the last capture, by index.
    files: Vec<Option<File>>,
    /// The pages of `files`.
    file_pages: RangeSet,
    inventory: SharedInventory,
    /// The mappings whose pages come from a file until they are written.
    of_files: RangeSet,
    /// The private pages at the last scan, except in mappings that have been replaced since.
    private: RangeSet,
    clean: RangeSet,
    can_precopy: bool,
}

impl Events {
    /// Returns a userfaultfd with which the kernel tracks the writes of a process, if it can.
    pub(crate) fn write_tracking(&mut self, pid: Pid) -> Result<Option<Userfault>> {
        let pagemap = File::open(format!("/proc/{pid}/pagemap")).context("open /proc")?;
        match pagemap::scan(&pagemap, 0..PAGE_BYTES, Query::default(), |_, _| {}) {
            Ok(()) => self.userfault(pid, UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED),
            Err(_) => Ok(None),
        }
    }
}

impl Tracker {
    /// Tracks the `mappings` of a paused process. `old` is reused unless its address space is gone.
    pub(crate) fn update(
        old: Option<Self>,
        process: &mut Target<'_>,
        mappings: &[Mapping],
    ) -> Result<Self> {
        let open = |name| File::open(format!("/proc/{}/{name}", process.pid)).context("open /proc");
        let mut tracker = match old.filter(|it| it.execution == process.program.executions) {
            Some(tracker) => tracker,
            None => Self {
                pid: process.pid,
                execution: process.program.executions,
                pagemap: open("pagemap")?,
                memory: open("mem")?,
                userfault: process.events.write_tracking(process.pid)?,
                mappings: Vec::new(),
                files: Vec::new(),
                file_pages: RangeSet::default(),
                inventory: process.files.inventory.clone(),
                of_files: RangeSet::default(),
                private: RangeSet::default(),
                clean: RangeSet::default(),
                can_precopy: false,
            },
        };
        files::update_inventory(process.files, process.pid, mappings);
        // A device may still write to a page after it has been protected.
        tracker.can_precopy = tracker.userfault.is_some() && !process.file_calls.uses_direct_io;
        tracker
            .register(mappings)
            .context("track the program's memory")?;
        Ok(tracker)
    }

    /// Registers the mappings that are new or were moved. The program must be paused, because a
    /// mapping that grows meanwhile would be split, and `mremap` would then fail.
    fn register(&mut self, mappings: &[Mapping]) -> io::Result<()> {
        let mut unknown = RangeSet::default();
        (self.mappings, self.of_files) = Default::default();
        for mapping in mappings {
            let (range, contents) = (mapping.range.clone(), mapping.contents());
            let mut is_tracked = false;
            if let Some(userfault) = &self.userfault
                && matches!(contents, Contents::Modified | Contents::All)
            {
                let query = Query {
                    none_of: PAGE_IS_WPALLOWED,
                    pages_max: 1,
                    ..Query::default()
                };
                is_tracked = true;
                pagemap::scan(&self.pagemap, range.clone(), query, |_, _| {
                    is_tracked = false
                })?;
                if !is_tracked {
                    unknown.insert(range.clone());
                    is_tracked = userfault.register(&range, UFFDIO_REGISTER_MODE_WP).is_ok();
                }
            }
            if contents == Contents::All || mapping.is_restored_from_file() {
                self.of_files.insert(range.clone());
            }
            self.mappings.push((range, contents, is_tracked));
        }
        self.private = self.private.difference(&unknown);
        self.clean = self.clean.difference(&unknown);
        Ok(())
    }

    /// Replaces the unnamed files. Each comes with the byte ranges that have changed.
    pub(crate) fn set_files(&mut self, files: Vec<(usize, File, RangeSet)>) -> io::Result<()> {
        let mut changed = RangeSet::default();
        (self.files, self.file_pages) = Default::default();
        for (index, file, written) in files {
            let (base, size) = (file_address(index), file.metadata()?.len());
            let pages = |range: Range<u64>| whole_pages(base + range.start..base + range.end);
            self.file_pages
                .extend(data_pages(&file, size).iter().map(pages));
            changed.extend(written.within(0..size).map(pages));
            self.files
                .resize_with(self.files.len().max(index + 1), || None);
            self.files[index] = Some(file);
        }
        self.clean = self.clean.difference(&changed);
        Ok(())
    }

    /// Examines the files of the running program, in order to shorten the next pause.
    pub fn survey_files(&self) {
        self.inventory.lock().survey();
    }

    /// Returns the pages that a checkpoint needs, and those among them that are not clean.
    ///
    /// If the program `is_running`, the second set has only pages that are worth copying now.
    pub fn scan(&mut self, is_running: bool) -> Result<(RangeSet, RangeSet)> {
        let [mut complete, mut private, mut written] = [(); 3].map(|()| RangeSet::default());
        let mut untracked = self.file_pages.clone();
        for (range, contents, is_tracked) in &self.mappings {
            if matches!(contents, Contents::All | Contents::Shared) {
                complete.insert(range.clone());
            }
            if !is_tracked || !self.can_precopy {
                untracked.insert(range.clone());
            }
            if !is_tracked {
                written.insert(range.clone());
            }
            let visit = |pages: Range<u64>, is_written| {
                private.insert(pages.clone());
                written.extend(Some(pages).filter(|_| is_written));
            };
            let scanned = match (is_tracked, contents) {
                // A discarded page of a file leaves a marker that looks like a swapped page.
                (true, _) if self.of_files.within(range.clone()).next().is_some() => {
                    self.scan_private(range.clone(), PAGE_IS_SWAPPED, visit)
                }
                (true, _) if is_running => self.scan_private(range.clone(), 0, visit),
                (true, _) => self.scan_quickly(range, visit),
                (false, Contents::Modified) if !is_running => self.scan_pagemap(range, visit),
                (false, _) => Ok(()),
            };
            scanned.context("scan the program's memory")?;
        }
        let (named, changed) = self.inventory.lock().take_pages();
        written.extend(changed.iter());
        let needed = private
            .union(&complete)
            .union(&self.file_pages)
            .union(&named);
        let discarded = self.private.difference(&private);
        self.clean = self
            .clean
            .difference(&written.union(&discarded))
            .intersection(&needed);
        self.private = private;
        let dirty = needed.difference(&self.clean);
        Ok(match is_running {
            true => (needed, dirty.difference(&untracked)),
            false => (needed, dirty),
        })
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
        for dense in self
            .private
            .within(range.clone())
            .filter(|it| it.end - it.start >= DENSE_BYTES_MIN)
        {
            self.scan_private(next..dense.start, 0, &mut visit)?;
            visit(dense.clone(), false);
            next = dense.end;
            // The query skips addresses without a page table, such as a discarded huge page.
            for table in dense.start / TABLE_BYTES..dense.end.div_ceil(TABLE_BYTES) {
                let (start, mut exists) = (dense.start.max(table * TABLE_BYTES), false);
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
        let (first, end) = (range.start / PAGE_BYTES, range.end / PAGE_BYTES);
        for start in (first..end).step_by(PAGEMAP_BATCH as usize) {
            let mut entries = vec![0; 8 * PAGEMAP_BATCH.min(end - start) as usize];
            self.pagemap.read_exact_at(&mut entries, 8 * start)?;
            for (page, entry) in (start..).zip(entries.as_chunks().0) {
                let flags = Page::from_bits_retain(u64::from_ne_bytes(*entry));
                if flags.intersects(Page::PRESENT | Page::SWAP) && !flags.contains(Page::FILE) {
                    visit(page * PAGE_BYTES..(page + 1) * PAGE_BYTES, true);
                }
            }
        }
        Ok(())
    }

    /// Removes from `pages` those that the running program has written since the last scan. They
    /// would have to be copied again.
    pub fn without_written(&self, pages: &RangeSet) -> Result<RangeSet> {
        let span = pages.iter().reduce(|first, last| first.start..last.end);
        let query = Query {
            none_of: PAGE_IS_FILE,
            any_of: PAGE_IS_WRITTEN,
            ..Query::default()
        };
        let (mut written, span) = (RangeSet::default(), span.unwrap_or_default());
        // Pages of a file mapping that were never accessed are reported as written, but are not.
        let modified = self.mappings.iter().filter(|it| it.1 == Contents::Modified);
        for (range, ..) in modified.filter(|it| it.0.start < span.end && span.start < it.0.end) {
            let range = range.start.max(span.start)..range.end.min(span.end);
            pagemap::scan(&self.pagemap, range, query, |it, _| written.insert(it))
                .context("scan the program's memory")?;
        }
        Ok(pages.difference(&written))
    }

    /// Copies `pages` to `buffer`, which has their size. Returns the pages that cannot be read,
    /// because they were unmapped or lie beyond the end of a file. Their bytes are zero.
    pub fn read(&self, pages: &RangeSet, mut buffer: &mut [u8]) -> Result<RangeSet> {
        let mut unreadable = RangeSet::default();
        let ranges: Vec<_> = pages.iter().collect();
        for batch in ranges.chunks(RANGES_PER_READ) {
            let mut copied = sys::read_memory(self.pid, batch, buffer).unwrap_or(0);
            for range in batch {
                let (part, rest) = buffer.split_at_mut((range.end - range.start) as usize);
                let done = copied.min(part.len());
                (buffer, copied) = (rest, copied - done);
                self.read_slowly(
                    range.start + done as u64,
                    &mut part[done..],
                    &mut unreadable,
                )
                .context("read a file of the program")?;
            }
        }
        Ok(unreadable)
    }

    /// Reads a file, or memory that the program itself may not be allowed to read.
    fn read_slowly(
        &self,
        mut address: u64,
        mut buffer: &mut [u8],
        unreadable: &mut RangeSet,
    ) -> io::Result<()> {
        while !buffer.is_empty() {
            let file = file_position(address);
            let file = file.and_then(|(index, at)| Some((self.files.get(index)?.as_ref()?, at)));
            let mut count = match file {
                _ if address >= NAMED_FILES => self.inventory.lock().read(address, buffer)?,
                Some((file, offset)) => file.read_at(buffer, offset)?,
                None => self.memory.read_at(buffer, address).unwrap_or(0),
            };
            if count == 0 {
                count = (PAGE_BYTES - address % PAGE_BYTES) as usize;
                buffer[..count].fill(0);
                unreadable.insert(whole_pages(address..address + 1));
            }
            (address, buffer) = (address + count as u64, &mut buffer[count..]);
        }
        Ok(())
    }

    /// Returns whether pages can be copied while the program runs.
    #[must_use]
    pub fn can_precopy(&self) -> bool {
        self.can_precopy
    }

    /// Records that `pages` were read after the last scan, and are being stored.
    pub fn mark_clean(&mut self, pages: &RangeSet) {
        self.clean = self.clean.union(pages);
    }

    /// Records that `pages` must be stored again, even if they do not change.
    pub fn mark_dirty(&mut self, pages: &RangeSet) {
        self.clean = self.clean.difference(pages);
    }
}
