//! Maps the addresses of a process to the page numbers of its checkpoints.
//!
//! Page numbers have 32 bits, so they are assigned to aligned *chunks* of 2 MiB when those are
//! first used. The first chunks hold the table itself.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use plurix::checkpoint::{CheckpointStore, Extent};
use plurix::envelope::Format;
use plurix_process::{Error, PAGE_BYTES, PageSource, RangeSet, Result};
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
/// Marks the entry of a chunk that belongs to the [fallback](crate::fallback).
const PINNED: u64 = 1 << 62;

/// The address of each chunk of page numbers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(from = "Vec<Option<u64>>", into = "Vec<Option<u64>>")]
#[derive(Clone)]
pub(crate) struct PageMap {
    /// Addresses in units of chunks, or `None` for a free chunk.
    addresses: Vec<Option<u64>>,
    chunks: BTreeMap<u64, u32>,
    free: Vec<u32>,
    /// The page numbers of freed chunks that the page servers still store.
    pub(crate) obsolete: Vec<Range<u32>>,
}

impl From<Vec<Option<u64>>> for PageMap {
    fn from(addresses: Vec<Option<u64>>) -> Self {
        let entries = || addresses.iter().zip(0..);
        Self {
            chunks: entries()
                .filter_map(|(address, chunk)| Some(((*address)?, chunk)))
                .collect(),
            free: entries()
                .filter(|it| it.0.is_none())
                .map(|it| it.1)
                .collect(),
            addresses,
            obsolete: Vec::new(),
        }
    }
}

impl From<PageMap> for Vec<Option<u64>> {
    fn from(map: PageMap) -> Self {
        map.addresses
    }
}

impl Default for PageMap {
    fn default() -> Self {
        let table = (TABLE / CHUNK_BYTES..STATE / CHUNK_BYTES).map(Some);
        table.collect::<Vec<_>>().into()
    }
}

