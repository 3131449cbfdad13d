//! Gives the processes of a restored job their mappings and pages.
//!
//! A checkpoint stores each page at a 64-bit *checkpoint address*. Its page index assigns a range
//! of these addresses, which starts at a *base*, to each of the following:
//!
//! - The private pages of a process, at the base plus their virtual address.
//! - The *pool* of a *family*, likewise. A family is the set of processes forked from one `execve`,
//!   and its pool has the private pages that they still share copy-on-write.
//! - An *object*: a code file or shared memory, which is stored once for all of its mappings.
//! - An *unnamed file*: a deleted file or a memfd that the job has open.
//!
//! Only `fork` shares private pages. The first process therefore loads the pools of all families
//! into a *staging area* before it creates the others. Each process then moves its parts of the
//! area to their addresses. CRIU calls this technique premapping.
//!
//! A `Batch` collects system calls, which `process.run` injects into the stopped process.
//! `memory::load` fetches pages by address, and passes each range with its bytes to a closure.
//! `saved` is the image of one process, and `process` is the new process that it is restored into.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;

use libc::*;

use super::mapping_attributes::{self, MAPPINGS_PER_BATCH};
use super::object_files::{ObjectFiles, load_files, object_with_file};
use super::{Channel, Image, Mapping, ProcessImage, Thread, mappings};
use crate::RangeSet;
use crate::arch::{ADDRESS_END, TABLE_BYTES};
use crate::distributed::Unloaded;
use crate::error::{Context as _, Result};
use crate::memory::{
    self, IdenticalCode, LazySpace, Loader, PageIndex, PageSource, Shifted, create_userfault,
    relative_to, shift, whole_pages,
};
use crate::sys::ipc::Attachment;
use crate::tracer::translation::restored as restored_id;
use crate::tracer::{Batch, RESERVED, Target, Tracee};

/// A mapping with at least this many stored bytes is loaded while the program runs.
const LAZY_BYTES_MIN: u64 = 4 << 20;
const ACTION: &str = "restore the program's memory";

/// Restores the address spaces of one job.
pub(super) struct MemoryRestorer<'a> {
    image: &'a Image,
    index: &'a PageIndex,
    source: &'a mut dyn PageSource,
    unnamed: &'a [(usize, File)],
    objects: ObjectFiles<'a>,
    staging_area: Range<u64>,
    /// The staging address of each range of a pool, by the range's address in the checkpoint.
    staging_addresses: BTreeMap<u64, u64>,
    /// The pages that are [left out](Self::choose_unloaded_pages).
    unloaded: Option<Unloaded>,
    /// The mappings that are loaded while the program runs.
    lazy_spaces: Vec<LazySpace>,
}

impl<'a> MemoryRestorer<'a> {
    /// Starts to restore the memory of a job, by loading the pages that processes share: those of
    /// the `unnamed` files (deleted files and memfds), of System V segments, and of the pools
    /// (private pages that are shared since a `fork`).
    ///
    /// `process` is the job's first, still empty process, from which the others inherit the pools.
    /// `index` lists the stored pages, and `source` provides those that `identical_code` lacks.
    pub(super) fn new(
        image: &'a Image,
        index: &'a PageIndex,
        source: &'a mut dyn PageSource,
        unnamed: &'a [(usize, File)],
        identical_code: IdenticalCode,
        process: &mut Target<'_>,
    ) -> Result<Self> {
        let mut restorer = Self {
            image,
            index,
            source,
            unnamed,
            objects: ObjectFiles::new(image, index, identical_code),
            staging_area: 0..0,
            staging_addresses: BTreeMap::new(),
            unloaded: None,
            lazy_spaces: Vec::new(),
        };
        let with_base = |(index, file): &'a (usize, File)| (memory::file_address(*index), file);
        load_files(index, restorer.source, unnamed.iter().map(with_base))?;
        restorer.load_segments()?;
        restorer.load_pools(process)?;
        Ok(restorer)
    }

