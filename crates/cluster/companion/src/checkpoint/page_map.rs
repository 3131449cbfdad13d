//! Maps the addresses of a process to the page numbers of its checkpoints.
//!
//! Page numbers have 32 bits, so they are assigned to aligned *chunks* of 2 MiB when those are
//! first used. The first chunks hold the table itself.
//!
//! While the chunks are *pinned* for a [fallback](super::restore_fallback), changed pages are
//! stored in a second set of chunks, the *overlay*.
//!
//! **Invariant**: if an address has a digest, its page number has those contents in the checkpoint
//! that is being uploaded, or else in the latest one.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use plurix::checkpoint::Extent;
use plurix_checkpointer::{Digests, Error, PAGE_BYTES, RangeSet, Result};
use serde::{Deserialize, Serialize};

const CHUNK_PAGES: u32 = 512;
const CHUNK_BYTES: u64 = CHUNK_PAGES as u64 * PAGE_BYTES;
/// Number of chunks for the table, which suffices for 2 TiB of memory.
const TABLE_CHUNKS: u32 = 4;
/// The address of the table. It is above the addresses of a process and of its unnamed files.
pub(crate) const TABLE: u64 = 1 << 63;
/// The address of the encoded state that a checkpoint has in addition to the program's pages.
pub(crate) const STATE: u64 = TABLE + TABLE_CHUNKS as u64 * CHUNK_BYTES;
/// The layer of the chunks that are not in the overlay.
const BASE: u64 = 0;
/// Marks the entry of a chunk of the overlay.
const OVERLAY: u64 = 1 << 62;
/// Maximum number of ranges in the overlay, which are stored in the table.
const OVERLAY_RANGES_MAX: usize = 100_000;

/// The address of each chunk of page numbers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(from = "Table")]
pub(crate) struct PageMap {
    /// Addresses in units of chunks, or `None` for a free chunk.
    addresses: Vec<Option<u64>>,
    /// The addresses of the pages in the overlay, if the other chunks are pinned.
    overlay: Option<RangeSet>,
    /// The inverse of `addresses`.
    #[serde(skip)]
    chunks: BTreeMap<u64, u32>,
    #[serde(skip)]
    free: Vec<u32>,
    /// The page numbers of freed chunks that the page servers still store.
    #[serde(skip)]
    pub(crate) obsolete: Vec<Range<u32>>,
    #[serde(skip)]
    pub(crate) digests: Digests,
}

/// What another station needs to upload some pages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) pages: RangeSet,
    /// The address of each of their chunks, in units of chunks, with its number.
    chunks: Vec<(u64, u32)>,
    digests: Digests,
}

/// The stored fields of a [`PageMap`].
type Table = (Vec<Option<u64>>, Option<RangeSet>);

impl From<Table> for PageMap {
    /// Rebuilds a page map from its stored fields. `addresses` has the address of each chunk of
    /// page numbers, or `None` for a free chunk; the reverse index and the free list are derived
    /// from it.
    fn from((addresses, overlay): Table) -> Self {
        let mut chunks = BTreeMap::new();
        let mut free = Vec::new();
        for (chunk, address) in (0..).zip(&addresses) {
            if let Some(address) = address {
                chunks.insert(*address, chunk);
            } else {
                free.push(chunk);
            }
        }
        Self {
            addresses,
            overlay,
            chunks,
            free,
            obsolete: Vec::new(),
            digests: Digests::default(),
        }
    }
}

impl Default for PageMap {
    fn default() -> Self {
        let table = (TABLE / CHUNK_BYTES..STATE / CHUNK_BYTES).map(Some);
        (table.collect(), None).into()
    }
}

/// Splits `range` at multiples of `size`.
fn split(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let chunks = range.start / size..range.end.div_ceil(size);
    chunks.map(move |chunk| range.start.max(chunk * size)..range.end.min((chunk + 1) * size))
}

impl PageMap {
    /// Converts the contents of the addresses `pages` to *extents* for the upload: ranges of a
    /// checkpoint's page numbers, with their bytes. Omits the pages whose digests show that they
    /// are stored already, and assigns new page numbers below `capacity` where necessary.
    ///
    /// `bytes` has the concatenated contents of `pages`, or is empty to overwrite them with zeros.
    pub(crate) fn extents(
        &mut self,
        pages: &RangeSet,
        mut bytes: Bytes,
        capacity: u32,
    ) -> Result<Vec<Extent>> {
        let mut extents = Vec::new();
        // Page numbers are contiguous only within a chunk, so handle one chunk at a time.
        for part in pages.iter().flat_map(|range| split(range, CHUNK_BYTES)) {
            let contents = bytes.split_to(bytes.len().min((part.end - part.start) as usize));
            let changed = if contents.is_empty() {
                // Zeros are always sent, and invalidate the digests of the former contents.
                let zeros = RangeSet::from(part.clone());
                self.digests.remove(&zeros);
                zeros
            } else {
                self.record_digests(part.clone(), &contents)
            };

            // The `min` keeps every slice of empty `contents` empty.
            let offset = |address: u64| contents.len().min((address - part.start) as usize);
            for range in changed.iter() {
                let contents = contents.slice(offset(range.start)..offset(range.end));
                if let Some(numbers) = self.assign(range, capacity)? {
                    extents.push((numbers, contents));
                }
            }
        }
        Ok(extents)
    }

