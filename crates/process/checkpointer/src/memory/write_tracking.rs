//! Finds the pages that one process has written.
//!
//! The kernel write-protects the pages and records the first write to each, without involving this
//! process. This includes writes by system calls. Before Linux 6.7, or where userfaultfd is
//! forbidden, soft-dirty bits are used instead. They cannot be read and cleared atomically, so the
//! process must be paused. Without them, every page in use counts as written.
//!
//! A *scan* collects the writes since the previous scan, and restarts tracking. A *private* page
//! exists (is present or swapped), and belongs to the process rather than to a file.
//!
//! A mapping's `Contents` are the pages that a checkpoint stores for the process: `Modified` (the
//! private pages) for most private mappings, `All` for a mapped file that is restored as a copy,
//! and `None` for the other, shared mappings. A *family* is the processes forked from one `execve`.
//! Its *pool* has one copy of the pages that they still share. *Pre-copy* reads pages while the
//! process runs, ahead of the checkpoint's *pause*.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use linux_raw_sys::general::*;
use plurix_sys::userfault::Userfault;
use procfs_core::process::MemoryPageFlags as Page;

use super::proc_pages::{ENTRY_BYTES, has_soft_dirty_bits, is_private, page_state, read_proc_mem};
use super::{JobState, PAGE_BYTES, SPACE_BYTES, create_userfault, register_unprotected};
use crate::RangeSet;
use crate::arch::{TABLE_BYTES, stub};
use crate::distributed::RemotePages;
use crate::error::{Context as _, Result};
use crate::image::{Contents, Mapping};
use crate::inspection::Inspection;
use crate::sys::pagemap::{self, PageState, Query};
use crate::sys::{self, Pid};
use crate::tracer::{Events, RESERVED, Target, Tracee};

/// Maximum number of ranges in one `process_vm_readv` call.
const RANGES_PER_READ: usize = 1024;
/// Minimum size of a range without holes that is scanned separately.
const DENSE_BYTES_MIN: u64 = 4 << 20;
/// Number of pages whose entries are read from `/proc/PID/pagemap` at a time.
const PAGEMAP_BATCH: u64 = 1 << 14;
/// Makes `scan_private` count no further page categories as written.
const NO_CATEGORIES: u32 = 0;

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
    mappings: Vec<TrackedMapping>,
    /// The mappings whose pages come from a file until they are written.
    file_backed: RangeSet,
    /// The private pages at the last scan, except in mappings that have been replaced since.
    private: RangeSet,
    /// The mappings that have been replaced since the last scan.
    replaced: RangeSet,
    /// The mappings that can be restored from a pool.
    pub(super) poolable: RangeSet,
    /// The mappings that a [snapshot](super::fork_snapshot) contains.
    pub(super) forkable: RangeSet,
    /// The pages that a checkpoint needs, as of the last scan.
    pub(super) needed: RangeSet,
    /// The part of `needed` that is stored in the [pool](super::shared_page_pool) of the family.
    pub(super) pooled: RangeSet,
    /// The mappings that cannot be read while the process runs.
    pub(super) pause_only: RangeSet,
    /// Whether the process is paused and has no relatives. Only then is `process_vm_readv` used,
    /// which is faster than `memory`, but gives the process its own copy of each shared page.
    pub(super) may_use_vm_readv: bool,
    pub(super) can_precopy: bool,
    /// The pages that are on other hosts. Those of the process itself are meaningless.
    pub(super) remote: RangeSet,
    /// The pages that have changed on other hosts, or have left those, since the last scan.
    changed_remotely: RangeSet,
}

/// What write tracking needs to know about a mapping.
#[derive(Debug)]
struct TrackedMapping {
    range: Range<u64>,
    contents: Contents,
    /// Whether the mapping is registered with the userfaultfd, which then records the writes.
    is_registered: bool,
}