    /// Chooses pages that this restore does not load, if the job's stored pages exceed the `room`
    /// bytes that this host may use. They are later loaded onto other hosts.
    ///
    /// The choice, which is recorded in `self.unloaded`, is all the stored pages in the large
    /// anonymous mappings of a single process: the one that has the most such pages.
    pub(super) fn choose_unloaded_pages(&mut self, room: u64) {
        // The `len` of a set of pages is in bytes.
        if self.index.pages.len() <= room {
            return;
        }
        self.unloaded = self
            .image
            .processes
            .iter()
            .map(|saved| self.omissible_pages(saved))
            .filter(|candidate| !candidate.pages.is_empty())
            .max_by_key(|candidate| candidate.pages.len());
    }

    /// Returns the virtual addresses of the stored pages of `saved` that a restore could leave out.
    fn omissible_pages(&self, saved: &ProcessImage) -> Unloaded {
        let pid = saved.pid();
        let base = self.index.spaces[&pid].base;
        let stored = RangeSet::from_iter(relative_to(&self.index.pages, base));
        let large_mappings = RangeSet::from_iter(lazy_ranges(&saved.mappings, &stored));
        let in_large_mappings = large_mappings.intersection(&stored);
        let pages = in_large_mappings.difference(&saved.pages_needed_at_start());
        Unloaded { pid, base, pages }
    }

    /// Returns the loader for the pages that [`restore`](Self::restore) has left to be loaded while
    /// the program runs, if there are any.
    pub(super) fn take_loader(&mut self) -> Result<Option<Loader>> {
        let spaces = std::mem::take(&mut self.lazy_spaces);
        if spaces.is_empty() {
            return Ok(None);
        }
        Loader::new(spaces, &self.index.pages).map(Some)
    }

    /// Ends the restore of memory. Returns the page index for the next checkpoint, in which the new
    /// process ids and the new files replace the saved ones. Also returns the pages that were left
    /// out because this host lacks the room.
    pub(super) fn finish(self) -> (PageIndex, Option<Unloaded>) {
        // `spaces` locates the pages of each process. `restored_id` maps a saved id to the new one.
        let saved_spaces = self.index.spaces.iter();
        let spaces = saved_spaces.map(|(pid, space)| (restored_id(*pid), space.clone()));
        let index = PageIndex {
            objects: self.objects.into_addresses(),
            code_digests: BTreeMap::new(),
            spaces: spaces.collect(),
            ..self.index.clone()
        };
        (index, self.unloaded)
    }

    /// Writes the stored pages into the new, empty System V shared memory segments. This covers the
    /// segments that some process had attached; the others have their contents in the image.
    fn load_segments(&mut self) -> Result<()> {
        let mappings = self.image.mappings();
        let segments = mappings.filter_map(|mapping| mapping.segment().zip(mapping.object()));
        // The map removes duplicates, so that a segment with several mappings is loaded once.
        for (segment_id, object) in BTreeMap::from_iter(segments) {
            // Attach the segment to the restorer's own process, which fills it directly.
            let mut segment = Attachment::new(segment_id).context(ACTION)?;
            // These are the checkpoint addresses of the segment's pages.
            let addresses = &self.index.objects[object];
            let pages = self.index.pages.within(addresses.clone()).collect();
            memory::load(self.source, &pages, |range, bytes| {
                let offset = (range.start - addresses.start) as usize;
                (&mut segment.bytes()[offset..]).write_all(bytes)
            })?;
        }
        Ok(())
    }

    /// Returns the checkpoint addresses of `mapping` in the pool of the family of `saved`, or
    /// `None` if the process has no pooled pages in that mapping.
    fn pool_range(&self, saved: &ProcessImage, mapping: &Mapping) -> Option<Range<u64>> {
        let pooled = &self.index.spaces[&saved.pid()].pooled;
        pooled.within(mapping.range.clone()).next()?;
        let base = self.index.pools[&saved.executable.family];
        Some(shift(mapping.range.clone(), base))
    }

