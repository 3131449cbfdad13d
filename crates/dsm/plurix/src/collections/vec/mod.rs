//! A vector whose elements never move. It consists of segments of doubling size and a segment
//! table.
//!
//! ```text
//!  header, cache lines 0..6: fingerprint, table ──► segments of B, 2B, 4B, … elements
//!  header, cache line 6:     length
//! ```
//!
//! With B a power of two, element `i` is in segment `log2(i / B + 1)`. This is the simplest form of
//! Brodnik, Carlsson, Demaine, Munro and Sedgewick, "Resizable Arrays in Optimal Time and Space",
//! WADS 1999.

mod bulk;
mod iter;

pub use iter::Iter;

use zerocopy::FromZeros as _;

use super::blocks::{self, LINE_BYTES};
use super::{check_fingerprint, handle};
use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt_if};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const LABEL: &str = "vector";
/// Maximum number of segments. The last one would be larger than any heap.
const SEGMENTS_MAX: usize = 47;

#[crate::plain]
#[repr(C, align(64))]
struct Inner {
    fingerprint: u64,
    segments: [u64; SEGMENTS_MAX],
    length: u64,
    unused: [u64; 7],
}

handle!(
    /// A vector of plain values in the heap. Elements never move once they are pushed.
    ///
    /// | operation | cost | reads | writes |
    /// |---|---|---|---|
    /// | [`get`](HeapVec::get), [`get_mut`](HeapVec::get_mut), [`set`](HeapVec::set) | O(1) | length, table, the element (except `set`) | the element (except `get`) |
    /// | [`push`](HeapVec::push), [`pop`](HeapVec::pop) | O(1) | length, table | length, the element |
    /// | [`slot`](HeapVec::slot) | O(1) | table | |
    /// | [`extend_from_slice`](HeapVec::extend_from_slice), iterating | O(n) | length, table | |
    ///
    /// The segment table has its own cache lines, which are written only when the vector doubles.
    /// The length also has its own cache line, so a push conflicts with other pushes and with every
    /// bounds-checked access by index. To avoid that, keep an element's [`ptr`](HeapVec::ptr), or
    /// use [`slot`](HeapVec::slot) if the element is known to exist. Such an access conflicts only
    /// with writes to the element's cache line.
    ///
    /// ```
    /// use plurix::collections::HeapVec;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let last = station.transaction(|tx| {
    ///     let primes = tx.named::<HeapVec<u64>>("primes")?;
    ///     primes.extend_from_slice(tx, &[2, 3, 5])?;
    ///     primes.push(tx, 7)?;
    ///     *primes.get_mut(tx, 0)?.expect("there are four") += 9;
    ///     assert_eq!(primes.to_vec(tx)?, [11, 3, 5, 7]);
    ///     primes.pop(tx)
    /// })?;
    /// assert_eq!(last, Some(7));
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapVec [T: Plain],
    /// The header of a [`HeapVec`].
    VecHeader holds Inner
);

/// The location of an element: its segment and its index within that segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Location {
    segment: usize,
    index: u64,
}

impl<T: Plain> HeapVec<T> {
    /// Number of elements in the first segment: a power of two that fills about one cache line.
    const FIRST_SEGMENT_LEN: u64 = {
        assert!(size_of::<T>() > 0, "zero-sized elements are not supported");
        assert!(
            align_of::<T>() <= LINE_BYTES,
            "element alignment must not exceed a cache line"
        );
        let fit = (LINE_BYTES / size_of::<T>()) as u64;
        if fit == 0 { 1 } else { fit.next_power_of_two() }
    };

