//! Gives the processes of a restored job their mappings and pages.
//!
//! Only `fork` shares private pages. The first process therefore loads the pools of all families
//! into a *staging area* before it creates the others. Each process then moves its parts of the
//! area to their addresses. CRIU calls this technique premapping.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use libc::*;
use rustix::fs::{MemfdFlags, memfd_create};

use super::mapping_attributes::{self, MAPPINGS_PER_BATCH};
use super::{Channel, Image, Mapping, ProcessImage, Thread, mappings};
use crate::arch::{ADDRESS_END, TABLE_BYTES};
use crate::distributed::Unloaded;
use crate::error::{Context as _, Result};
use crate::memory::{
    self, Loader, ObjectId, PageIndex, PageSource, Shifted, relative_to, shift, whole_pages,
};
use crate::sys::ipc::Attachment;
use crate::tracer::translation::restored;
use crate::tracer::{Batch, RESERVED, Target, Tracee};
use crate::{PAGE_BYTES, RangeSet, procfs};

/// A mapping with at least this many stored bytes is loaded while the program runs.
const LAZY_BYTES_MIN: u64 = 4 << 20;
const ACTION: &str = "restore the program's memory";

/// Restores the address spaces of one job.
pub(super) struct Builder<'a> {
    image: &'a Image,
    index: &'a PageIndex,
    source: &'a mut dyn PageSource,
    unnamed: &'a [(usize, File)],
    staging_area: Range<u64>,
    /// The staging address of each range of a pool, by the range's address in the checkpoint.
    staged: BTreeMap<u64, u64>,
    /// The objects that have mappings which remain to be created.
    objects: BTreeMap<&'a ObjectId, PendingObject>,
    /// The addresses of the objects, by the ids of their in-memory files.
    created: BTreeMap<ObjectId, Range<u64>>,
    /// The pages that are [left out](Self::leave_out).
    unloaded: Option<Unloaded>,
}

/// Code or shared memory, which is restored as an in-memory file.
#[derive(Default)]
struct PendingObject {
    /// Number of mappings that remain to be created.
    mappings: usize,
    /// The file, once the first mapping has needed it.
    file: Option<Arc<File>>,
}

impl<'a> Builder<'a> {
    /// Loads the `unnamed` files, and the staging area of the job's first, empty `process`.
    pub(super) fn new(
        image: &'a Image,
        index: &'a PageIndex,
        source: &'a mut dyn PageSource,
        unnamed: &'a [(usize, File)],
        process: &mut Target<'_>,
    ) -> Result<Self> {
        let mut builder = Self {
            image,
            index,
            source,
            unnamed,
            staging_area: 0..0,
            staged: BTreeMap::new(),
            objects: BTreeMap::new(),
            created: BTreeMap::new(),
            unloaded: None,
        };
        for id in image.mappings().filter_map(Mapping::object) {
            builder.objects.entry(id).or_default().mappings += 1;
        }
        for (index, file) in unnamed {
            builder.load_file(file, memory::file_address(*index))?;
        }
        builder.load_segments()?;
        builder.stage(process)?;
        Ok(builder)
    }

    /// Leaves out the large mappings of the largest process if the job has more than `room` bytes.
    /// Their pages are later loaded onto other hosts.
    pub(super) fn leave_out(&mut self, room: u64) {
        if self.index.pages.len() <= room {
            return;
        }
        let candidates = self.image.processes.iter().map(|image| {
            let pid = image.pid();
            let base = self.index.spaces[&pid].base;
            let stored = relative_to(&self.index.pages, base).collect();
            let large = RangeSet::from_iter(image.lazy_mappings(&stored)).intersection(&stored);
            let pages = large.difference(&image.pinned_pages());
            Unloaded { pid, base, pages }
        });
        let candidates = candidates.filter(|it| !it.pages.is_empty());
        self.unloaded = candidates.max_by_key(|it| it.pages.len());
    }

    /// Returns the addresses of the restored job's pages, and those that have been left out.
    pub(super) fn finish(self) -> (PageIndex, Option<Unloaded>) {
        let spaces = self.index.spaces.iter();
        let spaces = spaces.map(|(pid, space)| (restored(*pid), space.clone()));
        let index = PageIndex {
            objects: self.created,
            spaces: spaces.collect(),
            ..self.index.clone()
        };
        (index, self.unloaded)
    }

