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
    self, Loader, ObjectId, PageIndex, PageSource, Shifted, relative_to, shift,
    whole_pages,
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
    /// For each object, the number of mappings that remain to be created, and its file.
    objects: BTreeMap<&'a ObjectId, (usize, Option<Arc<File>>)>,
    /// The addresses of the objects, by the ids of their in-memory files.
    created: BTreeMap<ObjectId, Range<u64>>,
    unloaded: Option<Unloaded>,
}

impl<'a> Builder<'a> {
    /// Loads the `unnamed` files, and the staging area of the job's first, empty `process`.
    pub(super) fn new(
        (image, index): (&'a Image, &'a PageIndex),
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
            builder.objects.entry(id).or_default().0 += 1;
        }
        for (index, file) in unnamed {
            builder.load_file(file, memory::file_address(*index))?;
        }
        builder.load_segments()?;
        builder.stage(process)?;
        Ok(builder)
    }

    /// Leaves out the large mappings of the largest process if the job has more than `room` bytes.
    pub(super) fn leave_out(&mut self, room: u64) {
        let images = (self.image.processes.iter()).filter(|_| self.index.pages.len() > room);
        let candidates = images.map(|image| {
            let (pid, base) = (image.pid(), self.index.spaces[&image.pid()].0);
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
        let spaces = spaces.map(|(pid, it)| (restored(*pid), it.clone()));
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
                (&mut segment.bytes()[(range.start - addresses.start) as usize..]).write_all(bytes)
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
            file.write_all_at(&bytes[..bytes.len().min((size - offset) as usize)], offset)
        })
    }

    /// Returns the addresses of `mapping` in the pool, if `process` has pooled pages in it.
    fn in_pool(&self, process: &ProcessImage, mapping: &Mapping) -> Option<Range<u64>> {
        let (_, pooled) = &self.index.spaces[&process.pid()];
        pooled.within(mapping.range.clone()).next()?;
        let base = self.index.pools[&process.executable.family];
        Some(shift(mapping.range.clone(), base))
    }

    fn stage(&mut self, process: &mut Target<'_>) -> Result<()> {
        let (mut ranges, mut used) = (RangeSet::default(), RangeSet::from(RESERVED));
        for image in &self.image.processes {
            let mappings = || image.mappings.iter();
            ranges.extend(mappings().filter_map(|it| self.in_pool(image, it)));
            used.extend(mappings().map(|it| it.range.clone()));
        }
        let gaps = RangeSet::from(TABLE_BYTES..ADDRESS_END).difference(&used);
        let start = (gaps.iter().max_by_key(|it| it.end - it.start)).map_or(0, |it| it.start);
        let (mut end, mut batch) = (start, Batch::default());
        for range in ranges.iter() {
            // Huge pages can only move between equally aligned addresses.
            let at = end.next_multiple_of(TABLE_BYTES) + range.start % TABLE_BYTES;
            end = at + (range.end - range.start);
            self.staged.insert(range.start, at);
            batch.map(ACTION, at..end, PROT_WRITE);
        }
        process.run(&mut batch)?;
        self.staging_area = start..end;
        let pages = self.index.pages.intersection(&ranges);
        memory::load(self.source, &pages, |range, bytes| {
            Tracee::main(process.pid).write(translate(&self.staged, range.start), bytes)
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
        let mut batch = Batch::default();
        mapping_attributes::restore_registrations(process, &mut batch);
        for mappings in image.mappings.chunks(MAPPINGS_PER_BATCH) {
            for it in mappings {
                if self.in_pool(image, it).is_none() {
                    let file = match it.object().filter(|_| it.segment().is_none()) {
                        Some(id) => Some(self.open_object(id, process)?),
                        None => it.open(process, self.unnamed)?.map(Arc::new),
                    };
                    let number = file.map(|it| channel.pass(process, &mut batch, it.as_fd()));
                    it.map(&mut batch, number.transpose()?);
                }
                it.attributes.restore_placement(&mut batch, it.span());
            }
            process.run(&mut std::mem::take(&mut batch))?;
        }
        image.resources.threads.0[0].prepare_loading(process)?;
        let loader = self.load_pages(image, process)?;
        let vdso = std::mem::replace(&mut process.state.executable, image.executable.clone()).vdso;
        image.executable.vdso.restore(process, &vdso)?;
        mappings::protect(process, &image.mappings)?;
        Ok(loader)
    }

    /// Moves the mappings with pooled pages into place, and unmaps the rest of the staging area.
    fn take_staged(&self, image: &ProcessImage, process: &mut Target<'_>) -> Result<()> {
        let pool = self.index.pools[&image.executable.family];
        let foreign = RangeSet::from_iter(relative_to(&self.index.pages, pool));
        let foreign = foreign.difference(&self.index.spaces[&image.pid()].1);
        let mut calls = Vec::new();
        for it in &image.mappings {
            if let Some(range) = self.in_pool(image, it) {
                let ([start, length], from) = (it.span(), translate(&self.staged, range.start));
                let flags = (MREMAP_MAYMOVE | MREMAP_FIXED) as u64;
                calls.push((SYS_mremap, vec![from, length, length, flags, start]));
                calls.push((SYS_mprotect, vec![start, length, it.protection as u64]));
                for Range { start, end } in foreign.within(it.range.clone()) {
                    calls.push((SYS_madvise, vec![start, end - start, MADV_DONTNEED as u64]));
                }
            }
        }
        let Range { start, end } = self.staging_area;
        calls.extend((start < end).then(|| (SYS_munmap, vec![start, end - start])));
        calls.chunks(MAPPINGS_PER_BATCH).try_for_each(|calls| {
            let mut batch = Batch::default();
            for (number, arguments) in calls {
                batch.call(ACTION, *number, arguments);
            }
            process.run(&mut batch)
        })
    }

    /// Returns the in-memory file of an object. It is closed after its last mapping, because a job
    /// may have more objects than descriptors.
    fn open_object(&mut self, id: &'a ObjectId, process: &mut Target<'_>) -> Result<Arc<File>> {
        let (count, file) = self.objects.remove(id).unwrap_or_default();
        let file = file.map_or_else(|| self.create_object(id, process), Ok)?;
        if count > 1 {
            self.objects
                .insert(id, (count - 1, Some(Arc::clone(&file))));
        }
        Ok(file)
    }

    fn create_object(&mut self, id: &ObjectId, process: &mut Target<'_>) -> Result<Arc<File>> {
        const NAME_BYTES_MAX: usize = 200;
        let (path, addresses) = (Path::new(&id.name), &self.index.objects[id]);
        let name = procfs::strip_deleted(path).unwrap_or(path).file_name();
        let name = name.map_or(&b"plurix-shared"[..], |it| it.as_encoded_bytes());
        let name = name.strip_prefix(b"memfd:").unwrap_or(name);
        let file = memfd_create(&name[..name.len().min(NAME_BYTES_MAX)], MemfdFlags::CLOEXEC);
        let file = Arc::new(File::from(file.context(ACTION)?));
        file.set_len(addresses.end - addresses.start)
            .context(ACTION)?;
        self.load_file(&file, addresses.start)?;
        let id = id.of_copy(&file).context(ACTION)?;
        self.created.insert(id.clone(), addresses.clone());
        if !id.name.is_empty() {
            process.code.insert(id, Arc::clone(&file));
        }
        Ok(file)
    }

    /// Loads the private pages that the process needs first, and returns the loader of the others.
    fn load_pages(
        &mut self,
        image: &ProcessImage,
        process: &mut Target<'_>,
    ) -> Result<Option<Loader>> {
        let base = self.index.spaces[&image.pid()].0;
        let mut pages = RangeSet::from_iter(relative_to(&self.index.pages, base));
        if let Some(unloaded) = self.unloaded.as_ref().filter(|it| it.base == base) {
            pages = pages.difference(&unloaded.pages);
        }
        let pages = &pages;
        let source = &mut Shifted(self.source, base);
        let (lazy, mut loader) = (image.lazy_mappings(pages), None);
        // Processes that cooperate would wait for all pages in their first system calls anyway.
        if !lazy.is_empty() && self.image.processes.len() == 1 && self.staged.is_empty() {
            let userfault = process.events.userfault(process.pid, 0)?;
            loader = userfault.and_then(|it| Loader::new(it, base, lazy.clone(), pages).ok());
        }
        let eager = match &mut loader {
            Some(loader) => {
                loader.preload(source, &image.pinned_pages())?;
                &pages.difference(&lazy.into_iter().collect())
            }
            None => pages,
        };
        let main = Tracee::main(process.pid);
        let mappings = image.mappings.iter();
        let of_files = mappings.filter(|it| it.is_restored_from_file());
        let of_files: RangeSet = of_files.map(|it| it.range.clone()).collect();
        memory::load(source, eager, |range, bytes| match bytes {
            // Other memory is zero already.
            [] => of_files.within(range).try_for_each(|it| {
                main.write(it.start, &vec![0_u8; (it.end - it.start) as usize][..])
            }),
            _ => main.write(range.start, bytes),
        })?;
        Ok(loader)
    }
}

/// Returns the staging address for an `address` in a pool.
fn translate(staged: &BTreeMap<u64, u64>, address: u64) -> u64 {
    let range = staged.range(..=address).next_back();
    range.map_or(0, |(start, at)| at + (address - start))
}

impl ProcessImage {
    /// Returns the mappings whose stored `pages` are loaded while the program runs.
    fn lazy_mappings(&self, pages: &RangeSet) -> Vec<Range<u64>> {
        let stored = |it: &Mapping| pages.within(it.range.clone()).collect::<RangeSet>().len();
        let is_lazy = |it: &&Mapping| it.is_private_memory() && stored(it) >= LAZY_BYTES_MIN;
        let lazy = self.mappings.iter().filter(is_lazy);
        lazy.map(|it| it.range.clone()).collect()
    }

    /// Returns the pages that the restore modifies, or that the kernel accesses on its own.
    fn pinned_pages(&self) -> RangeSet {
        let addresses = (self.resources.threads.0.iter()).flat_map(Thread::kernel_addresses);
        let pages = addresses.map(|it| whole_pages(it..it + PAGE_BYTES));
        pages.chain([self.executable.vdso.range.clone()]).collect()
    }
}