    /// Loads the pools into a temporary staging area in the job's first `process`.
    ///
    /// A pool holds the private pages that several processes have shared since a `fork`. Only
    /// `fork` can share them again, so they are loaded before the other processes are created. Each
    /// process later moves its parts of the inherited area to their final addresses.
    fn load_pools(&mut self, process: &mut Target<'_>) -> Result<()> {
        // Collect the checkpoint addresses of all mappings that have pooled pages.
        let mut pool_ranges = RangeSet::default();
        for saved in &self.image.processes {
            for mapping in &saved.mappings {
                pool_ranges.extend(self.pool_range(saved, mapping));
            }
        }
        self.map_staging_area(process, &pool_ranges)?;

        let pages = self.index.pages.intersection(&pool_ranges);
        memory::load(self.source, &pages, |range, bytes| {
            let address = staging_address(&self.staging_addresses, range.start);
            Tracee::main(process.pid).write(address, bytes)
        })
    }

    /// Maps the `pool_ranges` one after the other in `process`, where they are not in the way of
    /// any final mapping, and records their staging addresses.
    fn map_staging_area(&mut self, process: &mut Target<'_>, pool_ranges: &RangeSet) -> Result<()> {
        let start = self.start_of_largest_gap();
        let mut end = start;
        let mut batch = Batch::default();
        for range in pool_ranges.iter() {
            // `mremap` preserves huge pages only between equally aligned addresses, so keep the
            // range's offset within the span of one page table.
            let address = end.next_multiple_of(TABLE_BYTES) + range.start % TABLE_BYTES;
            end = address + (range.end - range.start);
            self.staging_addresses.insert(range.start, address);
            batch.map(ACTION, address..end, PROT_WRITE);
        }
        process.run(&mut batch)?;
        self.staging_area = start..end;
        Ok(())
    }

    /// Returns the start of the largest range of addresses that neither Plurix nor any saved
    /// process uses.
    fn start_of_largest_gap(&self) -> u64 {
        let mut used = RangeSet::from(RESERVED);
        for mapping in self.image.mappings() {
            used.insert(mapping.range.clone());
        }
        let gaps = RangeSet::from(TABLE_BYTES..ADDRESS_END).difference(&used);
        let largest_gap = gaps.iter().max_by_key(|gap| gap.end - gap.start);
        largest_gap.map_or(0, |gap| gap.start)
    }

    /// Gives `process`, which is a fork of the job's first, empty process, the mappings and pages
    /// that `saved` describes. `channel` passes the mapped files to it.
    pub(super) fn restore(
        &mut self,
        saved: &'a ProcessImage,
        process: &mut Target<'_>,
        channel: &Channel,
    ) -> Result<()> {
        self.move_pooled_mappings(saved, process)?;
        self.create_mappings(saved, process, channel)?;
        // If the program has disabled huge pages, that must apply before its pages are loaded.
        let main_thread = saved.resources.threads.main();
        main_thread.restore_huge_page_setting(process)?;
        self.load_pages(saved, process)?;
        restore_executable_and_vdso(saved, process)?;
        let is_copied = |it: &&Mapping| it.shared_memory().is_some() && it.segment().is_none();
        let copied = saved.mappings.iter().filter(is_copied);
        process.state.copied_shared_memory = copied.map(|it| it.range.clone()).collect();

        // Guard regions, locks and seals come last, because they could hinder the steps above.
        mappings::restore_late_attributes(process, &saved.mappings)
    }