    /// Fills the System V segments that some process has attached.
    fn load_segments(&mut self) -> Result<()> {
        let mappings = self.image.mappings();
        let segments = mappings.filter_map(|it| it.segment().zip(it.object()));
        for (id, object) in BTreeMap::from_iter(segments) {
            let mut segment = Attachment::new(id).context(ACTION)?;
            let addresses = &self.index.objects[object];
            let pages = self.index.pages.within(addresses.clone()).collect();
            memory::load(self.source, &pages, |range, bytes| {
                let offset = (range.start - addresses.start) as usize;
                (&mut segment.bytes()[offset..]).write_all(bytes)
            })?;
        }
        Ok(())
    }

    /// Fills `file` with the pages from address `base` on.
    fn load_file(&mut self, file: &File, base: u64) -> Result<()> {
        let size = file.metadata().context(ACTION)?.len();
        let pages = self.index.pages.within(whole_pages(base..base + size));
        memory::load(self.source, &pages.collect(), |range, bytes| {
            let offset = range.start - base;
            // The last page may extend beyond the end of the file.
            let length = bytes.len().min((size - offset) as usize);
            file.write_all_at(&bytes[..length], offset)
        })
    }

    /// Returns the addresses of `mapping` in the pool, if `process` has pooled pages in it.
    fn in_pool(&self, process: &ProcessImage, mapping: &Mapping) -> Option<Range<u64>> {
        let pooled = &self.index.spaces[&process.pid()].pooled;
        pooled.within(mapping.range.clone()).next()?;
        let base = self.index.pools[&process.executable.family];
        Some(shift(mapping.range.clone(), base))
    }

    /// Maps the staging area into the first `process`, and loads the pools into it.
    fn stage(&mut self, process: &mut Target<'_>) -> Result<()> {
        let mut pool_ranges = RangeSet::default();
        let mut used = RangeSet::from(RESERVED);
        for image in &self.image.processes {
            for mapping in &image.mappings {
                pool_ranges.extend(self.in_pool(image, mapping));
                used.insert(mapping.range.clone());
            }
        }
        // The area lies in the largest range of addresses that no process uses.
        let gaps = RangeSet::from(TABLE_BYTES..ADDRESS_END).difference(&used);
        let largest_gap = gaps.iter().max_by_key(|gap| gap.end - gap.start);
        let start = largest_gap.map_or(0, |gap| gap.start);

        let mut end = start;
        let mut batch = Batch::default();
        for range in pool_ranges.iter() {
            // Huge pages can only move between equally aligned addresses.
            let address = end.next_multiple_of(TABLE_BYTES) + range.start % TABLE_BYTES;
            end = address + (range.end - range.start);
            self.staged.insert(range.start, address);
            batch.map(ACTION, address..end, PROT_WRITE);
        }
        process.run(&mut batch)?;
        self.staging_area = start..end;

        let pages = self.index.pages.intersection(&pool_ranges);
        memory::load(self.source, &pages, |range, bytes| {
            Tracee::main(process.pid).write(staging_address(&self.staged, range.start), bytes)
        })
    }

    /// Restores the memory of a copy of the first process. Returns the loader of the pages that
    /// system calls cannot access yet.
    pub(super) fn restore(
        &mut self,
        image: &'a ProcessImage,
        process: &mut Target<'_>,
        channel: &Channel,
    ) -> Result<Option<Loader>> {
        self.take_staged(image, process)?;
        self.create_mappings(image, process, channel)?;
        image.resources.threads.main().prepare_loading(process)?;
        let loader = self.load_pages(image, process)?;
        let temporary = std::mem::replace(&mut process.state.executable, image.executable.clone());
        image.executable.vdso.restore(process, &temporary.vdso)?;
        mappings::protect(process, &image.mappings)?;
        Ok(loader)
    }

