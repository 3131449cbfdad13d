//! The leader's page table. It is a two-level table with one entry per page, so that a commit finds
//! all of a page's metadata in one place.
//!
//! | module | responsibility |
//! |---|---|
//! | `validation` | detects cache lines that were written after a snapshot |
//! | `holders` | tracks the stations that cache a page |
//! | `frames` | stores page contents, in memory or on disk |
//! | `loading` | tracks pending page loads and their waiters |
//! | `owners` | tracks pages whose current data is at a station (invalidate mode) |
//! | `eviction` | evicts pages from memory |
//! | `discarded` | resets pages to zeros and frees their memory |
//! | `copy_on_write` | preserves the pages that the checkpoint in progress still needs |
//!
//! A page from the checkpoint that the leader started from counts as written at that checkpoint's
//! position.

mod cache_line_writers;
mod copy_on_write;
mod discarded;
mod eviction;
mod frame_pool;
mod frames;
mod holders;
mod loading;
mod owners;
#[cfg(test)]
mod tests;
mod validation;

use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

use plurix_wire::redo::RedoBuffer;
use plurix_wire::{CacheLineMask, CommitNumber, PAGE_BYTES, PageBytes, PageNumber, WriteSet};

use super::settings::Settings;
use super::slots::Slot;
use crate::page_set::PageSet;
use cache_line_writers::CacheLineWriters;
use copy_on_write::CheckpointPages;
use eviction::ResidentSet;
pub(crate) use frame_pool::FramePool;
use frames::{Frame, OnDisk};
use holders::Holders;
use loading::PendingLoads;
pub(crate) use loading::Waiter;
use owners::Owners;
use validation::LastWrite;

const CHUNK_PAGES: usize = 512;

/// The frame of the pages whose first commit has no data at the leader yet.
static ZEROS: LazyLock<Arc<PageBytes>> = LazyLock::new(zeros);

/// The contents and metadata of one page.
#[derive(Debug, Clone, Default, Hash)]
struct Entry {
    frame: Frame,
    last_write: LastWrite,
    holders: Holders,
}

/// The table of all pages. A chunk is allocated when one of its pages is first written or held.
#[derive(Debug, Clone)]
pub(crate) struct PageTable {
    chunks: Vec<Option<Box<[Entry; CHUNK_PAGES]>>>,
    cache_line_writers: CacheLineWriters,
    /// Size of the heap in pages.
    page_count: u64,
    written: u64,
    /// Number of frames that discards have released since memory was last returned to the system.
    pub(crate) discarded: u64,
    /// Position of the checkpoint that the leader started from.
    base: CommitNumber,
    disk: OnDisk,
    loading: PendingLoads,
    owners: Owners,
    resident_set: ResidentSet,
    pub(crate) checkpoint: CheckpointPages,
}