/// Returns a userfaultfd with which the kernel tracks the writes of a process, if it can.
pub(crate) fn tracking_userfault(events: &mut Events, pid: Pid) -> Result<Option<Userfault>> {
    let pagemap = File::open(format!("/proc/{pid}/pagemap")).context("open /proc")?;
    // Probe for the `PAGEMAP_SCAN` ioctl (Linux 6.7), through which the writes are collected.
    let has_scan = pagemap::scan(&pagemap, 0..PAGE_BYTES, Query::default(), |_, _| {}).is_ok();
    if !has_scan {
        return Ok(None);
    }
    create_userfault(
        events,
        pid,
        UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED,
    )
}

impl Space {
    /// Starts to track which pages a paused process writes. Uses a userfaultfd if the kernel
    /// supports that, and soft-dirty bits otherwise. The mappings are added later, by `register`.
    pub(super) fn new(process: &mut Target<'_>) -> Result<Self> {
        let open = |name| File::open(format!("/proc/{}/{name}", process.pid)).context("open /proc");
        let userfault = tracking_userfault(process.events, process.pid)?;
        Ok(Self {
            pid: process.pid,
            id: process.state.space,
            family: process.state.executable.family,
            pagemap: open("pagemap")?,
            memory: open("mem")?.into(),
            may_use_vm_readv: false,
            // Only a userfaultfd permits copying pages while the process runs, because soft-dirty
            // bits cannot be read and cleared atomically.
            can_precopy: userfault.is_some(),
            uses_soft_dirty: userfault.is_none(),
            userfault,
            forkable: RangeSet::default(),
            mappings: Vec::new(),
            file_backed: RangeSet::default(),
            private: RangeSet::default(),
            // Treat every mapping as new, so that the first scan reports all addresses as changed.
            replaced: (0..SPACE_BYTES).into(),
            poolable: RangeSet::default(),
            needed: RangeSet::default(),
            pooled: RangeSet::default(),
            pause_only: RangeSet::default(),
            remote: RangeSet::default(),
            changed_remotely: RangeSet::default(),
        })
    }

    /// Returns the addresses of the mappings for which `is_wanted` holds.
    fn ranges_of(&self, is_wanted: impl Fn(&TrackedMapping) -> bool) -> RangeSet {
        let wanted = self.mappings.iter().filter(|mapping| is_wanted(mapping));
        wanted.map(|mapping| mapping.range.clone()).collect()
    }

    /// Records which pages of this process are on other hosts, where some of its threads run, and
    /// which of them the next scan must report as changed. Call this after
    /// [`register`](Self::register), which updates the mappings.
    pub(super) fn set_remote(&mut self, pages: &RemotePages) {
        // `pages.all` are those on other hosts. Only the ones that a checkpoint stores matter.
        let stored_mappings = self.ranges_of(|mapping| mapping.contents != Contents::None);
        let remote = pages.all.intersection(&stored_mappings);

        // Local write tracking does not see what happens elsewhere, so a page counts as changed if
        // it was modified on another host, or has moved in either direction.
        let returned = self.remote.difference(&remote);
        let departed = remote.difference(&self.remote);
        let moved = returned.union(&departed);
        self.changed_remotely = self.changed_remotely.union(&moved).union(&pages.modified);
        self.remote = remote;
    }

    /// Records the current `mappings` of the process, classifies them for the next scan, and
    /// enables write tracking for those that are new or were moved.
    ///
    /// The process must be paused. If a mapping grew meanwhile, registering its old range with the
    /// userfaultfd would split it, and the program's next `mremap` of it would fail.
    pub(super) fn register(&mut self, mappings: &[Mapping]) -> io::Result<()> {
        self.mappings.clear();
        self.file_backed = RangeSet::default();
        self.poolable = RangeSet::default();
        self.pause_only = RangeSet::default();
        // The mappings that can be read from a forked copy-on-write snapshot.
        let forkable = mappings.iter().filter(|it| it.is_forkable());
        self.forkable = forkable.map(|it| it.range.clone()).collect();

        for mapping in mappings {
            let range = mapping.range.clone();
            let contents = mapping.contents();
            // A mapping of which a checkpoint stores nothing needs no tracking.
            let is_registered = contents != Contents::None && self.ensure_registered(&range)?;

            // Classify the mapping. It is `file_backed` if its unwritten pages come from a file.
            if contents == Contents::All || mapping.is_restored_from_file() {
                self.file_backed.insert(range.clone());
            }
            // It is `poolable` if it is restored as private anonymous memory.
            if mapping.is_private_memory() {
                self.poolable.insert(range.clone());
            }
            // It is `pause_only` if a write during a pre-copy could go unnoticed.
            if !is_registered || !self.can_precopy {
                self.pause_only.insert(range.clone());
            }
            self.mappings.push(TrackedMapping {
                range,
                contents,
                is_registered,
            });
        }

        // The private pages that the last scan found in `replaced` belonged to other mappings.
        self.private = self.private.difference(&self.replaced);
        Ok(())
    }