    /// Makes `process` create the mappings of `saved`, without their private pages. Those with
    /// pooled pages (shared since a `fork`) are skipped, because they have already been moved into
    /// place. Every mapping gets its `madvise` advice and its NUMA policy.
    fn create_mappings(
        &mut self,
        saved: &'a ProcessImage,
        process: &mut Target<'_>,
        channel: &Channel,
    ) -> Result<()> {
        let mut batch = Batch::default();
        // First repeat what the program has registered for the whole process, such as protection
        // keys, which must exist before a mapping can use them.
        mapping_attributes::restore_registrations(process, &mut batch);
        for mappings in saved.mappings.chunks(MAPPINGS_PER_BATCH) {
            let mut passed = None;
            for mapping in mappings {
                let is_already_mapped = self.pool_range(saved, mapping).is_some();
                if !is_already_mapped {
                    let descriptor = match self.open_backing(mapping, process)? {
                        Some(file) => {
                            let earlier = passed.take();
                            let new = PassedFile::new(file, earlier, process, &mut batch, channel)?;
                            Some(passed.insert(new).descriptor)
                        }
                        None => None,
                    };
                    mapping.map(&mut batch, descriptor);
                }
                // The advice and the NUMA policy must be set before pages are allocated.
                mapping
                    .attributes
                    .restore_placement(&mut batch, mapping.span());
            }
            if let Some(file) = passed {
                file.close(&mut batch);
            }
            process.run(&mut std::mem::take(&mut batch))?;
        }
        Ok(())
    }

    /// Opens the file behind `mapping`: the replacement of code or shared memory, or else the
    /// mapped file itself. Anonymous memory and System V segments have none.
    fn open_backing(
        &mut self,
        mapping: &'a Mapping,
        process: &mut Target<'_>,
    ) -> Result<Option<Arc<File>>> {
        match object_with_file(mapping) {
            Some(id) => Ok(Some(self.objects.open(id, self.source, process.code)?)),
            None => Ok(mapping.open(process, self.unnamed)?.map(Arc::new)),
        }
    }

    /// Gives `process` the pages that it shared with other processes through `fork`.
    ///
    /// Such pages form a pool for each family, which is the set of processes forked from one
    /// `execve`. `process` has inherited all pools in a temporary staging area. It moves each
    /// mapping that has pooled pages from there to its final address, and unmaps the rest.
    fn move_pooled_mappings(&self, saved: &ProcessImage, process: &mut Target<'_>) -> Result<()> {
        // Both sets of pages have virtual addresses.
        let pool_base = self.index.pools[&saved.executable.family];
        let pool_pages = RangeSet::from_iter(relative_to(&self.index.pages, pool_base));
        // The pool also has pages that only other members of the family share. They move with the
        // mapping, so they are discarded afterwards, and read as zeros again.
        let pages_of_others = pool_pages.difference(&self.index.spaces[&saved.pid()].pooled);

        let mut calls = Vec::new();
        for mapping in &saved.mappings {
            let Some(in_pool) = self.pool_range(saved, mapping) else {
                // This mapping has no pooled pages, and is created later.
                continue;
            };
            let [start, length] = mapping.span();
            let from = staging_address(&self.staging_addresses, in_pool.start);
            let flags = (MREMAP_MAYMOVE | MREMAP_FIXED) as u64;
            calls.push((SYS_mremap, vec![from, length, length, flags, start]));
            // The staging area is writable, so set the mapping's own protection.
            calls.push((SYS_mprotect, vec![start, length, mapping.protection as u64]));
            for Range { start, end } in pages_of_others.within(mapping.range.clone()) {
                calls.push((SYS_madvise, vec![start, end - start, MADV_DONTNEED as u64]));
            }
        }

        let Range { start, end } = self.staging_area;
        if start < end {
            calls.push((SYS_munmap, vec![start, end - start]));
        }
        run_in_batches(process, &calls)
    }