    /// Hashes the `contents` of the pages at the addresses `range`, stores the digests, and returns
    /// the pages whose digests have changed. Empty `contents` stand for zeros.
    pub(super) fn record_digests(&mut self, range: Range<u64>, contents: &[u8]) -> RangeSet {
        let zeros = std::iter::repeat(&[0; PAGE_BYTES as usize][..]);
        let contents = contents.chunks(PAGE_BYTES as usize).chain(zeros);
        let pages = range.step_by(PAGE_BYTES as usize).zip(contents);
        // Addresses from `TABLE` on hold the checkpoint's metadata, which has no digests and always
        // counts as changed.
        let changed = pages
            .filter(|(address, page)| *address >= TABLE || self.digests.update(*address, page));
        changed
            .map(|(address, _)| address..address + PAGE_BYTES)
            .collect()
    }

    /// Returns the page numbers under which a checkpoint stores new contents of the addresses
    /// `part`, which lie within one chunk. Allocates the chunk below `capacity` if it is new.
    ///
    /// While an older checkpoint is retained, its chunks must not change, so the new contents go to
    /// a second layer of chunks, the *overlay*.
    fn assign(&mut self, part: Range<u64>, capacity: u32) -> Result<Option<Range<u32>>> {
        let mut layer = BASE;
        // The map's own table never moves, because a restore must find it without a map.
        if let Some(overlay) = &mut self.overlay
            && !(TABLE..STATE).contains(&part.start)
        {
            overlay.insert(part.clone());
            layer = OVERLAY;
        }
        self.chunk((part.start / CHUNK_BYTES) | layer, capacity)?;
        Ok(self.numbers(part, layer))
    }

    /// Returns the index of the *chunk*, a block of `CHUNK_PAGES` page numbers, that stores the
    /// memory at `address`, which is in units of chunks. If there is none, assigns a free or a new
    /// one. Fails if its page numbers would not fit below `capacity`.
    fn chunk(&mut self, address: u64, capacity: u32) -> Result<u32> {
        if let Some(chunk) = self.chunks.get(&address) {
            return Ok(*chunk);
        }
        let chunk = self.free.pop().unwrap_or(self.addresses.len() as u32);
        if chunk >= capacity / CHUNK_PAGES {
            let text = "uses more memory than the heap has; raise the page server's heap-bytes, as \
                        in 'plurix run --server-option heap-bytes=4TiB'";
            return Err(Error::Unsupported(text.to_owned()));
        }
        self.insert(address, chunk);
        Ok(chunk)
    }

    /// Records that the page numbers of `chunk` hold the chunk at `address`.
    fn insert(&mut self, address: u64, chunk: u32) {
        let length = self.addresses.len().max(chunk as usize + 1);
        self.addresses.resize(length, None);
        self.addresses[chunk as usize] = Some(address);
        self.chunks.insert(address, chunk);
    }

    /// Returns what another station needs to upload the program's `pages` for a checkpoint: their
    /// page numbers, which are assigned below `capacity` if necessary, and their previous digests.
    /// The digests leave this map until [`on_delegated`](Self::on_delegated) returns them.
    pub(crate) fn delegate(&mut self, pages: RangeSet, capacity: u32) -> Result<Assignment> {
        // While an older checkpoint is retained, new contents go to a separate layer of chunks.
        let layer = if self.overlay.is_some() {
            OVERLAY
        } else {
            BASE
        };
        // Page numbers are assigned in whole chunks, so find the chunks that the pages touch.
        let parts = pages.iter().flat_map(|range| split(range, CHUNK_BYTES));
        let mut addresses = Vec::from_iter(parts.map(|range| range.start / CHUNK_BYTES));
        addresses.dedup();
        let mut chunks = Vec::new();
        for address in addresses {
            chunks.push((address, self.chunk(address | layer, capacity)?));
        }
        Ok(Assignment {
            chunks,
            digests: self.digests.split_off(&pages),
            pages,
        })
    }

