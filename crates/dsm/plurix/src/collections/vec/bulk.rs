//! Bulk operations on a vector.

use super::{HeapVec, LABEL, SEGMENTS_MAX};
use crate::collections::blocks;
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Maximum size of a borrowed slice. A slice can be read only when all of its pages are cached, so
/// a longer one would be rechecked for every page that is fetched.
const CHUNK_BYTES: usize = 64 << 10;
/// Prefetch distance for sequential reads, in bytes.
const PREFETCH_BYTES: usize = 1 << 20;
/// Number of elements that `extend` appends at a time.
const BATCH: usize = 256;

impl<T: Plain> HeapVec<T> {
    const CHUNK_LEN: u64 = match CHUNK_BYTES / size_of::<T>() {
        0 => 1,
        count => count as u64,
    };

    /// Appends `values`. O(n); the length is written once.
    pub fn extend_from_slice(self, tx: &mut Transaction<'_>, values: &[T]) -> Result<()> {
        let mut length = self.len(tx)?;
        let mut rest = values;
        while !rest.is_empty() {
            let first = self.reserve_slot(tx, length)?;
            let location = Self::locate(length);
            let segment_left = Self::segment_length(location.segment) - location.index;
            let count = segment_left.min(Self::CHUNK_LEN).min(rest.len() as u64);
            let (chunk, later) = rest.split_at(count as usize);
            tx.set_slice(Ptr::slice_at(first.offset(), count), chunk)
                .or_corrupt(LABEL)?;
            length = length.checked_add(count).or_corrupt(LABEL)?;
            rest = later;
        }
        *tx.get_mut(self.length_at())? = length;
        Ok(())
    }

    /// Appends every element of `values`.
    pub fn extend(
        self,
        tx: &mut Transaction<'_>,
        values: impl IntoIterator<Item = T>,
    ) -> Result<()> {
        let mut values = values.into_iter();
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            batch.extend(values.by_ref().take(BATCH));
            if batch.is_empty() {
                return Ok(());
            }
            self.extend_from_slice(tx, &batch)?;
            batch.clear();
        }
    }

    /// Calls `visit` with consecutive slices that contain all elements, from first to last. This is
    /// the fastest way to read a vector.
    ///
    /// ```
    /// # use plurix::collections::HeapVec;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let sum = station.transaction(|tx| {
    ///     let vec = tx.named::<HeapVec<u64>>("numbers")?;
    ///     vec.extend(tx, 1..=100)?;
    ///     let mut sum = 0;
    ///     vec.for_each_slice(tx, |slice| sum += slice.iter().sum::<u64>())?;
    ///     Ok(sum)
    /// })?;
    /// assert_eq!(sum, 5050);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn for_each_slice(self, tx: &Transaction<'_>, mut visit: impl FnMut(&[T])) -> Result<()> {
        let length = self.len(tx)?;
        let mut index = 0;
        while index < length {
            let slice = self.slice_from(tx, index, length)?;
            index += slice.len() as u64;
            visit(slice);
        }
        Ok(())
    }

    /// Returns a non-empty contiguous slice that starts at `index` and ends at or before `end`.
    pub(super) fn slice_from<'t>(
        self,
        tx: &'t Transaction<'_>,
        index: u64,
        end: u64,
    ) -> Result<&'t [T]> {
        let first = self.slot(tx, index)?.or_corrupt(LABEL)?;
        let location = Self::locate(index);
        let segment_left = Self::segment_length(location.segment) - location.index;
        let available = segment_left.min(end - index);
        // End the slice at a multiple of the chunk length, and prefetch the data that follows.
        let count = available.min(Self::CHUNK_LEN - location.index % Self::CHUNK_LEN);
        let prefetch_len = (PREFETCH_BYTES / size_of::<T>()) as u64;
        let prefetch_interval = prefetch_len.max(Self::CHUNK_LEN);
        if location.index.is_multiple_of(prefetch_interval) {
            let prefetch_len = available.min(2 * prefetch_len.max(1));
            tx.prefetch(Ptr::<[T]>::slice_at(first.offset(), prefetch_len));
        }
        tx.get(Ptr::slice_at(first.offset(), count))
            .or_corrupt(LABEL)
    }

    /// Copies all elements into a `Vec`.
    pub fn to_vec(self, tx: &Transaction<'_>) -> Result<Vec<T>> {
        let mut values = Vec::new();
        self.for_each_slice(tx, |slice| values.extend_from_slice(slice))?;
        Ok(values)
    }

    /// Shortens the vector to `length` elements and retains the capacity. O(1).
    pub fn truncate(self, tx: &mut Transaction<'_>, length: u64) -> Result<()> {
        if length < self.len(tx)? {
            *tx.get_mut(self.length_at())? = length;
        }
        Ok(())
    }

    /// Frees all unused segments. O(log n).
    pub fn shrink_to_fit(self, tx: &mut Transaction<'_>) -> Result<()> {
        let last = self.len(tx)?.checked_sub(1);
        let kept = last.map_or(0, |last| Self::locate(last).segment + 1);
        self.free_segments(tx, kept)
    }

    /// Removes all elements and frees their memory. O(log n).
    pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.truncate(tx, 0)?;
        self.free_segments(tx, 0)
    }

    /// Frees the vector and its elements, but not the memory that the elements point to. O(log n).
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.clear(tx)?;
        // Clear the fingerprint so that using a stale handle fails.
        *tx.get_mut(Ptr::<u64>::at(self.0))? = 0;
        tx.free(self.inner()).or_corrupt(LABEL)
    }

    fn free_segments(self, tx: &mut Transaction<'_>, from: usize) -> Result<()> {
        for segment in from..SEGMENTS_MAX {
            let at = self.segment_at(segment);
            let offset = *tx.get(at)?;
            if offset == 0 {
                continue;
            }
            let bytes = Self::segment_bytes(segment).or_corrupt(LABEL)?;
            *tx.get_mut(at)? = 0;
            blocks::free(tx, offset, bytes, LABEL)?;
        }
        Ok(())
    }
}