    /// Writes the stored private pages of `saved` into `process`. If possible, its large anonymous
    /// mappings are instead added to `self.lazy_spaces`, to be loaded while the program runs.
    fn load_pages(&mut self, saved: &ProcessImage, process: &mut Target<'_>) -> Result<()> {
        // The index stores the pages of a process at `base` plus their virtual address.
        let base = self.index.spaces[&saved.pid()].base;
        let mut pages = self.pages_to_load(base);
        let lazy_mappings = self.choose_lazy_mappings(saved, &pages);
        if let Some(mut space) = register_lazy_space(saved, process, base, &lazy_mappings)? {
            space.preload(self.source, &saved.pages_needed_at_start(), &pages)?;
            self.lazy_spaces.push(space);
            process.state.restored_memory = Some(process.pid);
            pages = pages.difference(&lazy_mappings.into_iter().collect());
        }
        let source = &mut Shifted(self.source, base);
        write_pages(&saved.mappings, process, source, &pages)
    }

    /// Returns the mappings of `saved` to load while the program runs, given its stored `pages`.
    fn choose_lazy_mappings(&self, saved: &ProcessImage, pages: &RangeSet) -> Vec<Range<u64>> {
        // A job that is too large for this host starts only after other hosts have loaded the rest.
        if self.unloaded.is_some() {
            return Vec::new();
        }
        // A mapping with pages from a pool is not empty, as the loader requires.
        let pooled = &self.index.spaces[&saved.pid()].pooled;
        let mut mappings = lazy_ranges(&saved.mappings, pages);
        mappings.retain(|mapping| !pooled.overlaps(mapping.clone()));
        mappings
    }

    /// Returns the virtual addresses of the stored private pages of the process at `base`, without
    /// those that go to other hosts because this host lacks the room.
    fn pages_to_load(&self, base: u64) -> RangeSet {
        let stored = RangeSet::from_iter(relative_to(&self.index.pages, base));
        match &self.unloaded {
            Some(unloaded) if unloaded.base == base => stored.difference(&unloaded.pages),
            _ => stored,
        }
    }
}

/// A file that a process has received in order to map it.
struct PassedFile {
    file: Arc<File>,
    /// Its descriptor in the process.
    descriptor: u64,
}

impl PassedFile {
    /// Gives `process` the `file` instead of the `earlier` one, unless both are the same. Passing
    /// a file runs `batch`, so it is worth avoiding for the consecutive mappings of a library.
    fn new(
        file: Arc<File>,
        earlier: Option<Self>,
        process: &mut Target<'_>,
        batch: &mut Batch,
        channel: &Channel,
    ) -> Result<Self> {
        match earlier {
            Some(earlier) if Arc::ptr_eq(&earlier.file, &file) => return Ok(earlier),
            Some(earlier) => earlier.close(batch),
            None => {}
        }
        let descriptor = channel.pass(process, batch, file.as_fd())?;
        Ok(Self { file, descriptor })
    }

    fn close(self, batch: &mut Batch) {
        batch.call(ACTION, SYS_close, &[self.descriptor]);
    }
}

/// Replaces the tracer's record of what `process` runs with the `saved` one. The program still
/// calls the vDSO at the saved address, so this also makes those calls work on this kernel.
fn restore_executable_and_vdso(saved: &ProcessImage, process: &mut Target<'_>) -> Result<()> {
    let replaced = std::mem::replace(&mut process.state.executable, saved.executable.clone());
    let host_vdso = &replaced.vdso;
    saved.executable.vdso.restore(process, host_vdso)
}

/// Makes `process` execute `calls`, each a number with its arguments, in batches of limited size.
fn run_in_batches(process: &mut Target<'_>, calls: &[(c_long, Vec<u64>)]) -> Result<()> {
    for chunk in calls.chunks(MAPPINGS_PER_BATCH) {
        let mut batch = Batch::default();
        for (number, arguments) in chunk {
            batch.call(ACTION, *number, arguments);
        }
        process.run(&mut batch)?;
    }
    Ok(())
}

