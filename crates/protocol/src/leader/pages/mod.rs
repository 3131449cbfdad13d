//! The leader's pages. Each has one entry, found by number in two steps, with all that is known of it, so that a
//! commit finds it together. What it means is told by topic:
//!
//! | file | question |
//! |---|---|
//! | `validation` | Which lines were written after a snapshot? |
//! | `holders` | Who has a copy? |
//! | `frames` | What are the bytes, in memory or on disk? |
//! | `loading` | Which pages are on their way from disk, and for whom? |
//! | `owners` | Which pages have their newest bytes at a station? |
//! | `eviction` | Which page leaves memory? |
//! | `discarding` | Which pages were reset to zeros, and take no memory? |
//! | `freezing` | What does the running checkpoint still need? |
//!
//! Of a page that came with the checkpoint a leader started from, the cut counts as the commit that wrote
//! it.

mod cache_line_writers;
mod copy_on_write;
mod discarding;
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
use std::sync::Arc;

use plurix_wire::redo::RedoBuffer;
use plurix_wire::{CacheLineMask, CommitNumber, PAGE_BYTES, PageBytes, PageNumber, WriteSet};

use super::settings::Settings;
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

/// Index of a member in the leader's table; small, reused after the member left.
pub(crate) type Slot = u16;

const CHUNK_PAGES: usize = 512;

/// What the leader knows of one page.
#[derive(Debug, Clone, Default, Hash)]
struct Entry {
    frame: Frame,
    last_write: LastWrite,
    holders: Holders,
}

/// All pages; chunks exist where something was written or held.
#[derive(Debug, Clone)]
pub(crate) struct PageTable {
    chunks: Vec<Option<Box<[Entry; CHUNK_PAGES]>>>,
    cache_line_writers: CacheLineWriters,
    /// Pages of the heap.
    page_count: u64,
    written: u64,
    /// Images that discards have released since memory was last returned to the system.
    pub(crate) discarded: u64,
    /// The cut of the checkpoint that the leader started from.
    base: CommitNumber,
    disk: OnDisk,
    loading: PendingLoads,
    owners: Owners,
    resident_set: ResidentSet,
    pub(crate) checkpoint: CheckpointPages,
}

impl PageTable {
    /// An empty heap.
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

    /// A heap of which no checkpoint was taken.
    #[cfg(test)]
    pub(crate) fn in_memory(heap_bytes: u64, recent_pages: usize) -> Self {
        let settings = Settings {
            recent_pages,
            ..Settings::new(heap_bytes, super::Durability::Memory)
        };
        Self::new(&settings)
    }

    /// Starts from a checkpoint that holds `pages` and was cut at commit `base`. Returns whether the
    /// heap has all these pages.
    pub(crate) fn start_from(
        &mut self,
        base: CommitNumber,
        pages: impl IntoIterator<Item = PageNumber>,
    ) -> bool {
        assert!(self.chunks.is_empty(), "a heap starts once");
        let stored = &mut self.disk.stored;
        *stored = pages.into_iter().collect();
        (self.base, self.written) = (base, stored.len());
        u32::try_from(self.page_count).map_or(true, |limit| {
            stored.iter_from(PageNumber(limit)).next().is_none()
        })
    }

    /// Whether the heap has this page.
    pub(crate) fn contains(&self, page: PageNumber) -> bool {
        u64::from(page.0) < self.page_count
    }

    /// Pages that were ever written.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// What is known of `page`, if anything of its chunk was ever written or held.
    fn get(&self, page: PageNumber) -> Option<&Entry> {
        let (chunk, index) = position(page);
        Some(&self.chunks.get(chunk)?.as_ref()?[index])
    }