    /// Adds an assignment to the map of the station that uploads it, and returns its pages.
    pub(crate) fn accept(&mut self, assignment: Assignment) -> RangeSet {
        for (address, chunk) in assignment.chunks {
            self.insert(address, chunk);
        }
        self.digests.merge(assignment.digests);
        assignment.pages
    }

    /// Records the `digests` of delegated pages, of which the `changed` ones have been uploaded.
    pub(crate) fn on_delegated(&mut self, changed: &RangeSet, digests: Digests) {
        if let Some(overlay) = &mut self.overlay {
            *overlay = overlay.union(changed);
        }
        self.digests.merge(digests);
    }

    /// Returns the page numbers of addresses within one chunk. `layer` is [`BASE`] or [`OVERLAY`].
    fn numbers(&self, part: Range<u64>, layer: u64) -> Option<Range<u32>> {
        let chunk = self.chunks.get(&((part.start / CHUNK_BYTES) | layer))?;
        let first = chunk * CHUNK_PAGES + (part.start % CHUNK_BYTES / PAGE_BYTES) as u32;
        Some(first..first + ((part.end - part.start) / PAGE_BYTES) as u32)
    }

    /// Translates the addresses in `range` to the page numbers under which the checkpoint stores
    /// them, in no particular order. Returns `None` if some address has no page number.
    pub(super) fn locate(&self, range: Range<u64>) -> Option<Vec<Range<u32>>> {
        // Pages that have changed while an older checkpoint is retained are in a second layer, the
        // overlay.
        let in_overlay = match &self.overlay {
            Some(overlay) => overlay.within(range.clone()).collect(),
            None => RangeSet::default(),
        };
        let in_base = RangeSet::from(range).difference(&in_overlay);
        let mut numbers = Vec::new();
        for (pages, layer) in [(in_base, BASE), (in_overlay, OVERLAY)] {
            for part in pages.iter().flat_map(|range| split(range, CHUNK_BYTES)) {
                numbers.push(self.numbers(part, layer)?);
            }
        }
        Some(numbers)
    }

