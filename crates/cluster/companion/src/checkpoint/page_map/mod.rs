//! Maps the addresses of a process to the page numbers of its checkpoints.
//!
//! Page numbers have 32 bits, so they are assigned to aligned *chunks* of 2 MiB when those are
//! first used. The first chunks hold the map itself, as a *table*.
//!
//! An address can have a page number in each of two *layers*, the *base* and the *overlay*. A
//! chunk's *key* identifies its addresses and its layer. While an older checkpoint, the
//! [fallback](super::restore_fallback), is *pinned*, the first change to a page moves it to its
//! other layer. The pinned contents stay behind.
//!
//! **Invariant**: a page's pinned contents are in its other layer if it has changed since it was
//! pinned, and otherwise in its current layer. They are never overwritten.
//!
//! A *digest* is the hash of a page's contents, by which unchanged pages are recognized.
//!
//! **Invariant**: if an address has a digest, its page number has those contents in the checkpoint
//! that is being uploaded, or else in the latest one.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use plurix::checkpoint::Extent;
use plurix_checkpointer::{
    Digest, Digests, Error, PAGE_BYTES, PAGES_END, PageHasher, RangeSet, Result,
};
use serde::{Deserialize, Serialize, Serializer};

const CHUNK_PAGES: u32 = 512;
const CHUNK_BYTES: u64 = CHUNK_PAGES as u64 * PAGE_BYTES;
/// Number of chunks for the table, which suffices for 2 TiB of memory.
const MAP_CHUNKS: u32 = 4;
/// The address of the table. It is above the addresses of all pages of the job.
pub(crate) const MAP_ADDRESS: u64 = PAGES_END;
/// The address of the encoded state that a checkpoint has in addition to the program's pages.
pub(crate) const STATE_ADDRESS: u64 = MAP_ADDRESS + MAP_CHUNKS as u64 * CHUNK_BYTES;
/// The layer of the chunks that are not in the overlay.
const BASE: u64 = 0;
/// Marks the key of a chunk of the overlay.
const OVERLAY: u64 = 1 << 62;
/// Maximum number of ranges in the two sets of pages that are stored in the table.
const RANGES_MAX: usize = 100_000;

/// The address of each chunk of page numbers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(from = "Table")]
pub(crate) struct PageMap {
    /// The `chunk_key` of each chunk, or `None` for a free chunk.
    keys: Vec<Option<u64>>,
    /// The pages whose current contents are in the overlay.
    overlay: RangeSet,
    /// The pages that have changed since a checkpoint was pinned, or `None` if none is.
    changed: Option<RangeSet>,
    /// The inverse of `keys`.
    #[serde(skip)]
    chunks_by_key: BTreeMap<u64, u32>,
    #[serde(skip)]
    free_chunks: Vec<u32>,
    /// The page numbers of freed chunks that the page servers still store.
    #[serde(skip)]
    numbers_to_zero: Vec<Range<u32>>,
    /// Only their key is stored.
    #[serde(serialize_with = "serialize_key")]
    pub(crate) digests: Digests,
}

/// What another station needs to upload some pages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) pages: RangeSet,
    /// Those of the pages that must be stored in the overlay.
    overlay: RangeSet,
    /// The key of each of their chunks, with the chunk's index.
    chunks: Vec<(u64, u32)>,
    digests: Digests,
}

/// The stored fields of a [`PageMap`].
type Table = (Vec<Option<u64>>, RangeSet, Option<RangeSet>, PageHasher);

fn serialize_key<S: Serializer>(digests: &Digests, serializer: S) -> Result<S::Ok, S::Error> {
    digests.hasher().serialize(serializer)
}

impl From<Table> for PageMap {
    /// Rebuilds a page map from its stored fields. `keys` has the key of each chunk, or `None` for
    /// a free chunk.
    fn from((keys, overlay, changed, hasher): Table) -> Self {
        let mut chunks_by_key = BTreeMap::new();
        let mut free_chunks = Vec::new();
        for (chunk, key) in (0..).zip(&keys) {
            if let Some(key) = key {
                chunks_by_key.insert(*key, chunk);
            } else {
                free_chunks.push(chunk);
            }
        }
        Self {
            keys,
            overlay,
            changed,
            chunks_by_key,
            free_chunks,
            numbers_to_zero: Vec::new(),
            digests: hasher.into(),
        }
    }
}

impl Default for PageMap {
    fn default() -> Self {
        let table = (MAP_ADDRESS / CHUNK_BYTES..STATE_ADDRESS / CHUNK_BYTES).map(Some);
        let hasher = Digests::default().hasher();
        (table.collect(), RangeSet::default(), None, hasher).into()
    }
}