    /// Registers the mapping at `range` with the userfaultfd and adds it to `self.replaced`, unless
    /// it is registered already. Returns `false` without a userfaultfd, or if the kernel refuses.
    fn ensure_registered(&mut self, range: &Range<u64>) -> io::Result<bool> {
        let Some(userfault) = &self.userfault else {
            return Ok(false);
        };
        if !self.has_unregistered_page(range)? {
            return Ok(true);
        }
        // A mapping is unregistered if it is new, or was replaced or moved. Its writes so far are
        // unknown, so the next scan must report all of it as changed.
        self.replaced.insert(range.clone());
        Ok(register_unprotected(userfault, range).is_ok())
    }

    /// Returns whether any page in `range` is not registered with the userfaultfd.
    fn has_unregistered_page(&self, range: &Range<u64>) -> io::Result<bool> {
        let query = Query {
            none_of: PAGE_IS_WPALLOWED,
            pages_max: 1,
            ..Query::default()
        };
        let mut is_found = false;
        pagemap::scan(&self.pagemap, range.clone(), query, |_, _| is_found = true)?;
        Ok(is_found)
    }

    /// Write-protects all pages of the shared file mapping at `range`, so that `find_unprotected`
    /// can later tell which ones the process has written. The process must be paused.
    pub(super) fn protect_shared(&self, range: &Range<u64>) -> io::Result<()> {
        let userfault = self.userfault.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        if self.has_unregistered_page(range)? {
            register_unprotected(userfault, range)?;
        }

        // The scans serve only to protect the pages that they select, so their results are ignored.
        let query = Query {
            all_of: PAGE_IS_WRITTEN,
            protects: true,
            ..Query::default()
        };
        pagemap::scan(&self.pagemap, range.clone(), query, |_, _| {})?;

        // A query for written pages skips the addresses that have no page table yet. A second one
        // without any condition protects those too.
        let query = Query { all_of: 0, ..query };
        pagemap::scan(&self.pagemap, range.clone(), query, |_, _| {})
    }

    /// Returns the pages in `range` that are not write-protected by the userfaultfd. After
    /// `protect_shared`, these are the pages that the process may have written since.
    pub(super) fn find_unprotected(&self, range: &Range<u64>) -> io::Result<RangeSet> {
        // The bit of a `/proc/PID/pagemap` entry that marks a write-protected page.
        const PM_UFFD_WP: u64 = 1 << 57;
        let mut pages = RangeSet::default();
        self.read_pagemap(range, |page, flags| {
            if flags.bits() & PM_UFFD_WP == 0 {
                pages.insert(page);
            }
        })?;
        Ok(pages)
    }

    /// Iterates over the mappings that a [snapshot](super::fork_snapshot) does not contain.
    pub(super) fn unforkable(&self) -> impl Iterator<Item = Range<u64>> {
        let ranges = self.mappings.iter().map(|mapping| mapping.range.clone());
        ranges.filter(|range| !self.forkable.overlaps(range.clone()))
    }