    /// The entry of `page`, made if need be; the caller has checked that the heap contains it.
    fn entry(&mut self, page: PageNumber) -> &mut Entry {
        assert!(self.contains(page), "page beyond the heap");
        let (chunk, index) = position(page);
        if chunk >= self.chunks.len() {
            self.chunks.resize_with(chunk + 1, || None);
        }
        let (disk, base) = (&self.disk, self.base);
        let chunk = self.chunks[chunk].get_or_insert_with(|| {
            Box::new(std::array::from_fn(|index| {
                let page = page_at(chunk * CHUNK_PAGES + index);
                Entry {
                    last_write: disk.initial_write(page, base),
                    ..Entry::default()
                }
            }))
        });
        &mut chunk[index]
    }

    fn last_write(&self, page: PageNumber) -> LastWrite {
        match self.get(page) {
            Some(entry) => entry.last_write,
            None => self.disk.initial_write(page, self.base),
        }
    }

    /// Makes `writes` the newest bytes, as commit `number`; its pages are not on disk. `undo` receives, for each section, the
    /// page's previous version (u64, little-endian) and then the bytes that were there.
    pub(crate) fn apply(&mut self, number: CommitNumber, writes: &WriteSet, undo: &mut Vec<u8>) {
        for section in writes.sections() {
            let page = section.page();
            let (lines, is_fresh) = self.track_cache_lines(page);
            if self.entry(page).frame.bytes.is_none() {
                self.touch(page);
            }
            self.preserve_for_checkpoint(page);
            let Entry {
                frame, last_write, ..
            } = self.entry(page);
            let previous = std::mem::replace(&mut last_write.number, number);
            assert!(previous < number, "commits must be applied in order");
            undo.extend_from_slice(&previous.0.to_le_bytes());
            let is_new = frame.bytes.is_none();
            let bytes = Arc::make_mut(frame.bytes.get_or_insert_with(zeros));
            for run in section.extents() {
                let at = usize::from(run.offset);
                let bytes = &mut bytes[at..at + run.bytes.len()];
                undo.extend_from_slice(bytes);
                bytes.copy_from_slice(run.bytes);
            }
            self.count_new_page(is_new);
            let baseline = is_fresh.then_some(previous);
            self.cache_line_writers
                .record(lines, baseline, section.cache_lines(), number);
        }
    }

    /// [`apply`](Self::apply) for the replay of a log: keeps no undo, remembers writers by page, and
    /// leaves the bytes of pages that are not in memory to whoever asks for them. Where there is no room for
    /// more of that, `read` has what the checkpoint holds of a page.
    pub(crate) fn replay<E>(
        &mut self,
        number: CommitNumber,
        writes: &WriteSet,
        mut read: impl FnMut(PageNumber) -> Result<Arc<PageBytes>, E>,
    ) -> Result<(), E> {
        for section in writes.sections() {
            let page = section.page();
            // There is no checkpoint under way whose bytes could be lost.
            self.checkpoint.mark_dirty(page);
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

    /// Makes `bytes` the newest ones of `page`, all of which commit `number` wrote; returns those that it
    /// had in memory.
    pub(crate) fn replace(
        &mut self,
        number: CommitNumber,
        page: PageNumber,
        bytes: Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.preserve_for_checkpoint(page);
        self.clear_owner(page);
        let is_loading = self.loading.contains(page);
        let Entry {
            frame, last_write, ..
        } = self.entry(page);
        last_write.number = number;
        let lines = last_write.tracking_slot;
        *frame.is_referenced = true;
        let mut redo = frame.redo;
        let replaced = frame.bytes.replace(bytes);
        let was_absent = replaced.is_none();
        let was_written = !was_absent || !redo.is_empty() || self.disk.stored.contains(page);
        if !is_loading {
            self.disk.redo.release(&mut redo);
            self.entry(page).frame.redo = redo;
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

/// What the pages hold and who holds them; untouched ones say nothing.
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

/// A page that nobody has written.
fn zeros() -> Arc<PageBytes> {
    Arc::new([0; PAGE_BYTES])
}

fn position(page: PageNumber) -> (usize, usize) {
    let page = page.0 as usize;
    (page / CHUNK_PAGES, page % CHUNK_PAGES)
}

/// The page at a place in the table.
fn page_at(index: usize) -> PageNumber {
    PageNumber(index as u32)
}