/// Returns the key of the chunk that stores `address` in `layer`, which is [`BASE`] or [`OVERLAY`].
fn chunk_key(address: u64, layer: u64) -> u64 {
    (address / CHUNK_BYTES) | layer
}

/// Returns the first address that the chunk with this `key` stores.
fn chunk_start(key: u64) -> u64 {
    (key & !OVERLAY) * CHUNK_BYTES
}

/// Returns the page numbers of `addresses`, all of which `chunk` stores.
fn numbers_in_chunk(chunk: u32, addresses: Range<u64>) -> Range<u32> {
    let first = chunk * CHUNK_PAGES + (addresses.start % CHUNK_BYTES / PAGE_BYTES) as u32;
    first..first + ((addresses.end - addresses.start) / PAGE_BYTES) as u32
}

fn is_in_overlay(key: u64) -> bool {
    key & OVERLAY != 0
}

/// Returns the addresses that are in exactly one of two sets.
fn symmetric_difference(one: &RangeSet, other: &RangeSet) -> RangeSet {
    one.difference(other).union(&other.difference(one))
}

/// Splits `pages` into those in the base and those in the overlay, given all of the `overlay`.
fn split_by_layer(pages: &RangeSet, overlay: &RangeSet) -> [(RangeSet, u64); 2] {
    let in_overlay = among(pages, overlay);
    [(pages.difference(&in_overlay), BASE), (in_overlay, OVERLAY)]
}

/// Returns the intersection of a `few` ranges with `many`, without visiting all of the latter.
fn among(few: &RangeSet, many: &RangeSet) -> RangeSet {
    few.iter().flat_map(|range| many.within(range)).collect()
}

/// Returns the part of `contents` at `offsets`. Empty contents stand for zeros, and stay empty.
fn slice_contents(contents: &Bytes, offsets: Range<u64>) -> Bytes {
    let clamp = |offset: u64| contents.len().min(offset as usize);
    contents.slice(clamp(offsets.start)..clamp(offsets.end))
}

/// Splits `range` at multiples of `size`.
fn split(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let chunks = range.start / size..range.end.div_ceil(size);
    chunks.map(move |chunk| range.start.max(chunk * size)..range.end.min((chunk + 1) * size))
}

/// Splits `pages` into ranges within one chunk each, which therefore have contiguous page numbers.
fn split_by_chunk(pages: &RangeSet) -> impl Iterator<Item = Range<u64>> {
    pages.iter().flat_map(|range| split(range, CHUNK_BYTES))
}

/// Returns the first address of each chunk that has some of `pages`.
fn starts_of_touched_chunks(pages: &RangeSet) -> Vec<u64> {
    let round_down = |part: Range<u64>| part.start - part.start % CHUNK_BYTES;
    let mut starts = Vec::from_iter(split_by_chunk(pages).map(round_down));
    starts.dedup();
    starts
}

impl PageMap {
    /// Prepares the upload of the addresses `pages`, whose concatenated contents are `bytes`. Empty
    /// `bytes` overwrite the pages with zeros.
    ///
    /// Returns *extents*: ranges of a checkpoint's page numbers, with their bytes. Omits the pages
    /// whose digests show that they are stored already, and updates the digests of the others.
    /// Assigns new page numbers below `capacity` where necessary.
    pub(crate) fn changed_extents(
        &mut self,
        pages: &RangeSet,
        bytes: Bytes,
        capacity: u32,
    ) -> Result<Vec<Extent>> {
        let digests = self.digests.hasher().digests(&bytes);
        self.changed_extents_by_digest(pages, bytes, &digests, capacity)
    }

    /// Like [`changed_extents`](Self::changed_extents), given the `digests` of these pages.
    pub(super) fn changed_extents_by_digest(
        &mut self,
        pages: &RangeSet,
        mut bytes: Bytes,
        mut digests: &[Digest],
        capacity: u32,
    ) -> Result<Vec<Extent>> {
        let mut extents = Vec::new();
        for part in split_by_chunk(pages) {
            let part_length = (part.end - part.start) as usize;
            // The `min` matters only for empty `bytes`, which give each part empty contents.
            let part_bytes = bytes.split_to(part_length.min(bytes.len()));
            let part_digests;
            (part_digests, digests) = digests.split_at(part_bytes.len() / PAGE_BYTES as usize);
            let changed = self.record_contents(part.clone(), part_digests);
            self.move_off_pinned_contents(&changed);
            for (pages, layer) in split_by_layer(&changed, &self.overlay) {
                for addresses in pages.iter() {
                    let key = chunk_key(addresses.start, layer);
                    let chunk = self.find_or_allocate_chunk(key, capacity)?;
                    let offsets = addresses.start - part.start..addresses.end - part.start;
                    let contents = slice_contents(&part_bytes, offsets);
                    extents.push((numbers_in_chunk(chunk, addresses), contents));
                }
            }
        }
        Ok(extents)
    }