    /// Returns the pages of this process whose contents may have changed since the last scan, and
    /// restarts write tracking. Also updates `self.needed`, the pages that a checkpoint must have.
    /// Does nothing for a running process without a userfaultfd.
    pub(super) fn scan(&mut self, job: JobState) -> io::Result<RangeSet> {
        // Soft-dirty bits cannot be read and cleared atomically, so without a userfaultfd the
        // changes are left for the scan in the next pause.
        if job == JobState::Running && self.userfault.is_none() {
            return Ok(RangeSet::default());
        }
        let (private, written) = self.collect_and_restart_tracking(job)?;

        // A page has also changed if it was discarded or its mapping was replaced.
        let discarded = self.private.difference(&private);
        let replaced = std::mem::take(&mut self.replaced);
        let changed_locally = written.union(&discarded).union(&replaced);
        // For the pages that are on other hosts, only the reports of those hosts count.
        let reported = std::mem::take(&mut self.changed_remotely);
        let changed = changed_locally.difference(&self.remote).union(&reported);

        // Record the state that the checkpoint and the next scan build on. A changed page no longer
        // equals the pool's copy, so it leaves `self.pooled`.
        let fully_stored = self.ranges_of(|mapping| mapping.contents == Contents::All);
        self.needed = private.union(&fully_stored).union(&self.remote);
        self.private = private;
        self.retain_valid_pooled(&changed);
        Ok(changed)
    }

    /// Returns the process's private pages (those that exist and do not belong to a file), and the
    /// pages that may have been written since the last scan. Restarts write tracking.
    fn collect_and_restart_tracking(&mut self, job: JobState) -> io::Result<(RangeSet, RangeSet)> {
        // Give up soft-dirty bits for good if they are unreliable, as when the program clears them.
        if self.uses_soft_dirty && !has_soft_dirty_bits(self.pid) {
            self.uses_soft_dirty = false;
        }

        let mut private = RangeSet::default();
        let mut written = RangeSet::default();
        for mapping in &self.mappings {
            // Without any tracking, the whole mapping must be assumed to be written.
            if !mapping.is_registered && !self.uses_soft_dirty {
                written.insert(mapping.range.clone());
            }
            let scanned = self.scan_mapping(mapping, job, |pages, state| {
                private.insert(pages.clone());
                if state == PageState::Written {
                    written.insert(pages);
                }
            });
            match scanned {
                // A running process may have exited. Assume the worst instead of failing.
                Err(_) if job == JobState::Running => written.insert(mapping.range.clone()),
                result => result?,
            }
        }

        // `scan_mapping` has renewed the userfaultfd's write protection, but only reads soft-dirty
        // bits. If those cannot be cleared, give them up too.
        if self.uses_soft_dirty && self.clear_soft_dirty().is_err() {
            self.uses_soft_dirty = false;
        }
        Ok((private, written))
    }

    /// Removes the pages from `self.pooled` (those stored once for all forked relatives) that have
    /// `changed`, whose mapping can no longer be pooled, or that no longer exist.
    fn retain_valid_pooled(&mut self, changed: &RangeSet) {
        let valid = self.pooled.difference(changed).intersection(&self.poolable);
        self.pooled = valid.intersection(&self.needed);
    }

    /// Calls `visit` for the private pages of `mapping` (those that exist and do not belong to a
    /// file), each with whether it may have been written since the last scan. Uses the fastest
    /// method that is correct for the mapping.
    fn scan_mapping(
        &self,
        mapping: &TrackedMapping,
        job: JobState,
        visit: impl FnMut(Range<u64>, PageState),
    ) -> io::Result<()> {
        let range = &mapping.range;
        if !mapping.is_registered {
            self.scan_unregistered(mapping, job, visit)
        } else if self.file_backed.overlaps(range.clone()) {
            // A discarded page reverts to the file's contents, but leaves a marker that looks like
            // a swapped page. So count all swapped pages as written.
            self.scan_private(range.clone(), PAGE_IS_SWAPPED, visit)
        } else if job == JobState::Running {
            self.scan_private(range.clone(), NO_CATEGORIES, visit)
        } else {
            self.scan_private_fast(range, visit)
        }
    }

