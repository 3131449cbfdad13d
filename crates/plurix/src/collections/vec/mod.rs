//! A vector whose elements never move: segments of doubling size, found by a table.
//!
//! ```text
//!  header, lines 0..6: fingerprint, table ──► segments of B, 2B, 4B, … elements
//!  header, line 6:     length
//! ```
//!
//! With B a power of two, element `i` is in segment `log2(i / B + 1)` (Brodnik, Carlsson, Demaine,
//! Munro and Sedgewick, "Resizable Arrays in Optimal Time and Space", WADS 1999, in its simplest form).

mod bulk;
mod iter;

pub use iter::Iter;

use super::blocks::{self, LINE_BYTES};
use super::{check_fingerprint, handle};
use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const WHAT: &str = "vector";
/// Segments that a vector has at most; the last has more elements than any heap.
const SEGMENTS_MAX: usize = 47;
/// Elements of the first segment take a line at least.
const FIRST_SEGMENT_BYTES: usize = LINE_BYTES;

#[crate::plain]
#[repr(C, align(64))]
struct Inner {
    fingerprint: u64,
    segments: [u64; SEGMENTS_MAX],
    length: u64,
    unused: [u64; 7],
}

handle!(
    /// A vector in the heap, of plain values that never move once they are pushed.
    ///
    /// | operation | cost | reads | writes |
    /// |---|---|---|---|
    /// | [`get`](HeapVec::get), [`get_mut`](HeapVec::get_mut), [`set`](HeapVec::set) | O(1) | length, table; the element but for `set` | the element but for `get` |
    /// | [`push`](HeapVec::push), [`pop`](HeapVec::pop) | O(1) | length, table | length, the element |
    /// | [`slot`](HeapVec::slot) | O(1) | table | |
    /// | [`extend_from_slice`](HeapVec::extend_from_slice), iterating | O(n) | length, table | |
    ///
    /// The table has lines of its own, which are written only when a segment is added: as often as the
    /// vector has doubled. The length has a line of its own, too, so two stations that push conflict,
    /// and whoever asks for an element by its index conflicts with who pushes. Who knows that an
    /// element is there keeps its [`ptr`](HeapVec::ptr), or asks for its [`slot`](HeapVec::slot), and
    /// conflicts with nobody but writers of that element's line.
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

/// Where an element is: segment, and index within it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Location {
    segment: usize,
    index: u64,
}

impl<T: Plain> HeapVec<T> {
    /// Elements of the first segment: a power of two.
    const FIRST_SEGMENT_LEN: u64 = {
        assert!(size_of::<T>() > 0, "a value in the heap has bytes");
        assert!(
            align_of::<T>() <= LINE_BYTES,
            "elements are aligned to lines"
        );
        let fit = (FIRST_SEGMENT_BYTES / size_of::<T>()) as u64;
        if fit == 0 { 1 } else { fit.next_power_of_two() }
    };