    /// Creates the mappings that did not come from the staging area. Applies the advice and the
    /// NUMA policy to all mappings.
    fn create_mappings(
        &mut self,
        image: &'a ProcessImage,
        process: &mut Target<'_>,
        channel: &Channel,
    ) -> Result<()> {
        let mut batch = Batch::default();
        mapping_attributes::restore_registrations(process, &mut batch);
        for mappings in image.mappings.chunks(MAPPINGS_PER_BATCH) {
            for mapping in mappings {
                if self.in_pool(image, mapping).is_none() {
                    let descriptor = match self.open_backing(mapping, process)? {
                        Some(file) => Some(channel.pass(process, &mut batch, file.as_fd())?),
                        None => None,
                    };
                    mapping.map(&mut batch, descriptor);
                }
                mapping
                    .attributes
                    .restore_placement(&mut batch, mapping.span());
            }
            process.run(&mut std::mem::take(&mut batch))?;
        }
        Ok(())
    }

    /// Opens the file behind `mapping`. Anonymous memory and System V segments have none.
    fn open_backing(
        &mut self,
        mapping: &'a Mapping,
        process: &mut Target<'_>,
    ) -> Result<Option<Arc<File>>> {
        match mapping.object() {
            Some(id) if mapping.segment().is_none() => Ok(Some(self.open_object(id, process)?)),
            _ => Ok(mapping.open(process, self.unnamed)?.map(Arc::new)),
        }
    }

    /// Moves the mappings with pooled pages into place, and unmaps the rest of the staging area.
    fn take_staged(&self, image: &ProcessImage, process: &mut Target<'_>) -> Result<()> {
        let pool_base = self.index.pools[&image.executable.family];
        let pool_pages = RangeSet::from_iter(relative_to(&self.index.pages, pool_base));
        // The pool also has pages that only other members of the family use.
        let foreign = pool_pages.difference(&self.index.spaces[&image.pid()].pooled);

        let mut calls = Vec::new();
        for mapping in &image.mappings {
            let Some(range) = self.in_pool(image, mapping) else {
                continue;
            };
            let [start, length] = mapping.span();
            let from = staging_address(&self.staged, range.start);
            let flags = (MREMAP_MAYMOVE | MREMAP_FIXED) as u64;
            calls.push((SYS_mremap, vec![from, length, length, flags, start]));
            calls.push((SYS_mprotect, vec![start, length, mapping.protection as u64]));
            for Range { start, end } in foreign.within(mapping.range.clone()) {
                calls.push((SYS_madvise, vec![start, end - start, MADV_DONTNEED as u64]));
            }
        }
        let Range { start, end } = self.staging_area;
        if start < end {
            calls.push((SYS_munmap, vec![start, end - start]));
        }

        for calls in calls.chunks(MAPPINGS_PER_BATCH) {
            let mut batch = Batch::default();
            for (number, arguments) in calls {
                batch.call(ACTION, *number, arguments);
            }
            process.run(&mut batch)?;
        }
        Ok(())
    }

    /// Returns the in-memory file of an object. It is closed after its last mapping, because a job
    /// may have more objects than descriptors.
    fn open_object(&mut self, id: &'a ObjectId, process: &mut Target<'_>) -> Result<Arc<File>> {
        let pending = self.objects.remove(id).unwrap_or_default();
        let file = match pending.file {
            Some(file) => file,
            None => self.create_object(id, process)?,
        };
        if pending.mappings > 1 {
            let rest = PendingObject {
                mappings: pending.mappings - 1,
                file: Some(Arc::clone(&file)),
            };
            self.objects.insert(id, rest);
        }
        Ok(file)
    }

    /// Creates an in-memory file with the stored pages of an object, and records its new id for
    /// the next checkpoint.
    fn create_object(&mut self, id: &ObjectId, process: &mut Target<'_>) -> Result<Arc<File>> {
        let addresses = &self.index.objects[id];
        let file = memfd_create(memfd_name(id), MemfdFlags::CLOEXEC).context(ACTION)?;
        let file = Arc::new(File::from(file));
        file.set_len(addresses.end - addresses.start)
            .context(ACTION)?;
        self.load_file(&file, addresses.start)?;

        let new_id = id.of_copy(&file).context(ACTION)?;
        self.created.insert(new_id.clone(), addresses.clone());
        let is_code = !new_id.name.is_empty();
        if is_code {
            process.code.insert(new_id, Arc::clone(&file));
        }
        Ok(file)
    }