    /// Calls `visit` for the private pages of a `mapping` that no userfaultfd tracks, each with
    /// whether its flags in `/proc/PID/pagemap` show that it may have been written.
    fn scan_unregistered(
        &self,
        mapping: &TrackedMapping,
        job: JobState,
        mut visit: impl FnMut(Range<u64>, PageState),
    ) -> io::Result<()> {
        let range = &mapping.range;
        match mapping.contents {
            // A checkpoint stores no page of this mapping.
            Contents::None => Ok(()),
            // The flags of a running process can change, so leave them to the scan in the pause.
            Contents::Modified if job == JobState::Running => Ok(()),
            Contents::Modified => self.peek_private(range, visit),
            // Without soft-dirty bits, the caller counts the whole mapping as written.
            Contents::All if !self.uses_soft_dirty => Ok(()),
            Contents::All => self.read_pagemap(range, |page, flags| {
                // All pages of a new mapping are soft-dirty, even if they are not present. Visit
                // those too, so that the whole mapping is stored.
                if is_private(flags) || flags.contains(Page::SOFT_DIRTY) {
                    visit(page, page_state(flags));
                }
            }),
        }
    }

    /// Clears all soft-dirty bits, and then dirties the tracer's code page in the process, from
    /// which [`has_soft_dirty_bits`] can tell whether the program has cleared the bits since.
    fn clear_soft_dirty(&self) -> io::Result<()> {
        const CLEAR_SOFT_DIRTY: &str = "4";
        fs::write(format!("/proc/{}/clear_refs", self.pid), CLEAR_SOFT_DIRTY)?;
        Tracee::main(self.pid).write(RESERVED.start, &stub::CODE)
    }

    /// Returns the pages in `mappings` that a checkpoint needs and that another process may have
    /// too. They are candidates for the *pool*, which stores the common pages of forked processes
    /// once. Pages that are already in the pool, or are on another host, are skipped.
    pub(super) fn find_shared(&self, mappings: &RangeSet) -> io::Result<RangeSet> {
        let mut shared = RangeSet::default();
        let needed = mappings.intersection(&self.needed);
        for range in needed.difference(&self.pooled.union(&self.remote)).iter() {
            self.read_pagemap(&range, |page, flags| {
                // Relatives may have the page too if it is an unmodified page of a mapped file, or
                // is mapped more than once, as after a `fork`.
                if flags.contains(Page::FILE) || !flags.contains(Page::MMAP_EXCLUSIVE) {
                    shared.insert(page);
                }
            })?;
        }
        Ok(shared)
    }

    /// Calls `visit` for the private pages in `range`, each with whether it was written since the
    /// last scan, and write-protects them again. A page is private if it is present or swapped, and
    /// is neither a file's page nor the shared zero page.
    ///
    /// `also_written` is a mask of `PAGE_IS_*` categories whose pages always count as written,
    /// because they may have changed without a write. For example, a discarded page of a file
    /// mapping reverts to the file's contents, and is reported as `PAGE_IS_SWAPPED`.
    fn scan_private(
        &self,
        range: Range<u64>,
        also_written: u32,
        visit: impl FnMut(Range<u64>, PageState),
    ) -> io::Result<()> {
        let query = Query {
            none_of: PAGE_IS_FILE | PAGE_IS_PFNZERO,
            any_of: PAGE_IS_PRESENT | PAGE_IS_SWAPPED,
            also_written,
            protects: true,
            ..Query::default()
        };
        pagemap::scan(&self.pagemap, range, query, visit)
    }

