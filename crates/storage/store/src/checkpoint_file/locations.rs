//! In-memory index that maps each page to its latest version in a chain of checkpoint files.

use std::collections::BTreeMap;

use plurix_wire::{CheckpointId, PageNumber};

use super::format::{Blob, ENTRY_BYTES, Entry};

const CHUNK_PAGES: usize = 512;

/// Where a page is stored.
#[derive(Debug, Clone, Copy, Default)]
struct Location {
    /// Zero if the page is not stored.
    file_id: CheckpointId,
    blob: Blob,
}

/// The location of every stored page, and the amount of live data in each checkpoint file.
#[derive(Debug, Default)]
pub(crate) struct Locations {
    chunks: Vec<Option<Box<[Location; CHUNK_PAGES]>>>,
    live: BTreeMap<CheckpointId, LiveData>,
}

/// Number and total size of the live pages in one checkpoint file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LiveData {
    pub(crate) pages: u64,
    /// Includes the index entries of the pages.
    pub(crate) bytes: u64,
}

fn bytes_of(blob: Blob) -> u64 {
    u64::from(blob.length) + ENTRY_BYTES as u64
}

impl Locations {
    /// Returns the file id and index entry of `page`, if the page is stored.
    pub(crate) fn get(&self, page: PageNumber) -> Option<(CheckpointId, Entry)> {
        let (chunk, index) = position(page);
        let Location { file_id, blob } = self.chunks.get(chunk)?.as_ref()?[index];
        (file_id != CheckpointId(0)).then_some((file_id, Entry { page, blob }))
    }

    /// Records that the latest version of the page in `entry` is in file `file_id`.
    pub(crate) fn set(&mut self, file_id: CheckpointId, entry: &Entry) {
        let Entry { page, blob } = *entry;
        let before = std::mem::replace(self.slot_mut(page), Location { file_id, blob });
        if before.file_id != CheckpointId(0) {
            let live = self.live.get_mut(&before.file_id);
            let live = live.expect("the file holds this live page");
            live.pages -= 1;
            live.bytes -= bytes_of(before.blob);
            if live.pages == 0 {
                self.live.remove(&before.file_id);
            }
        }
        let live = self.live.entry(file_id).or_default();
        live.pages += 1;
        live.bytes += bytes_of(blob);
    }

    /// Like [`set`](Self::set), but only for pages that have no location yet. Updates the live
    /// counts once per call, because a large heap has many entries.
    pub(crate) fn add_older(&mut self, file_id: CheckpointId, entries: &[Entry]) {
        let (mut added, mut bytes) = (0, 0);
        for entry in entries {
            let slot = self.slot_mut(entry.page);
            if slot.file_id == CheckpointId(0) {
                (slot.file_id, slot.blob) = (file_id, entry.blob);
                added += 1;
                bytes += bytes_of(entry.blob);
            }
        }
        if added > 0 {
            let live = self.live.entry(file_id).or_default();
            live.pages += added;
            live.bytes += bytes;
        }
    }

    fn slot_mut(&mut self, page: PageNumber) -> &mut Location {
        let (chunk, index) = position(page);
        if chunk >= self.chunks.len() {
            self.chunks.resize_with(chunk + 1, || None);
        }
        let chunk =
            self.chunks[chunk].get_or_insert_with(|| Box::new([Location::default(); CHUNK_PAGES]));
        &mut chunk[index]
    }

    /// Returns the amount of live data in a file.
    pub(crate) fn live_in(&self, file_id: CheckpointId) -> LiveData {
        self.live.get(&file_id).copied().unwrap_or_default()
    }

    /// Returns the number of stored pages.
    pub(crate) fn len(&self) -> u64 {
        self.live.values().map(|live| live.pages).sum()
    }

    /// Returns the numbers of all stored pages in ascending order.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageNumber> {
        let chunks = self.chunks.iter().enumerate();
        chunks.flat_map(|(chunk_index, chunk)| {
            let pages = chunk.iter().flat_map(|chunk| chunk.iter()).enumerate();
            pages
                .filter(|(_, location)| location.file_id != CheckpointId(0))
                .map(move |(index, _)| PageNumber((chunk_index * CHUNK_PAGES + index) as u32))
        })
    }

    /// Returns the ids of the files that have live pages, in ascending order.
    pub(crate) fn file_ids(&self) -> impl Iterator<Item = CheckpointId> {
        self.live.keys().copied()
    }
}

fn position(page: PageNumber) -> (usize, usize) {
    let page = page.0 as usize;
    (page / CHUNK_PAGES, page % CHUNK_PAGES)
}