    /// An empty vector.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let inner = Inner {
            fingerprint: Self::FINGERPRINT,
            segments: [0; SEGMENTS_MAX],
            length: 0,
            unused: [0; 7],
        };
        Self::make(tx, inner)
    }

    /// How many elements there are. O(1); reads the length.
    ///
    /// # Errors
    /// [`ErrorKind::LayoutMismatch`] if this is no vector of `T`, [`ErrorKind::Corrupt`] if it is
    /// damaged, and as [`Transaction::get`].
    #[inline]
    pub fn len(self, tx: &Transaction<'_>) -> Result<u64> {
        self.check(tx)?;
        tx.get(self.length_at()).copied()
    }

    /// Whether there are no elements.
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(self.len(tx)? == 0)
    }

    /// Element `index`; `None` beyond the end.
    #[inline]
    pub fn get<'t>(self, tx: &'t Transaction<'_>, index: u64) -> Result<Option<&'t T>> {
        let value = self.ptr(tx, index)?;
        value.map(|at| tx.get(at).or_corrupt(WHAT)).transpose()
    }

    /// Element `index`, to be changed in place; `None` beyond the end.
    #[inline]
    pub fn get_mut<'t>(self, tx: &'t mut Transaction<'_>, index: u64) -> Result<Option<&'t mut T>> {
        let value = self.ptr(tx, index)?;
        value.map(|at| tx.get_mut(at).or_corrupt(WHAT)).transpose()
    }

    /// Replaces element `index` without reading it; returns whether there is one.
    pub fn set(self, tx: &mut Transaction<'_>, index: u64, value: T) -> Result<bool> {
        match self.ptr(tx, index)? {
            Some(ptr) => tx.set(ptr, value).map(|()| true).or_corrupt(WHAT),
            None => Ok(false),
        }
    }

    /// Where element `index` is, as long as it is in the vector; `None` beyond the end. Reads the
    /// length, but whoever uses the pointer later does not.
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
        self.slot(tx, index)?.or_corrupt(WHAT).map(Some)
    }

    /// Where element `index` is or was, without asking for the length: for who knows that it is there,
    /// and does not want to conflict with who pushes. `None` if the vector has no memory for it.
    /// Beyond the end it leads to whatever was left there, even if another station shortens the vector
    /// at the same time.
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

    /// Appends `value`; returns its index. O(1): no other element moves.
    pub fn push(self, tx: &mut Transaction<'_>, value: T) -> Result<u64> {
        let index = self.len(tx)?;
        let ptr = self.reserve_slot(tx, index)?;
        tx.set(ptr, value).or_corrupt(WHAT)?;
        *tx.get_mut(self.length_at())? = index + 1;
        Ok(index)
    }

    /// Removes the last element. Its memory stays the vector's, for the next push; see
    /// [`shrink_to_fit`](Self::shrink_to_fit).
    pub fn pop(self, tx: &mut Transaction<'_>) -> Result<Option<T>> {
        let Some(last) = self.len(tx)?.checked_sub(1) else {
            return Ok(None);
        };
        let value = self.get(tx, last)?.copied();
        *tx.get_mut(self.length_at())? = last;
        Ok(value)
    }

    /// Removes element `index` and puts the last one in its place; `None` beyond the end. O(1).
    pub fn swap_remove(self, tx: &mut Transaction<'_>, index: u64) -> Result<Option<T>> {
        let Some(found) = self.get(tx, index)?.copied() else {
            return Ok(None);
        };
        let last = self.pop(tx)?.or_corrupt(WHAT)?;
        self.set(tx, index, last)?;
        Ok(Some(found))
    }

    /// The pointer to the place of element `index`, in a segment that is made if need be.
    fn reserve_slot(self, tx: &mut Transaction<'_>, index: u64) -> Result<Ptr<T>> {
        let location = Self::locate(index);
        if location.segment >= SEGMENTS_MAX {
            return Err(corrupt(WHAT));
        }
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
        check_fingerprint(fingerprint, Self::FINGERPRINT, WHAT)
    }

    #[inline]
    fn locate(index: u64) -> Location {
        let block = (index / Self::FIRST_SEGMENT_LEN).saturating_add(1);
        let segment = block.ilog2() as usize;
        let before = ((1 << segment) - 1) * u128::from(Self::FIRST_SEGMENT_LEN);
        Location {
            segment,
            index: (u128::from(index) - before) as u64,
        }
    }

    /// Elements of a segment.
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
        at.map(Ptr::at).or_corrupt(WHAT)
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
            let mut expected = Location {
                segment: 0,
                index: 0,
            };
            for index in 0..10_000 {
                assert_eq!(HeapVec::<T>::locate(index), expected, "{index}");
                expected.index += 1;
                if expected.index == HeapVec::<T>::segment_length(expected.segment) {
                    expected.segment += 1;
                    expected.index = 0;
                }
            }
            HeapVec::<T>::locate(u64::MAX);
        }
        check::<u8>();
        check::<u64>();
        check::<[u64; 3]>();
        check::<[u64; 20]>();
    }
}
