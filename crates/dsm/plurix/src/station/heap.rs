//! Whole-heap operations of a station: initialization, inspection and zeroing of free pages.

use plurix_wire::message::PageRange;

use super::Station;
use crate::error::Result;
use crate::heap::{self, AddressInfo, HeapReport, PageSpan, Root, Usage};
use crate::plain::Plain;
use crate::ptr::Ptr;

const CHUNK_BYTES: usize = 1 << 20;

impl Station {
    /// Copies a slice out of the heap in chunks of 1 MiB. This works for slices that exceed the
    /// station's memory, or that would change before one transaction could read them. Each chunk is
    /// read in its own transaction, so different chunks may come from different snapshots.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let numbers = station.transaction(|tx| tx.alloc_slice_from(&vec![2u64; 300_000]))?;
    /// let mut sum = 0;
    /// for chunk in station.read_chunks(numbers) {
    ///     sum += chunk?.iter().sum::<u64>();
    /// }
    /// assert_eq!(sum, 600_000);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn read_chunks<T: Plain>(
        &mut self,
        slice: Ptr<[T]>,
    ) -> impl Iterator<Item = Result<Vec<T>>> {
        let length = (CHUNK_BYTES / size_of::<T>().max(1)).max(1);
        (0..slice.len()).step_by(length).map(move |first| {
            let chunk = slice.range(first..slice.len().min(first + length));
            let chunk = chunk.expect("the chunk lies within the slice");
            self.transaction(|tx| tx.get(chunk).map(<[T]>::to_vec))
        })
    }

    /// Zeroes the free pages in `dirty`. Returns false if there was nothing to zero, for example
    /// because the pages are not free.
    pub(super) fn zero_free_pages(&mut self, dirty: PageRange) -> Result<bool> {
        let mut any = false;
        while self.run(&mut |tx| heap::zero_fill(tx, dirty))? {
            any = true;
        }
        Ok(any)
    }

    /// Returns all roots, sorted by name.
    pub fn roots(&mut self) -> Result<Vec<Root>> {
        self.transaction(|tx| heap::roots(tx))
    }

    /// Returns the heap's usage as of one snapshot.
    pub fn usage(&mut self) -> Result<Usage> {
        self.transaction(|tx| heap::usage(tx))
    }

    /// Checks the heap's metadata in one snapshot: every page belongs to exactly one extent, slab
    /// or free block, every list has exactly the right members, and the counters match the blocks.
    /// Reads the entire used part of the page map.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`](crate::ErrorKind::Corrupt) names the first inconsistent structure.
    pub fn check_heap(&mut self) -> Result<HeapReport> {
        self.transaction(|tx| heap::check(tx))
    }

    /// Describes how the pages `first..end` are used, in one snapshot. Returns at most `limit`
    /// spans, and reads the page map up to the last of them.
    pub fn page_map(&mut self, first: u32, end: u64, limit: usize) -> Result<Vec<PageSpan>> {
        self.transaction(|tx| heap::page_map(tx, first, end, limit))
    }

    /// Describes each address in `offsets`, in one snapshot, and runs a shallow search for a root
    /// from which it is reachable. Reads the roots, and the page map up to the highest address.
    pub fn locate(&mut self, offsets: &[u64]) -> Result<Vec<AddressInfo>> {
        self.transaction(|tx| heap::locate(tx, offsets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{run, stations_with};

    #[test]
    fn slice_larger_than_cache_is_read_in_chunks() {
        const BOUND: usize = 4 << 20;
        let ([station], _) = &mut stations_with(|it| it.station.cache_bytes = BOUND as u64);
        let length = (40 << 20) / 8 + 5;
        let slice = run(station, |tx| tx.alloc_slice::<u64>(length));
        let marked = [0, CHUNK_BYTES / 8 - 1, CHUNK_BYTES / 8, length - 1];
        for index in marked {
            let value = slice.range(index..index + 1).unwrap();
            run(station, |tx| tx.set_slice(value, &[index as u64 + 1]));
        }
        let chunks = station.read_chunks(slice);
        let read = chunks.collect::<Result<Vec<_>>>().unwrap().concat();
        let held = station.pages.present_count() * 4096;
        assert!(held <= BOUND + 2 * CHUNK_BYTES, "{held} bytes");
        assert_eq!(read.len(), length);
        let found = (0..length).filter(|&index| read[index] != 0);
        assert_eq!(found.collect::<Vec<_>>(), marked);
        assert!(marked.iter().all(|&index| read[index] == index as u64 + 1));
    }
}