    /// Records that the pages at `addresses` now have contents with these `digests`, which are
    /// empty for zeros. Returns those of the pages that a checkpoint must therefore upload.
    fn record_contents(&mut self, addresses: Range<u64>, digests: &[Digest]) -> RangeSet {
        // Zeros are sent without any bytes, so they are not hashed, and always count as changed. So
        // does the checkpoint's own metadata.
        if digests.is_empty() || addresses.start >= MAP_ADDRESS {
            let all = RangeSet::from(addresses);
            self.digests.remove(&all);
            return all;
        }
        let mut changed = RangeSet::default();
        for (address, digest) in addresses.step_by(PAGE_BYTES as usize).zip(digests) {
            if self.digests.insert(address, *digest) {
                changed.insert(address..address + PAGE_BYTES);
            }
        }
        changed
    }

    /// Records the `contents` of the pages at `addresses`, which a restore has loaded. Empty
    /// `contents` stand for zeros.
    pub(super) fn update_digests(&mut self, addresses: Range<u64>, contents: &[u8]) {
        // The checkpoint's own metadata has no digests.
        if addresses.start < MAP_ADDRESS {
            let digests = self.digests.hasher().digests_at(addresses, contents);
            self.digests.extend(digests);
        }
    }

    /// Returns those of `pages` whose current contents are the pinned ones.
    fn unchanged_since_pin(&self, pages: &RangeSet) -> RangeSet {
        match &self.changed {
            Some(changed) => pages.difference(&among(pages, changed)),
            None => RangeSet::default(),
        }
    }

    /// Prepares `pages` for new contents: moves those that would overwrite their pinned contents to
    /// their other layer.
    fn move_off_pinned_contents(&mut self, pages: &RangeSet) {
        // The stored form of this map never moves, because a restore must find it without a map.
        let table = RangeSet::from(MAP_ADDRESS..STATE_ADDRESS);
        let moved = self.unchanged_since_pin(pages).difference(&table);
        let [(to_overlay, _), (to_base, _)] = split_by_layer(&moved, &self.overlay);
        for range in to_overlay.iter() {
            self.overlay.insert(range);
        }
        for range in to_base.iter() {
            self.overlay.remove(range);
        }
        if let Some(changed) = &mut self.changed {
            moved.iter().for_each(|range| changed.insert(range));
        }
    }

    /// Returns the index of the chunk with this `key`. If there is none, allocates one, and fails
    /// if its page numbers would not fit below `capacity`.
    fn find_or_allocate_chunk(&mut self, key: u64, capacity: u32) -> Result<u32> {
        if let Some(chunk) = self.chunks_by_key.get(&key) {
            return Ok(*chunk);
        }
        let first_new_chunk = self.keys.len() as u32;
        let chunk = self.free_chunks.pop().unwrap_or(first_new_chunk);
        if chunk >= capacity / CHUNK_PAGES {
            let text = "uses more memory than the heap has; raise the page server's heap-bytes, as \
                        in 'plurix run --server-option heap-bytes=4TiB'";
            return Err(Error::Unsupported(text.to_owned()));
        }
        self.insert(key, chunk);
        Ok(chunk)
    }

    /// Records that `chunk` stores the addresses which `key` identifies.
    fn insert(&mut self, key: u64, chunk: u32) {
        let length = self.keys.len().max(chunk as usize + 1);
        self.keys.resize(length, None);
        self.keys[chunk as usize] = Some(key);
        self.chunks_by_key.insert(key, chunk);
    }

    /// Returns what another station needs to upload the program's `pages` for a checkpoint: their
    /// page numbers, which are assigned below `capacity` if necessary, and their previous digests.
    /// The digests leave this map until [`merge_delegated`](Self::merge_delegated) returns them.
    pub(crate) fn delegate(&mut self, pages: RangeSet, capacity: u32) -> Result<Assignment> {
        // The pages move only once the other station reports that they have changed.
        let movable = self.unchanged_since_pin(&pages);
        let overlay = symmetric_difference(&pages.intersection(&self.overlay), &movable);

        let mut chunks = Vec::new();
        for (in_layer, layer) in split_by_layer(&pages, &overlay) {
            for start in starts_of_touched_chunks(&in_layer) {
                let key = chunk_key(start, layer);
                chunks.push((key, self.find_or_allocate_chunk(key, capacity)?));
            }
        }
        Ok(Assignment {
            overlay,
            chunks,
            digests: self.digests.split_off(&pages),
            pages,
        })
    }

