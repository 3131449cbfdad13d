//! What a station does with the heap as a whole: it lays it out, looks at it, and zeroes free pages.

use plurix_wire::message::PageRange;

use super::Station;
use crate::error::Result;
use crate::heap::{self, AddressInfo, HeapReport, PageSpan, Root, Usage};
use crate::plain::Plain;
use crate::ptr::Ptr;

/// Bytes that are read at once of a slice of any length.
const CHUNK_BYTES: usize = 1 << 20;

impl Station {
    /// Copies a slice out of the heap, a mebibyte at a time, so that it can be larger than this
    /// station's memory, or than what is to be read before it changes. Each part is read in a
    /// transaction of its own, and sees the heap as of then.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let numbers = station.transaction(|tx| tx.alloc_slice_from(&vec![2u64; 300_000]))?;
    /// let mut sum = 0;
    /// for part in station.read_chunks(numbers) {
    ///     sum += part?.iter().sum::<u64>();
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
            let chunk = chunk.expect("it ends where the slice does");
            self.transaction(|tx| tx.get(chunk).map(<[T]>::to_vec))
        })
    }

    /// Opens the heap; the first station to do so lays it out.
    pub(super) fn open_heap(&mut self) -> Result<()> {
        self.transaction(heap::open)
    }

    /// Zeroes free pages that may have been written. Returns whether there was anything to do: there
    /// is not if they are not free, or not any more.
    pub(super) fn zero_free_pages(&mut self, dirty: PageRange) -> Result<bool> {
        let mut any = false;
        loop {
            if !self.run(&mut |tx| heap::zero_fill(tx, dirty))? {
                return Ok(any);
            }
            any = true;
        }
    }

    /// All roots, by name.
    pub fn roots(&mut self) -> Result<Vec<Root>> {
        self.transaction(|tx| heap::roots(tx))
    }

    /// How much of the heap is in use, as of one snapshot.
    pub fn usage(&mut self) -> Result<Usage> {
        self.transaction(|tx| heap::usage(tx))
    }

    /// Checks that the heap's management is consistent, as of one snapshot: every page belongs to
    /// exactly one block, slab or free run; every list holds exactly what belongs on it; the
    /// counters are the sum of the blocks. Reads all of the page map that is in use.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`](crate::ErrorKind::Corrupt) names the first contradiction.
    pub fn check_heap(&mut self) -> Result<HeapReport> {
        self.transaction(|tx| heap::check(tx))
    }

    /// What the pages from `first` on are, as of one snapshot; the first `limit` things of them, and
    /// nothing beyond page `end`. Reads the page map up to there.
    pub fn page_map(&mut self, first: u32, end: u64, limit: usize) -> Result<Vec<PageSpan>> {
        self.transaction(|tx| heap::page_map(tx, first, end, limit))
    }

    /// What the addresses `offsets` belong to, as of one snapshot, and from which roots they can be
    /// reached as far as a quick look tells. Reads the page map up to the last of them, and roots.
    pub fn locate(&mut self, offsets: &[u64]) -> Result<Vec<AddressInfo>> {
        self.transaction(|tx| heap::locate(tx, offsets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cluster, ClusterOptions};

    #[test]
    fn slice_larger_than_cache_is_read_in_chunks() {
        const BOUND: usize = 4 << 20;
        let mut options = ClusterOptions::new(1);
        options.station.cache_bytes = BOUND as u64;
        let mut cluster = Cluster::start(options).unwrap();
        let station = &mut cluster.stations()[0];
        let length = (40 << 20) / 8 + 5;
        let slice = station.transaction(|tx| tx.alloc_slice::<u64>(length));
        let slice = slice.unwrap();
        let marked = [0, CHUNK_BYTES / 8 - 1, CHUNK_BYTES / 8, length - 1];
        for index in marked {
            let value = slice.range(index..index + 1).unwrap();
            let set = station.transaction(|tx| tx.set_slice(value, &[index as u64 + 1]));
            set.unwrap();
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