/// Prepares `process`, which is restored from `saved`, for loading its `mappings` lazily. Returns
/// `None` if there are no mappings, or if this host provides no usable userfaultfd.
fn register_lazy_space(
    saved: &ProcessImage,
    process: &mut Target<'_>,
    base: u64,
    mappings: &[Range<u64>],
) -> Result<Option<LazySpace>> {
    if mappings.is_empty() {
        return Ok(None);
    }
    let no_features = 0;
    let Some(userfault) = create_userfault(process.events, process.pid, no_features)? else {
        return Ok(None);
    };
    let program_break = saved.resources.memory_layout.program_break();
    Ok(LazySpace::register(
        process.pid,
        base,
        userfault,
        mappings.to_vec(),
        program_break,
    )
    .ok())
}

/// Returns the staging address for an `address` in a pool.
fn staging_address(staged: &BTreeMap<u64, u64>, address: u64) -> u64 {
    let range = staged.range(..=address).next_back();
    range.map_or(0, |(start, staged_at)| staged_at + (address - start))
}

/// Fetches `pages` from `source`, and writes them into `process`, which has `mappings`.
fn write_pages(
    mappings: &[Mapping],
    process: &Target<'_>,
    source: &mut dyn PageSource,
    pages: &RangeSet,
) -> Result<()> {
    let main = Tracee::main(process.pid);
    let file_backed: RangeSet = mappings
        .iter()
        .filter(|mapping| mapping.is_restored_from_file())
        .map(|mapping| mapping.range.clone())
        .collect();
    memory::load(source, pages, |range, bytes| {
        if !bytes.is_empty() {
            return main.write(range.start, bytes);
        }
        // Empty `bytes` mean that the pages are all zeros. New anonymous memory already is, but
        // a mapping of a file would show the file's contents, so it is overwritten.
        for part in file_backed.within(range) {
            let zeros = vec![0_u8; (part.end - part.start) as usize];
            main.write(part.start, &zeros[..])?;
        }
        Ok(())
    })
}

/// Returns the address ranges of the `mappings` that are worth loading lazily, while the program
/// already runs: private anonymous memory with at least `LAZY_BYTES_MIN` of stored `pages`.
fn lazy_ranges(mappings: &[Mapping], pages: &RangeSet) -> Vec<Range<u64>> {
    let stored_bytes = |range: &Range<u64>| RangeSet::from_iter(pages.within(range.clone())).len();
    mappings
        .iter()
        .filter(|mapping| mapping.is_private_memory())
        .map(|mapping| mapping.range.clone())
        .filter(|range| stored_bytes(range) >= LAZY_BYTES_MIN)
        .collect()
}

impl Image {
    /// Returns the pages in `index` that a restore probably loads before the program continues:
    /// those of its processes and their code, without large mappings and files that it may reuse.
    #[must_use]
    pub fn pages_loaded_first(&self, index: &PageIndex) -> RangeSet {
        let mut pages = RangeSet::from_iter(index.pages.within(0..memory::file_address(0)));
        for saved in &self.processes {
            let Some(space) = index.spaces.get(&saved.pid()) else {
                // The restore reports this inconsistency.
                continue;
            };
            let stored = RangeSet::from_iter(relative_to(&index.pages, space.base));
            for range in lazy_ranges(&saved.mappings, &stored) {
                pages.remove(shift(range, space.base));
            }
        }
        for (id, addresses) in &index.objects {
            if index.code_digests.contains_key(id) {
                pages.remove(whole_pages(addresses.clone()));
            }
        }
        pages
    }
}

impl ProcessImage {
    /// Returns the pages that the restore modifies, or that the kernel accesses on its own.
    fn pages_needed_at_start(&self) -> RangeSet {
        let threads = self.resources.threads.iter();
        let pages = threads.flat_map(Thread::kernel_memory).map(whole_pages);
        pages.chain([self.executable.vdso.range.clone()]).collect()
    }
}