    /// Translates a checkpoint's page `numbers` back to addresses. Only the numbers within one
    /// chunk of `CHUNK_PAGES` have contiguous addresses, so this yields one part per chunk, with
    /// `None` as the addresses of a free chunk.
    pub(crate) fn addresses(
        &self,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = (Range<u32>, Option<Range<u64>>)> {
        split(numbers.start.into()..numbers.end.into(), CHUNK_PAGES.into()).map(|part| {
            let part = part.start as u32..part.end as u32;
            let addresses = self.entry(part.start).map(|entry| {
                // An entry is an address in units of chunks, plus a flag for its layer.
                let chunk_start = (entry & !OVERLAY) * CHUNK_BYTES;
                let start = chunk_start + u64::from(part.start % CHUNK_PAGES) * PAGE_BYTES;
                start..start + part.len() as u64 * PAGE_BYTES
            });
            (part, addresses)
        })
    }

    /// Returns the entry of the chunk of page `number`, unless that chunk is free.
    fn entry(&self, number: u32) -> Option<u64> {
        *self.addresses.get((number / CHUNK_PAGES) as usize)?
    }

    /// Returns whether the chunk of page `number` is free.
    pub(crate) fn is_free(&self, number: u32) -> bool {
        self.entry(number).is_none()
    }

    /// Returns whether page `number` belongs to the fallback, and therefore cannot be rewritten.
    pub(crate) fn is_pinned(&self, number: u32) -> bool {
        self.overlay.is_some() && self.entry(number).is_some_and(|it| it & OVERLAY == 0)
    }

    /// Pins the current pages. Returns `false` instead if older ones are pinned.
    pub(crate) fn pin(&mut self) -> bool {
        let is_new = self.overlay.is_none();
        self.overlay.get_or_insert_default();
        is_new
    }

    /// Returns whether the overlay cannot grow, given that page numbers end at `capacity`.
    pub(crate) fn is_full(&self, capacity: u32) -> bool {
        self.chunks.len() >= (capacity / CHUNK_PAGES) as usize
            || self.overlay.iter().flat_map(RangeSet::iter).count() > OVERLAY_RANGES_MAX
    }

    /// Reverts the map to the older checkpoint that it has retained, by freeing the *overlay*: the
    /// chunks of page numbers that hold all later changes. Returns the addresses that thereby have
    /// their older contents again.
    pub(crate) fn revert(&mut self) -> RangeSet {
        // `OVERLAY` is the highest bit of a key, so the overlay's chunks sort last.
        for chunk in self.chunks.split_off(&OVERLAY).into_values() {
            self.addresses[chunk as usize] = None;
            self.free.push(chunk);
            // The page servers still store these pages, until a checkpoint zeros them.
            self.obsolete
                .push(chunk * CHUNK_PAGES..(chunk + 1) * CHUNK_PAGES);
        }
        let reverted = self.overlay.take().unwrap_or_default();
        self.digests.remove(&reverted);
        reverted
    }

    /// Frees the chunks of page numbers that hold none of the `needed` addresses of the program,
    /// and forgets the digests of all other addresses. The chunks of a retained older checkpoint
    /// (`is_pinned`), and those of the metadata from `TABLE` on, always remain.
    pub(crate) fn retain(&mut self, needed: &RangeSet) {
        self.digests.retain(needed);
        self.chunks.retain(|address, chunk| {
            let start = (address & !OVERLAY) * CHUNK_BYTES;
            let is_pinned = self.overlay.is_some() && address & OVERLAY == 0;
            let is_used = is_pinned
                || start >= TABLE
                || needed.within(start..start + CHUNK_BYTES).next().is_some();
            if !is_used {
                self.addresses[*chunk as usize] = None;
                self.free.push(*chunk);
            }
            is_used
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::page_source::FORMAT;

    /// Stores pages that are filled with `values`, and returns how many were uploaded.
    fn write(map: &mut PageMap, store: &mut BTreeMap<u32, u8>, values: [u8; 3]) -> usize {
        let bytes = values.map(|it| [it; PAGE_BYTES as usize]).concat();
        let extents = map.extents(&(0..3 * PAGE_BYTES).into(), bytes.into(), u32::MAX);
        let pages = (extents.unwrap().into_iter())
            .flat_map(|(numbers, bytes)| numbers.zip(bytes.into_iter().step_by(4096)));
        pages
            .map(|it| store.insert(it.0, it.1))
            .fold(0, |count, _| count + 1)
    }

    fn read(map: &PageMap, store: &BTreeMap<u32, u8>) -> [u8; 3] {
        let map: PageMap = FORMAT.decode(&FORMAT.encode(map).unwrap()).unwrap();
        let numbers = |page: u64| map.locate(page * PAGE_BYTES..(page + 1) * PAGE_BYTES);
        [0, 1, 2].map(|it| store[&numbers(it).unwrap()[0].start])
    }

    #[test]
    fn only_changed_pages_are_stored_and_pinned_pages_remain() {
        let (map, store) = &mut Default::default();
        assert_eq!(write(map, store, [1, 2, 3]), 3);
        assert!(map.pin() && !map.pin());
        assert_eq!(write(map, store, [1, 4, 3]), 1);
        assert_eq!(read(map, store), [1, 4, 3]);
        assert_eq!(map.revert(), (PAGE_BYTES..2 * PAGE_BYTES).into());
        assert_eq!(read(map, store), [1, 2, 3]);
        assert_eq!(write(map, store, [1, 4, 5]), 2);
        assert_eq!(read(map, store), [1, 4, 5]);
        map.retain(&RangeSet::default());
        assert_eq!(write(map, store, [1, 4, 5]), 3);
    }

    #[test]
    fn another_station_stores_only_the_changed_pages_of_an_assignment() {
        let (map, store): &mut (PageMap, _) = &mut Default::default();
        write(map, store, [1, 2, 3]);
        map.pin();
        let mut other = PageMap::default();
        let pages = other.accept(map.delegate((0..3 * PAGE_BYTES).into(), u32::MAX).unwrap());
        assert_eq!(write(&mut other, store, [1, 4, 3]), 1);
        let changed = (PAGE_BYTES..2 * PAGE_BYTES).into();
        map.on_delegated(&changed, other.digests.split_off(&pages));
        assert_eq!(read(map, store), [1, 4, 3]);
        assert_eq!(write(map, store, [1, 4, 3]), 0);
        map.revert();
        assert_eq!(read(map, store), [1, 2, 3]);
    }

    #[test]
    fn chunks_are_assigned_on_demand_and_reused() {
        let (mut map, capacity) = (PageMap::default(), (TABLE_CHUNKS + 2) * CHUNK_PAGES);
        let pages = |chunk: u64| {
            RangeSet::from(chunk * CHUNK_BYTES - PAGE_BYTES..chunk * CHUNK_BYTES + PAGE_BYTES)
        };
        let extents = map.extents(&pages(1 << 20), Bytes::new(), capacity);
        let numbers = extents.unwrap().into_iter().map(|it| it.0);
        let addresses = numbers.flat_map(|it| map.addresses(it));
        let addresses: RangeSet = addresses.filter_map(|it| it.1).collect();
        assert_eq!(addresses, pages(1 << 20));
        assert!(map.extents(&pages(7), Bytes::new(), capacity).is_err());
        map.retain(&pages(7));
        assert!(map.extents(&pages(7), Bytes::new(), capacity).is_ok());
    }
}