    /// Calls `visit` for the private (anonymous, existing) pages in `range`, each with whether it
    /// was written or discarded since the last scan, and write-protects them again. A page may be
    /// visited twice, and has changed if either visit reports that.
    ///
    /// This is a faster `scan_private`. In a *dense* range, a large one that had no holes at the
    /// last scan, it asks only for the written pages, for which the kernel has a fast path.
    /// That query reports a missing page as written. It thus finds the discarded pages of a dense
    /// range, but would report every hole of a sparse one.
    fn scan_private_fast(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>, PageState),
    ) -> io::Result<()> {
        let written_pages = Query {
            all_of: PAGE_IS_WRITTEN,
            protects: true,
            ..Query::default()
        };
        let mut scanned_to = range.start;
        let previously_private = self.private.within(range.clone());
        for dense in previously_private.filter(|it| it.end - it.start >= DENSE_BYTES_MIN) {
            // The gap before the dense range needs the ordinary scan.
            self.scan_private(scanned_to..dense.start, NO_CATEGORIES, &mut visit)?;
            // Report the whole range as unwritten first. The visits below add the written parts.
            visit(dense.clone(), PageState::Clean);
            scanned_to = dense.end;

            // The query skips addresses without a page table, such as a discarded huge page, so
            // report those as changed separately.
            self.find_discarded_tables(&dense, |span| visit(span, PageState::Written))?;
            pagemap::scan(&self.pagemap, dense, written_pages, &mut visit)?;
        }
        self.scan_private(scanned_to..range.end, NO_CATEGORIES, visit)
    }

    /// Calls `visit` for each part of `range` that may have lost its page table. Such a part is
    /// recognized by probing whether its first page still exists.
    fn find_discarded_tables(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>),
    ) -> io::Result<()> {
        // One page table covers `TABLE_BYTES` of addresses.
        for table in range.start / TABLE_BYTES..range.end.div_ceil(TABLE_BYTES) {
            let start = range.start.max(table * TABLE_BYTES);
            let mut exists = false;
            self.peek_private(&(start..start + PAGE_BYTES), |_, _| exists = true)?;
            if !exists {
                visit(start..range.end.min((table + 1) * TABLE_BYTES));
            }
        }
        Ok(())
    }

    /// Calls `visit` for each private page in `range`, with whether its soft-dirty bit or its other
    /// flags show that it may have been written. Unlike `scan_private`, this protects no page.
    fn peek_private(
        &self,
        range: &Range<u64>,
        mut visit: impl FnMut(Range<u64>, PageState),
    ) -> io::Result<()> {
        self.read_pagemap(range, |page, flags| {
            if is_private(flags) {
                visit(page, page_state(flags));
            }
        })
    }

    /// Calls `visit` for each page in the page-aligned address `range`, with its flags from
    /// `/proc/PID/pagemap`. That file has one 64-bit entry for each page number, and is read in
    /// batches.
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

    /// Calls `visit` for the pages in `span` that the running process has written since the last
    /// scan. Unlike a scan, this does not write-protect them again, so the next scan still finds
    /// them. The result is only a hint for pre-copy, and may be incomplete.
    pub(super) fn find_written(&self, span: Range<u64>, mut visit: impl FnMut(Range<u64>)) {
        let _inspection = Inspection::begin(self.pid);
        let query = Query {
            none_of: PAGE_IS_FILE,
            any_of: PAGE_IS_WRITTEN,
            ..Query::default()
        };
        for mapping in &self.mappings {
            let range = mapping.range.start.max(span.start)..mapping.range.end.min(span.end);
            // Skip `Contents::None`, of which nothing is stored, and `Contents::All`, a mapped file
            // in which the kernel would report the pages that were never accessed as written.
            if mapping.contents != Contents::Modified || range.is_empty() {
                continue;
            }
            let found = pagemap::scan(&self.pagemap, range.clone(), query, |pages, _| visit(pages));
            if found.is_err() {
                // Nothing is known, so assume that the whole range has been written.
                visit(range);
            }
        }
    }

    /// Copies the `ranges` of this process's memory to `buffer`, which has their total size.
    /// Returns the unreadable pages, whose bytes are zero.
    pub(super) fn read(&self, ranges: &[Range<u64>], mut buffer: &mut [u8]) -> RangeSet {
        let _inspection = Inspection::begin(self.pid);
        let mut unreadable = RangeSet::default();
        for batch in ranges.chunks(RANGES_PER_READ) {
            // Try the fast `process_vm_readv` first, but only for a paused process without forked
            // relatives, because it unshares copy-on-write pages. It stops at the first page that
            // the process itself cannot read.
            let mut bytes_to_skip = if self.may_use_vm_readv {
                sys::read_memory(self.pid, batch, buffer).unwrap_or(0)
            } else {
                0
            };

            // Read whatever that call has not copied through `/proc/PID/mem`.
            for range in batch {
                let (part, rest) = buffer.split_at_mut((range.end - range.start) as usize);
                buffer = rest;
                let skipped = bytes_to_skip.min(part.len());
                bytes_to_skip -= skipped;
                let start = range.start + skipped as u64;
                unreadable.extend(read_proc_mem(&self.memory, start, &mut part[skipped..]).iter());
            }
        }
        unreadable
    }
}