/// Splits `range` at multiples of `size`.
fn split(range: Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> {
    let chunks = range.start / size..range.end.div_ceil(size);
    chunks.map(move |it| range.start.max(it * size)..range.end.min((it + 1) * size))
}

impl PageMap {
    /// Converts `pages` and their concatenated `bytes`, which are empty for zeros. Assigns page
    /// numbers below `capacity` where necessary.
    pub(crate) fn extents(
        &mut self,
        pages: &RangeSet,
        mut bytes: Bytes,
        capacity: u32,
    ) -> Result<Vec<Extent>> {
        let mut extents = Vec::new();
        for part in pages.iter().flat_map(|it| split(it, CHUNK_BYTES)) {
            let address = part.start / CHUNK_BYTES;
            if !self.chunks.contains_key(&address) {
                let chunk = self.free.pop().unwrap_or(self.addresses.len() as u32);
                if chunk >= capacity / CHUNK_PAGES {
                    let text = "uses more memory than the heap has; raise the page server's \
                                heap-bytes, as in 'plurix run --server-option heap-bytes=4TiB'";
                    return Err(Error::Unsupported(text.to_owned()));
                }
                self.addresses
                    .resize(self.addresses.len().max(chunk as usize + 1), None);
                self.addresses[chunk as usize] = Some(address);
                self.chunks.insert(address, chunk);
            }
            let contents = bytes.split_to(bytes.len().min((part.end - part.start) as usize));
            extents.extend(self.numbers(part).map(|numbers| (numbers, contents)));
        }
        Ok(extents)
    }

    /// Returns the page numbers of addresses within one chunk.
    fn numbers(&self, part: Range<u64>) -> Option<Range<u32>> {
        let chunk = self.chunks.get(&(part.start / CHUNK_BYTES))?;
        let first = chunk * CHUNK_PAGES + (part.start % CHUNK_BYTES / PAGE_BYTES) as u32;
        Some(first..first + ((part.end - part.start) / PAGE_BYTES) as u32)
    }

    /// Splits `numbers` by chunk. Each part comes with its addresses, unless its chunk is free
    /// or pinned.
    pub(crate) fn addresses(
        &self,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = (Range<u32>, Option<Range<u64>>)> {
        split(numbers.start.into()..numbers.end.into(), CHUNK_PAGES.into()).map(|part| {
            let part = part.start as u32..part.end as u32;
            let chunk = self
                .addresses
                .get((part.start / CHUNK_PAGES) as usize)
                .copied()
                .flatten()
                .filter(|it| it & PINNED == 0);
            let start =
                chunk.map(|it| it * CHUNK_BYTES + u64::from(part.start % CHUNK_PAGES) * PAGE_BYTES);
            let length = part.len() as u64 * PAGE_BYTES;
            (part, start.map(|it| it..it + length))
        })
    }

    /// Returns whether the chunk of page `number` is free.
    pub(crate) fn is_free(&self, number: u32) -> bool {
        let entry = self.addresses.get((number / CHUNK_PAGES) as usize);
        entry.is_none_or(Option::is_none)
    }

    /// Replaces the pinned chunks with the current ones, whose addresses then get new page numbers.
    /// Returns `false`, with nothing pinned, unless both fit well into `capacity` pages.
    pub(crate) fn pin(&mut self, capacity: u32) -> bool {
        self.unpin();
        let has_room = self.chunks.len() * 3 <= (capacity / CHUNK_PAGES) as usize;
        if has_room {
            self.reassign(|it| Some(it | PINNED));
        }
        has_room
    }

    /// Returns whether all chunks below page number `capacity` are in use.
    pub(crate) fn is_full(&self, capacity: u32) -> bool {
        self.chunks.len() >= (capacity / CHUNK_PAGES) as usize
    }

    /// Frees the pinned chunks.
    pub(crate) fn unpin(&mut self) {
        self.reassign(|it| (it & PINNED == 0).then_some(it));
    }

    /// Replaces the current chunks with the pinned ones.
    pub(crate) fn revert(&mut self) {
        self.reassign(|it| (it & PINNED != 0).then_some(it & !PINNED));
    }

    /// Changes or frees the entry of each chunk in use, except for those of the table.
    fn reassign(&mut self, change: impl Fn(u64) -> Option<u64>) {
        let Self {
            mut addresses,
            mut obsolete,
            ..
        } = std::mem::take(self);
        let entries = (0..).zip(&mut addresses).skip(TABLE_CHUNKS as usize);
        for (chunk, entry) in entries.filter(|it| it.1.is_some()) {
            *entry = entry.and_then(&change);
            if entry.is_none() {
                obsolete.push(chunk * CHUNK_PAGES..(chunk + 1) * CHUNK_PAGES);
            }
        }
        *self = Self {
            obsolete,
            ..addresses.into()
        };
    }

    /// Frees the chunks that have none of the `needed` pages of the program.
    pub(crate) fn retain(&mut self, needed: &RangeSet) {
        self.chunks.retain(|address, chunk| {
            let start = (address & !PINNED) * CHUNK_BYTES;
            let is_used = address & PINNED != 0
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
    pub(crate) map: &'a PageMap,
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
        for part in split(range, CHUNK_BYTES) {
            let numbers = self
                .map
                .numbers(part)
                .ok_or_else(|| host_error(WorkerError::Lost("a page of the checkpoint")))?;
            self.store.request(&numbers);
        }
        Ok(())
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        let extents = self.store.receive(wake).map_err(host_error)?;
        // Each request lies within one chunk, and so does each reply.
        let locate = |(numbers, bytes)| Some((self.map.addresses(numbers).next()?.1?, bytes));
        Ok(extents.into_iter().filter_map(locate).collect())
    }
}

/// The format of the page map and of the state, which includes the image and the inventory. Raise
/// the version when any of their types changes.
const FORMAT: Format = Format::new("process checkpoint", 7);
/// Precedes an encoded value: the size of its pages in bytes, in little-endian order.
type Length = [u8; 8];

/// Encodes `value` as whole pages at `address`.
pub(crate) fn encode(value: &impl Serialize, address: u64) -> Result<(RangeSet, Bytes)> {
    let mut bytes = FORMAT.encode(&(Length::default(), value))?;
    let length = (bytes.len() as u64).next_multiple_of(PAGE_BYTES);
    if address == TABLE && length > STATE - TABLE {
        return Err(Error::Unsupported(
            "uses more than 2 TiB of memory".to_owned(),
        ));
    }
    bytes.resize(length as usize, 0);
    let header = FORMAT.wrap(&length.to_le_bytes());
    bytes[..header.len()].copy_from_slice(&header);
    Ok(((address..address + length).into(), bytes.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_assigned_on_demand_and_reused() {
        let (mut map, capacity) = (PageMap::default(), (TABLE_CHUNKS + 2) * CHUNK_PAGES);
        let pages = |chunk: u64| {
            RangeSet::from(chunk * CHUNK_BYTES - PAGE_BYTES..chunk * CHUNK_BYTES + PAGE_BYTES)
        };
        let extents = map
            .extents(&pages(1 << 20), Bytes::new(), capacity)
            .unwrap();
        let addresses = extents.into_iter().flat_map(|it| map.addresses(it.0));
        assert_eq!(
            addresses.filter_map(|it| it.1).collect::<RangeSet>(),
            pages(1 << 20)
        );
        assert!(map.extents(&pages(7), Bytes::new(), capacity).is_err());
        map.retain(&pages(7));
        assert!(map.extents(&pages(7), Bytes::new(), capacity).is_ok());
    }
}
