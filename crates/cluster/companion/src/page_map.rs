//! Maps the addresses of a process to the page numbers of its checkpoints.
//!
//! Page numbers have 32 bits, so they are assigned to aligned *chunks* of 2 MiB when those are
//! first used. The first chunks hold the table itself.
//!
//! While the chunks are *pinned* for a [fallback](crate::fallback), changed pages are stored in a
//! second set of chunks, the *overlay*.
//!
//! **Invariant**: if an address has a digest, its page number has those contents in the checkpoint
//! that is being uploaded, or else in the latest one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use plurix::checkpoint::{CheckpointStore, Extent};
use plurix::envelope::Format;
use plurix_checkpointer::{Digests, Error, PAGE_BYTES, PageSource, RangeSet, Result};
use serde::{Deserialize, Serialize};

use crate::{WorkerError, host_error};

const CHUNK_PAGES: u32 = 512;
const CHUNK_BYTES: u64 = CHUNK_PAGES as u64 * PAGE_BYTES;
/// Number of chunks for the table, which suffices for 2 TiB of memory.
const TABLE_CHUNKS: u32 = 4;
/// The address of the table. It is above the addresses of a process and of its unnamed files.
pub(crate) const TABLE: u64 = 1 << 63;
/// The address of the encoded state that a checkpoint has in addition to the program's pages.
pub(crate) const STATE: u64 = TABLE + TABLE_CHUNKS as u64 * CHUNK_BYTES;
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
    fn from((addresses, overlay): Table) -> Self {
        let entries = || addresses.iter().zip(0..);
        let chunks = entries().filter_map(|(address, chunk)| Some(((*address)?, chunk)));
        let free = entries().filter(|it| it.0.is_none()).map(|it| it.1);
        Self {
            chunks: chunks.collect(),
            free: free.collect(),
            addresses,
            overlay,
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
    chunks.map(move |it| range.start.max(it * size)..range.end.min((it + 1) * size))
}

impl PageMap {
    /// Converts `pages` and their concatenated `bytes`, which are empty for zeros. Assigns page
    /// numbers below `capacity` where necessary, and omits the pages that are stored already.
    pub(crate) fn extents(
        &mut self,
        pages: &RangeSet,
        mut bytes: Bytes,
        capacity: u32,
    ) -> Result<Vec<Extent>> {
        let mut extents = Vec::new();
        for part in pages.iter().flat_map(|it| split(it, CHUNK_BYTES)) {
            let contents = bytes.split_to(bytes.len().min((part.end - part.start) as usize));
            let offset = |address: u64| contents.len().min((address - part.start) as usize);
            let mut changed = RangeSet::from(part.clone());
            match contents.is_empty() {
                true => self.digests.remove(&changed),
                false => changed = self.record(part.clone(), &contents),
            }
            for range in changed.iter() {
                let contents = contents.slice(offset(range.start)..offset(range.end));
                extents.extend(self.assign(range, capacity)?.map(|it| (it, contents)));
            }
        }
        Ok(extents)
    }

    /// Records the digests of the pages in `range`, whose `contents` are empty for zeros. Returns
    /// the pages that have changed.
    fn record(&mut self, range: Range<u64>, contents: &[u8]) -> RangeSet {
        let zeros = std::iter::repeat(&[0; PAGE_BYTES as usize][..]);
        let contents = contents.chunks(PAGE_BYTES as usize).chain(zeros);
        let pages = range.step_by(PAGE_BYTES as usize).zip(contents);
        let changed = pages.filter(|(at, page)| *at >= TABLE || self.digests.update(*at, page));
        changed.map(|(at, _)| at..at + PAGE_BYTES).collect()
    }

    /// Returns the page numbers for new contents of addresses within one chunk.
    fn assign(&mut self, part: Range<u64>, capacity: u32) -> Result<Option<Range<u32>>> {
        let mut layer = 0;
        if let Some(overlay) = &mut self.overlay
            && !(TABLE..STATE).contains(&part.start)
        {
            overlay.insert(part.clone());
            layer = OVERLAY;
        }
        self.chunk((part.start / CHUNK_BYTES) | layer, capacity)?;
        Ok(self.numbers(part, layer))
    }

    /// Returns the number of the chunk at `address`, and assigns one if necessary.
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

    fn insert(&mut self, address: u64, chunk: u32) {
        let length = self.addresses.len().max(chunk as usize + 1);
        self.addresses.resize(length, None);
        self.addresses[chunk as usize] = Some(address);
        self.chunks.insert(address, chunk);
    }

    /// Assigns page numbers to `pages` of the program, so that another station can upload them.
    /// Pass its result to [`on_delegated`](Self::on_delegated).
    pub(crate) fn delegate(&mut self, pages: RangeSet, capacity: u32) -> Result<Assignment> {
        let layer = self.overlay.as_ref().map_or(0, |_| OVERLAY);
        let parts = pages.iter().flat_map(|it| split(it, CHUNK_BYTES));
        let mut addresses = Vec::from_iter(parts.map(|it| it.start / CHUNK_BYTES));
        addresses.dedup();
        let number = |it| Ok((it, self.chunk(it | layer, capacity)?));
        Ok(Assignment {
            chunks: addresses.into_iter().map(number).collect::<Result<_>>()?,
            digests: self.digests.split_off(&pages),
            pages,
        })
    }

    /// Adds an assignment to the map of the station that uploads it, and returns its pages.
    pub(crate) fn accept(&mut self, assignment: Assignment) -> RangeSet {
        (assignment.chunks.iter()).for_each(|it| self.insert(it.0, it.1));
        self.digests.merge(assignment.digests);
        assignment.pages
    }

    /// Records the `digests` of delegated pages, of which the `changed` ones have been uploaded.
    pub(crate) fn on_delegated(&mut self, changed: &RangeSet, digests: Digests) {
        (self.overlay.iter_mut()).for_each(|it| *it = it.union(changed));
        self.digests.merge(digests);
    }

    /// Returns the page numbers of addresses within one chunk. `layer` is zero or [`OVERLAY`].
    fn numbers(&self, part: Range<u64>, layer: u64) -> Option<Range<u32>> {
        let chunk = self.chunks.get(&((part.start / CHUNK_BYTES) | layer))?;
        let first = chunk * CHUNK_PAGES + (part.start % CHUNK_BYTES / PAGE_BYTES) as u32;
        Some(first..first + ((part.end - part.start) / PAGE_BYTES) as u32)
    }

    /// Returns the page numbers that hold `range`, in no particular order.
    fn locate(&self, range: Range<u64>) -> Option<Vec<Range<u32>>> {
        let above = self.overlay.iter().flat_map(|it| it.within(range.clone()));
        let above = above.collect();
        let below = RangeSet::from(range).difference(&above);
        let layers = [(below, 0), (above, OVERLAY)];
        let numbers = layers.iter().flat_map(|(pages, layer)| {
            let parts = pages.iter().flat_map(|it| split(it, CHUNK_BYTES));
            parts.map(|it| self.numbers(it, *layer))
        });
        numbers.collect()
    }

    /// Splits `numbers` by chunk. Each part comes with its addresses, unless its chunk is free.
    pub(crate) fn addresses(
        &self,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = (Range<u32>, Option<Range<u64>>)> {
        split(numbers.start.into()..numbers.end.into(), CHUNK_PAGES.into()).map(|part| {
            let part = part.start as u32..part.end as u32;
            let chunk = self.entry(part.start).map(|it| it & !OVERLAY);
            let start =
                chunk.map(|it| it * CHUNK_BYTES + u64::from(part.start % CHUNK_PAGES) * PAGE_BYTES);
            let length = part.len() as u64 * PAGE_BYTES;
            (part, start.map(|it| it..it + length))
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

    /// Frees the overlay, and unpins the other chunks. Returns the addresses that have thereby got
    /// their pinned contents back.
    pub(crate) fn revert(&mut self) -> RangeSet {
        for chunk in self.chunks.split_off(&OVERLAY).into_values() {
            self.addresses[chunk as usize] = None;
            self.free.push(chunk);
            self.obsolete
                .push(chunk * CHUNK_PAGES..(chunk + 1) * CHUNK_PAGES);
        }
        let reverted = self.overlay.take().unwrap_or_default();
        self.digests.remove(&reverted);
        reverted
    }

    /// Frees the chunks that have none of the `needed` pages of the program.
    pub(crate) fn retain(&mut self, needed: &RangeSet) {
        self.digests.retain(needed);
        self.chunks.retain(|address, chunk| {
            let start = (address & !OVERLAY) * CHUNK_BYTES;
            let is_used = (self.overlay.is_some() && address & OVERLAY == 0)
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

/// The pages of the latest checkpoint, by address.
pub(crate) struct Source<'a> {
    pub(crate) store: &'a mut CheckpointStore,
    pub(crate) map: &'a mut PageMap,
}

impl Source<'_> {
    /// Reads a value that [`encode`] has produced.
    pub(crate) fn decode<T: serde::de::DeserializeOwned>(&mut self, address: u64) -> Result<T> {
        let mut bytes = self.read(address..address + PAGE_BYTES)?;
        // The length is meaningful only in this version of the format.
        let length = u64::from_le_bytes(FORMAT.decode(&bytes)?);
        bytes.extend(self.read(address + PAGE_BYTES..address + length)?);
        Ok(FORMAT.decode::<(Length, T)>(&bytes)?.1)
    }

    fn read(&mut self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let mut missing = bytes.len() as u64;
        if missing > 0 {
            self.request(range.clone())?;
        }
        while missing > 0 {
            for (part, contents) in self.receive(&[])? {
                bytes[(part.start - range.start) as usize..][..contents.len()]
                    .copy_from_slice(&contents);
                missing -= part.end - part.start;
            }
        }
        Ok(bytes)
    }
}

impl PageSource for Source<'_> {
    fn request(&mut self, range: Range<u64>) -> Result<()> {
        let lost = || host_error(WorkerError::Lost("a page of the checkpoint"));
        for numbers in self.map.locate(range).ok_or_else(lost)? {
            self.store.request(&numbers);
        }
        Ok(())
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let extents = self.store.receive(wake).map_err(host_error)?;
        // Each request lies within one chunk, and so does each reply.
        let locate = |(numbers, bytes)| Some((self.map.addresses(numbers).next()?.1?, bytes));
        let pages: Vec<(_, Bytes)> = extents.into_iter().filter_map(locate).collect();
        for (range, bytes) in &pages {
            self.map.record(range.clone(), bytes);
        }
        Ok(pages)
    }
}

/// The format of the page map and of the state, which includes the image and the inventory. Raise
/// the version when any of their types changes.
const FORMAT: Format = Format::new("process checkpoint", 14);
/// Precedes an encoded value: the size of its pages in bytes, in little-endian order.
type Length = [u8; 8];

/// Encodes `value` as whole pages at `address`.
pub(crate) fn encode(value: &impl Serialize, address: u64) -> Result<(RangeSet, Bytes)> {
    let mut bytes = FORMAT.encode(&(Length::default(), value))?;
    let length = (bytes.len() as u64).next_multiple_of(PAGE_BYTES);
    if address == TABLE && length > STATE - TABLE {
        let text = "uses more than 2 TiB of memory";
        return Err(Error::Unsupported(text.to_owned()));
    }
    bytes.resize(length as usize, 0);
    let header = FORMAT.wrap(&length.to_le_bytes());
    bytes[..header.len()].copy_from_slice(&header);
    Ok(((address..address + length).into(), bytes.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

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