impl PageTable {
    /// Creates the page table of an empty heap.
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            chunks: Vec::new(),
            cache_line_writers: CacheLineWriters::new(settings.recent_pages),
            page_count: settings.heap_bytes / PAGE_BYTES as u64,
            written: 0,
            discarded: 0,
            base: CommitNumber(0),
            disk: OnDisk {
                stored: PageSet::default(),
                redo: RedoBuffer::new(settings.redo_bytes_max),
            },
            loading: PendingLoads::default(),
            owners: Owners::default(),
            resident_set: ResidentSet {
                limit: settings.resident_pages_max,
                ..ResidentSet::default()
            },
            checkpoint: CheckpointPages::default(),
        }
    }

    /// Creates the page table of a heap that has no checkpoint.
    #[cfg(test)]
    pub(crate) fn in_memory(heap_bytes: u64, recent_pages: usize) -> Self {
        let settings = Settings {
            recent_pages,
            ..Settings::new(heap_bytes, plurix_wire::Durability::Memory)
        };
        Self::new(&settings)
    }

    /// Initializes the table from the checkpoint at commit `base`, which contains `pages`. Returns
    /// `false` if a page is outside the heap.
    pub(crate) fn start_from(
        &mut self,
        base: CommitNumber,
        pages: impl IntoIterator<Item = PageNumber>,
    ) -> bool {
        assert!(self.chunks.is_empty(), "the page table is already in use");
        let stored = &mut self.disk.stored;
        *stored = pages.into_iter().collect();
        (self.base, self.written) = (base, stored.len());
        u32::try_from(self.page_count).map_or(true, |limit| {
            stored.iter_from(PageNumber(limit)).next().is_none()
        })
    }

    /// Returns whether `page` is within the heap.
    pub(crate) fn contains(&self, page: PageNumber) -> bool {
        u64::from(page.0) < self.page_count
    }

    /// Returns the number of pages that have ever been written.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the entry of `page`, or `None` if its chunk is not allocated.
    fn get(&self, page: PageNumber) -> Option<&Entry> {
        let (chunk, index) = position(page);
        Some(&self.chunks.get(chunk)?.as_ref()?[index])
    }

    /// Returns the entry of `page`, allocating its chunk if necessary. The page must be within the
    /// heap.
    fn entry(&mut self, page: PageNumber) -> &mut Entry {
        assert!(self.contains(page), "page is outside the heap");
        let (chunk, index) = position(page);
        if self.get(page).is_none() {
            self.allocate_chunk(chunk);
        }
        &mut self.chunks[chunk].as_mut().expect("just allocated")[index]
    }

    // Not inlined, because its stack frame is so large that the caller would have to probe it.
    #[cold]
    #[inline(never)]
    fn allocate_chunk(&mut self, chunk: usize) {
        if chunk >= self.chunks.len() {
            self.chunks.resize_with(chunk + 1, || None);
        }
        self.chunks[chunk] = Some(Box::new(std::array::from_fn(|index| {
            let page = page_at(chunk * CHUNK_PAGES + index);
            Entry {
                last_write: self.disk.initial_write(page, self.base),
                ..Entry::default()
            }
        })));
    }

    fn last_write(&self, page: PageNumber) -> LastWrite {
        match self.get(page) {
            Some(entry) => entry.last_write,
            None => self.disk.initial_write(page, self.base),
        }
    }

    /// Applies `writes` as commit `number`. None of the pages may require a disk read.
    ///
    /// For each section, appends the page's previous version (u64, little-endian) and the
    /// overwritten bytes to `undo`.
    pub(crate) fn apply(&mut self, number: CommitNumber, writes: &WriteSet, undo: &mut Vec<u8>) {
        for section in writes.sections() {
            let page = section.page();
            let (previous, bytes) = self.begin_write(number, page, section.cache_lines());
            undo.extend_from_slice(&previous.0.to_le_bytes());
            let bytes = Arc::make_mut(bytes);
            for extent in section.extents() {
                let bytes = &mut bytes[usize::from(extent.offset)..][..extent.bytes.len()];
                undo.extend_from_slice(bytes);
                bytes.copy_from_slice(extent.bytes);
            }
        }
    }

    /// Records that commit `number` writes `lines` of `page`, which must not require a disk read.
    /// Returns the page's previous version and its frame.
    fn begin_write(
        &mut self,
        number: CommitNumber,
        page: PageNumber,
        lines: CacheLineMask,
    ) -> (CommitNumber, &mut Arc<PageBytes>) {
        let (slot, is_fresh) = self.track_cache_lines(page);
        if self.entry(page).frame.bytes.is_none() {
            self.touch(page);
        }
        self.preserve_for_checkpoint(page);
        let entry = self.entry(page);
        let previous = std::mem::replace(&mut entry.last_write.number, number);
        assert!(previous < number, "commits must be applied in order");
        let is_new = entry.frame.bytes.is_none();
        self.count_new_page(is_new);
        let writers = &mut self.cache_line_writers;
        writers.record(slot, is_fresh.then_some(previous), lines, number);
        let frame = &mut self.entry(page).frame;
        (previous, frame.bytes.get_or_insert_with(|| ZEROS.clone()))
    }

    /// Like [`apply`](Self::apply), but for log replay. Records no undo data and tracks versions
    /// only per page.
    ///
    /// Writes to pages that are not in memory are deferred until the page is loaded. If the redo
    /// buffer is full, `read` loads the page from the checkpoint.
    pub(crate) fn replay<E>(
        &mut self,
        number: CommitNumber,
        writes: &WriteSet,
        mut read: impl FnMut(PageNumber) -> Result<Arc<PageBytes>, E>,
    ) -> Result<(), E> {
        for section in writes.sections() {
            let page = section.page();
            // No checkpoint collects pages during replay, so copy-on-write is not needed.
            self.checkpoint.dirty.insert(page);
            let entry = self.entry(page);
            entry.last_write.number = number;
            let mut redo = entry.frame.redo;
            if entry.frame.bytes.is_none() && self.disk.redo.push(&mut redo, &section) {
                let known = std::mem::replace(&mut self.entry(page).frame.redo, redo);
                let is_new = known.is_empty() && !self.disk.stored.contains(page);
                self.written += u64::from(is_new);
                continue;
            }
            self.load_blocking(page, &mut read)?;
            let frame = &mut self.entry(page).frame;
            let is_new = frame.bytes.is_none();
            section.apply(Arc::make_mut(frame.bytes.get_or_insert_with(zeros)));
            self.count_new_page(is_new);
        }
        Ok(())
    }

    /// Replaces all of `page` with `bytes` as commit `number`. Returns the previous frame if it was
    /// in memory.
    pub(crate) fn replace(
        &mut self,
        number: CommitNumber,
        page: PageNumber,
        bytes: Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.preserve_for_checkpoint(page);
        self.owners.pages.remove(&page);
        let entry = self.entry(page);
        entry.last_write.number = number;
        let (lines, frame) = (entry.last_write.tracking_slot, &mut entry.frame);
        *frame.is_referenced = true;
        let replaced = frame.bytes.replace(bytes);
        let was_absent = replaced.is_none();
        let was_written = !was_absent || !frame.redo.is_empty() || self.disk.stored.contains(page);
        if !self.loading.contains(page) {
            self.release_redo(page);
        }
        self.resident_set.count += usize::from(was_absent);
        self.written += u64::from(!was_written);
        if let Some(lines) = lines {
            self.cache_line_writers
                .record(lines, None, CacheLineMask::ALL, number);
        }
        replaced
    }

    fn count_new_page(&mut self, is_new: bool) {
        self.written += u64::from(is_new);
        self.resident_set.count += usize::from(is_new);
    }
}

/// Hashes the pages' contents and holders, skipping untouched entries.
impl Hash for PageTable {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            chunks,
            cache_line_writers,
            page_count: _,
            written: _,
            discarded: _,
            base,
            disk,
            loading,
            owners,
            resident_set: _,
            checkpoint,
        } = self;
        (&disk.stored, base, loading, owners, checkpoint, &disk.redo).hash(state);
        for (at, chunk) in chunks.iter().enumerate() {
            for (index, entry) in chunk.iter().flat_map(|chunk| chunk.iter().enumerate()) {
                if !entry.frame.is_untouched() || !entry.holders.is_empty() {
                    (at, index, entry).hash(state);
                }
            }
        }
        cache_line_writers.hash(state);
    }
}

/// Allocates a zero-filled page frame.
fn zeros() -> Arc<PageBytes> {
    Arc::new([0; PAGE_BYTES])
}

fn position(page: PageNumber) -> (usize, usize) {
    let page = page.0 as usize;
    (page / CHUNK_PAGES, page % CHUNK_PAGES)
}

/// Converts a table index to a page number.
fn page_at(index: usize) -> PageNumber {
    PageNumber(index as u32)
}