    /// Loads the private pages that the process needs first, and returns the loader of the others.
    fn load_pages(
        &mut self,
        image: &ProcessImage,
        process: &mut Target<'_>,
    ) -> Result<Option<Loader>> {
        let base = self.index.spaces[&image.pid()].base;
        let mut pages = RangeSet::from_iter(relative_to(&self.index.pages, base));
        if let Some(unloaded) = &self.unloaded
            && unloaded.base == base
        {
            pages = pages.difference(&unloaded.pages);
        }
        let source = &mut Shifted(self.source, base);

        let lazy = image.lazy_mappings(&pages);
        // Processes that cooperate would wait for all pages in their first system calls anyway.
        let is_alone = self.image.processes.len() == 1 && self.staged.is_empty();
        if !lazy.is_empty()
            && is_alone
            && let Some(userfault) = process.events.userfault(process.pid, 0)?
            && let Ok(mut loader) = Loader::new(userfault, base, lazy.clone(), &pages)
        {
            loader.preload(source, &image.pinned_pages())?;
            let eager = pages.difference(&lazy.into_iter().collect());
            image.write_pages(process, source, &eager)?;
            return Ok(Some(loader));
        }
        image.write_pages(process, source, &pages)?;
        Ok(None)
    }
}

/// Returns the staging address for an `address` in a pool.
fn staging_address(staged: &BTreeMap<u64, u64>, address: u64) -> u64 {
    let range = staged.range(..=address).next_back();
    range.map_or(0, |(start, staged_at)| staged_at + (address - start))
}

/// Returns a name for the copy of an object, so that `/proc/PID/maps` still shows what it is.
fn memfd_name(id: &ObjectId) -> &[u8] {
    const NAME_BYTES_MAX: usize = 200;
    let path = Path::new(&id.name);
    let Some(name) = procfs::strip_deleted(path).unwrap_or(path).file_name() else {
        return b"plurix-shared";
    };
    let name = name.as_encoded_bytes();
    // After an earlier restore, the object is already a copy.
    let name = name.strip_prefix(b"memfd:").unwrap_or(name);
    &name[..name.len().min(NAME_BYTES_MAX)]
}

impl ProcessImage {
    /// Fetches `pages` from `source`, and writes them to the memory of `process`.
    fn write_pages(
        &self,
        process: &Target<'_>,
        source: &mut dyn PageSource,
        pages: &RangeSet,
    ) -> Result<()> {
        let main = Tracee::main(process.pid);
        let file_backed: RangeSet = self
            .mappings
            .iter()
            .filter(|mapping| mapping.is_restored_from_file())
            .map(|mapping| mapping.range.clone())
            .collect();
        memory::load(source, pages, |range, bytes| {
            if !bytes.is_empty() {
                return main.write(range.start, bytes);
            }
            // The pages are zero, as new anonymous memory already is.
            for part in file_backed.within(range) {
                let zeros = vec![0_u8; (part.end - part.start) as usize];
                main.write(part.start, &zeros[..])?;
            }
            Ok(())
        })
    }

    /// Returns the mappings whose stored `pages` are loaded while the program runs.
    fn lazy_mappings(&self, pages: &RangeSet) -> Vec<Range<u64>> {
        let stored_bytes =
            |range: &Range<u64>| RangeSet::from_iter(pages.within(range.clone())).len();
        self.mappings
            .iter()
            .filter(|mapping| mapping.is_private_memory())
            .map(|mapping| mapping.range.clone())
            .filter(|range| stored_bytes(range) >= LAZY_BYTES_MIN)
            .collect()
    }

    /// Returns the pages that the restore modifies, or that the kernel accesses on its own.
    fn pinned_pages(&self) -> RangeSet {
        let addresses = self
            .resources
            .threads
            .iter()
            .flat_map(Thread::kernel_addresses);
        let pages = addresses.map(|address| whole_pages(address..address + PAGE_BYTES));
        pages.chain([self.executable.vdso.range.clone()]).collect()
    }
}