    /// Adds an assignment to the map of the station that uploads it, and returns its pages.
    pub(crate) fn accept(&mut self, assignment: Assignment) -> RangeSet {
        for (key, chunk) in assignment.chunks {
            self.insert(key, chunk);
        }
        let other_pages = self.overlay.difference(&assignment.pages);
        self.overlay = other_pages.union(&assignment.overlay);
        self.digests.merge(assignment.digests);
        assignment.pages
    }

    /// Records the `digests` of delegated pages, of which the `changed` ones have been uploaded.
    pub(crate) fn merge_delegated(&mut self, changed: &RangeSet, digests: Digests) {
        self.move_off_pinned_contents(changed);
        self.digests.merge(digests);
    }

    /// Translates the addresses in `range` to the page numbers under which the checkpoint stores
    /// them, in no particular order. Returns `None` if some address has no page number.
    pub(super) fn locate(&self, range: Range<u64>) -> Option<Vec<Range<u32>>> {
        let mut numbers = Vec::new();
        for (pages, layer) in split_by_layer(&range.into(), &self.overlay) {
            for part in split_by_chunk(&pages) {
                let chunk = self.chunks_by_key.get(&chunk_key(part.start, layer))?;
                numbers.push(numbers_in_chunk(*chunk, part));
            }
        }
        Some(numbers)
    }

    /// Returns those of `pages` that have a page number in either layer.
    pub(super) fn with_numbers(&self, pages: &RangeSet) -> RangeSet {
        let has_chunk = |part: &Range<u64>| {
            let keys = [BASE, OVERLAY].map(|layer| chunk_key(part.start, layer));
            keys.iter().any(|key| self.chunks_by_key.contains_key(key))
        };
        split_by_chunk(pages).filter(has_chunk).collect()
    }