    /// Creates an empty vector.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let mut inner = Inner::new_zeroed();
        inner.fingerprint = Self::FINGERPRINT;
        Self::make(tx, inner)
    }

    /// Returns the number of elements. O(1).
    ///
    /// # Errors
    /// [`ErrorKind::LayoutMismatch`] if this is not a vector of `T`, [`ErrorKind::Corrupt`] if the
    /// vector is corrupt, and the errors of [`Transaction::get`].
    #[inline]
    pub fn len(self, tx: &Transaction<'_>) -> Result<u64> {
        self.check(tx)?;
        tx.get(self.length_at()).copied()
    }

    /// Returns whether the vector is empty.
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(self.len(tx)? == 0)
    }

    /// Returns element `index`, or `None` if it is out of bounds.
    #[inline]
    pub fn get<'t>(self, tx: &'t Transaction<'_>, index: u64) -> Result<Option<&'t T>> {
        let value = self.ptr(tx, index)?;
        value.map(|at| tx.get(at).or_corrupt(LABEL)).transpose()
    }

    /// Returns element `index` for modification in place, or `None` if it is out of bounds.
    #[inline]
    pub fn get_mut<'t>(self, tx: &'t mut Transaction<'_>, index: u64) -> Result<Option<&'t mut T>> {
        let value = self.ptr(tx, index)?;
        value.map(|at| tx.get_mut(at).or_corrupt(LABEL)).transpose()
    }

    /// Replaces element `index` without reading it. Returns false if `index` is out of bounds.
    pub fn set(self, tx: &mut Transaction<'_>, index: u64, value: T) -> Result<bool> {
        match self.ptr(tx, index)? {
            Some(ptr) => tx.set(ptr, value).map(|()| true).or_corrupt(LABEL),
            None => Ok(false),
        }
    }

    /// Returns a pointer to element `index`, or `None` if it is out of bounds. The pointer is valid
    /// as long as the element is in the vector. This call reads the length, but later uses of the
    /// pointer do not.
    ///
    /// ```
    /// # use plurix::collections::HeapVec;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let third = station.transaction(|tx| {
    ///     let vec = tx.named::<HeapVec<u32>>("numbers")?;
    ///     vec.extend(tx, 0..1000)?;
    ///     vec.ptr(tx, 3)
    /// })?;
    /// let third = third.expect("there are a thousand");
    /// assert_eq!(station.transaction(|tx| tx.get(third).copied())?, 3);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    #[inline]
    pub fn ptr(self, tx: &Transaction<'_>, index: u64) -> Result<Option<Ptr<T>>> {
        if index >= self.len(tx)? {
            return Ok(None);
        }
        self.slot(tx, index)?.or_corrupt(LABEL).map(Some)
    }

    /// Returns a pointer to the storage of element `index` without reading the length, and
    /// therefore without conflicting with pushes. Returns `None` if that storage is not allocated.
    ///
    /// Use this only if the element is known to exist. Past the end, the pointer leads to stale
    /// data, and a concurrent truncation by another station is not detected.
    #[inline]
    pub fn slot(self, tx: &Transaction<'_>, index: u64) -> Result<Option<Ptr<T>>> {
        self.check(tx)?;
        let location = Self::locate(index);
        if location.segment >= SEGMENTS_MAX {
            return Ok(None);
        }
        let segment = *tx.get(self.segment_at(location.segment))?;
        if segment == 0 {
            return Ok(None);
        }
        Self::element(segment, location.index).map(Some)
    }

    /// Appends `value` and returns its index. O(1), and no other element moves.
    pub fn push(self, tx: &mut Transaction<'_>, value: T) -> Result<u64> {
        let index = self.len(tx)?;
        let ptr = self.reserve_slot(tx, index)?;
        tx.set(ptr, value).or_corrupt(LABEL)?;
        *tx.get_mut(self.length_at())? = index + 1;
        Ok(index)
    }

    /// Removes and returns the last element. The capacity is retained; see
    /// [`shrink_to_fit`](Self::shrink_to_fit).
    pub fn pop(self, tx: &mut Transaction<'_>) -> Result<Option<T>> {
        let Some(last) = self.len(tx)?.checked_sub(1) else {
            return Ok(None);
        };
        let value = self.get(tx, last)?.copied();
        *tx.get_mut(self.length_at())? = last;
        Ok(value)
    }

    /// Removes and returns element `index`, replacing it with the last element. Returns `None` if
    /// `index` is out of bounds. O(1).
    pub fn swap_remove(self, tx: &mut Transaction<'_>, index: u64) -> Result<Option<T>> {
        let Some(found) = self.get(tx, index)?.copied() else {
            return Ok(None);
        };
        let last = self.pop(tx)?.or_corrupt(LABEL)?;
        self.set(tx, index, last)?;
        Ok(Some(found))
    }

    /// Returns a pointer to the storage of element `index`, allocating its segment if necessary.
    fn reserve_slot(self, tx: &mut Transaction<'_>, index: u64) -> Result<Ptr<T>> {
        let location = Self::locate(index);
        corrupt_if(location.segment >= SEGMENTS_MAX, LABEL)?;
        let at = self.segment_at(location.segment);
        let mut segment = *tx.get(at)?;
        if segment == 0 {
            let bytes = Self::segment_bytes(location.segment);
            let bytes = bytes.ok_or(ErrorKind::OutOfMemory { bytes: u64::MAX })?;
            segment = blocks::allocate(tx, bytes)?;
            *tx.get_mut(at)? = segment;
        }
        Self::element(segment, location.index)
    }

    #[inline]
    fn check(self, tx: &Transaction<'_>) -> Result<()> {
        let fingerprint = *tx.get(Ptr::<u64>::at(self.0))?;
        check_fingerprint(fingerprint, Self::FINGERPRINT, LABEL)
    }

    #[inline]
    fn locate(index: u64) -> Location {
        let block = (index / Self::FIRST_SEGMENT_LEN).saturating_add(1);
        let segment = block.ilog2() as usize;
        let before = ((1 << segment) - 1) * u128::from(Self::FIRST_SEGMENT_LEN);
        let index = (u128::from(index) - before) as u64;
        Location { segment, index }
    }

    /// Number of elements in `segment`.
    fn segment_length(segment: usize) -> u64 {
        Self::FIRST_SEGMENT_LEN << segment
    }

    fn segment_bytes(segment: usize) -> Option<usize> {
        let length = usize::try_from(Self::segment_length(segment)).ok()?;
        length.checked_mul(size_of::<T>())
    }

    #[inline]
    fn element(segment: u64, index: u64) -> Result<Ptr<T>> {
        let bytes = index.checked_mul(size_of::<T>() as u64);
        let at = bytes.and_then(|bytes| segment.checked_add(bytes));
        at.map(Ptr::at).or_corrupt(LABEL)
    }

    #[inline]
    fn segment_at(self, segment: usize) -> Ptr<u64> {
        let within = std::mem::offset_of!(Inner, segments) + segment * size_of::<u64>();
        Ptr::at(self.0.saturating_add(within as u64))
    }

    #[inline]
    fn length_at(self) -> Ptr<u64> {
        let within = std::mem::offset_of!(Inner, length);
        Ptr::at(self.0.saturating_add(within as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_map_to_consecutive_locations() {
        fn check<T: Plain>() {
            let expected = (0..).flat_map(|segment| {
                let indices = 0..HeapVec::<T>::segment_length(segment);
                indices.map(move |index| Location { segment, index })
            });
            for (index, location) in (0..10_000).zip(expected) {
                assert_eq!(HeapVec::<T>::locate(index), location, "{index}");
            }
            HeapVec::<T>::locate(u64::MAX);
        }
        check::<u8>();
        check::<u64>();
        check::<[u64; 3]>();
        check::<[u64; 20]>();
    }
}