    /// Translates a checkpoint's page `numbers` back to addresses. Only the numbers within one
    /// chunk of `CHUNK_PAGES` have contiguous addresses, so this yields one part per chunk, with
    /// `None` as the addresses of a free chunk.
    pub(crate) fn addresses_of(
        &self,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = (Range<u32>, Option<Range<u64>>)> {
        // `split` works on 64-bit ranges.
        let wide_numbers = u64::from(numbers.start)..u64::from(numbers.end);
        split(wide_numbers, CHUNK_PAGES.into()).map(|wide_part| {
            let part = wide_part.start as u32..wide_part.end as u32;
            let addresses = self.addresses_in_chunk(&part);
            (part, addresses)
        })
    }

    /// Returns the addresses of page `numbers` that lie within one chunk, unless that is free.
    fn addresses_in_chunk(&self, numbers: &Range<u32>) -> Option<Range<u64>> {
        let key = self.key_of(numbers.start)?;
        let offset_in_chunk = u64::from(numbers.start % CHUNK_PAGES) * PAGE_BYTES;
        let start = chunk_start(key) + offset_in_chunk;
        Some(start..start + numbers.len() as u64 * PAGE_BYTES)
    }

    /// Returns the key of the chunk of page `number`, unless that chunk is free.
    fn key_of(&self, number: u32) -> Option<u64> {
        *self.keys.get((number / CHUNK_PAGES) as usize)?
    }

    /// Splits the page `numbers`, which lie within one chunk, by what they store. Returns the
    /// addresses whose current contents they store without being pinned, and the numbers that store
    /// neither current nor pinned contents.
    fn movable_and_unused(&self, numbers: Range<u32>) -> (RangeSet, Vec<Range<u32>>) {
        let (Some(key), Some(addresses)) = (
            self.key_of(numbers.start),
            self.addresses_in_chunk(&numbers),
        ) else {
            return (RangeSet::default(), vec![numbers]);
        };
        let [(in_base, _), (in_overlay, _)] = split_by_layer(&addresses.into(), &self.overlay);
        let (current, elsewhere) = if is_in_overlay(key) {
            (in_overlay, in_base)
        } else {
            (in_base, in_overlay)
        };
        let movable = current.difference(&self.unchanged_since_pin(&current));
        let unused = match &self.changed {
            Some(_) => self.unchanged_since_pin(&elsewhere),
            None => elsewhere,
        };
        let chunk = numbers.start / CHUNK_PAGES;
        let unused = unused.iter().map(|range| numbers_in_chunk(chunk, range));
        (movable, unused.collect())
    }

    /// Pins the current pages, which must be those of the latest checkpoint, instead of any others.
    pub(crate) fn pin(&mut self) {
        self.changed = Some(RangeSet::default());
    }

    /// Returns whether no more pages can change layers, given that page numbers end at `capacity`.
    pub(crate) fn is_full(&self, capacity: u32) -> bool {
        let sets = self.changed.iter().chain([&self.overlay]);
        self.chunks_by_key.len() >= (capacity / CHUNK_PAGES) as usize
            || sets.flat_map(RangeSet::iter).count() > RANGES_MAX
    }

    /// Makes all addresses lead to their pinned contents again, which remain pinned.
    pub(crate) fn revert(&mut self) {
        if let Some(changed) = &mut self.changed {
            self.overlay = symmetric_difference(&self.overlay, changed);
            self.digests.remove(&std::mem::take(changed));
        }
    }

    /// Gives up the pinned contents, and frees the overlay. Returns the addresses whose current
    /// contents were in it, which the next checkpoint must therefore store again.
    pub(crate) fn unpin(&mut self) -> RangeSet {
        self.changed = None;
        // `OVERLAY` is the highest bit of a key, so the overlay's chunks sort last.
        let overlay_chunks = self.chunks_by_key.split_off(&OVERLAY);
        for chunk in overlay_chunks.into_values() {
            self.keys[chunk as usize] = None;
            self.free_chunks.push(chunk);
            // The page servers still store these pages, until a checkpoint zeros them.
            self.numbers_to_zero
                .push(chunk * CHUNK_PAGES..(chunk + 1) * CHUNK_PAGES);
        }

        let discarded = std::mem::take(&mut self.overlay);
        self.digests.remove(&discarded);
        discarded
    }

    /// Yields, for each range of freed page numbers, the extents that overwrite it with zeros.
    /// Omits the numbers that are in use again.
    pub(super) fn pending_zero_extents(&self) -> impl Iterator<Item = Vec<Extent>> {
        self.numbers_to_zero.iter().map(|freed| {
            let parts = self.addresses_of(freed.clone());
            let unused = parts.flat_map(|(numbers, _)| self.movable_and_unused(numbers).1);
            unused.map(|numbers| (numbers, Bytes::new())).collect()
        })
    }

    /// Records that a committed checkpoint has zeroed the freed page numbers.
    pub(super) fn clear_pending_zeros(&mut self) {
        self.numbers_to_zero.clear();
    }

    /// Plans to store the `requested` page numbers again, so that the page servers can delete the
    /// old files that hold them. Returns the addresses that use these numbers, which the caller
    /// must include in the next checkpoint. Unused numbers are queued to be zeroed.
    pub(super) fn plan_rewrite(&mut self, mut requested: Vec<Range<u32>>) -> RangeSet {
        requested.sort_by_key(|range| range.start);
        let parts = requested.into_iter().flat_map(|it| self.addresses_of(it));
        let parts = Vec::from_iter(parts.map(|(numbers, _)| numbers));

        let mut in_use = Vec::new();
        for numbers in parts {
            // Pinned contents are in neither result, because they must stay where they are.
            let (movable, unused) = self.movable_and_unused(numbers);
            in_use.extend(movable.iter());
            self.numbers_to_zero.extend(unused);
        }
        // A `RangeSet` is built fastest from ascending ranges.
        in_use.sort_by_key(|range| range.start);
        in_use.into_iter().collect()
    }

    /// Frees the chunks that hold none of `used_pages`, the addresses that the program still uses,
    /// unless they are pinned or hold metadata. Also forgets the digests of all other addresses.
    pub(crate) fn free_unused_chunks(&mut self, used_pages: &RangeSet) {
        self.digests.retain(used_pages);
        let changed = self.changed.as_ref();
        let pinned_overlay = changed.map(|it| symmetric_difference(&self.overlay, it));
        self.chunks_by_key.retain(|&key, &mut chunk| {
            let start = chunk_start(key);
            let is_pinned = pinned_overlay.as_ref().is_some_and(|pinned| {
                !is_in_overlay(key) || pinned.overlaps(start..start + CHUNK_BYTES)
            });
            let holds_metadata = start >= MAP_ADDRESS;
            let is_needed =
                is_pinned || holds_metadata || used_pages.overlaps(start..start + CHUNK_BYTES);
            if !is_needed {
                self.keys[chunk as usize] = None;
                self.free_chunks.push(chunk);
            }
            is_needed
        });
    }
}

#[cfg(test)]
mod tests;
