//! A FIFO queue whose producers and consumers touch different cache lines unless it is nearly
//! empty.
//!
//! ```text
//!  header, cache line 0: head   first segment, pop count     consumers
//!  header, cache line 1: tail   last segment, push count     producers
//!
//!  head ──► segment ──next──► segment ──next──► segment ◄── tail
//!           [marker, value] [marker, value] …
//! ```
//!
//! A consumer does not read the tail to find out whether an element exists. It reads the slot's
//! marker, which is zero until a producer fills the slot. A consumer of an empty queue therefore
//! conflicts only with the producer that fills that slot.

use std::time::Duration;

use zerocopy::FromZeros as _;

use super::blocks::{self, LINE_BYTES};
use super::{check_fingerprint, handle};
use crate::error::{OrCorrupt as _, Result, corrupt};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const LABEL: &str = "queue";
/// Target segment size: an allocator size class that is a multiple of the cache line size.
const SEGMENT_BYTES: usize = 1344;
/// Minimum number of slots per segment, regardless of the element size.
const SLOTS_MIN: usize = 8;

#[crate::plain]
#[repr(C, align(64))]
struct Inner {
    head: End,
    tail: End,
}

/// The head or the tail of a queue.
#[crate::plain]
struct End {
    fingerprint: u64,
    segment: u64,
    /// Total number of elements ever popped (head) or pushed (tail).
    position: u64,
    unused: [u64; 5],
}

handle!(
    /// A first-in, first-out queue in the heap.
    ///
    /// | operation | cost | reads | writes |
    /// |---|---|---|---|
    /// | [`push`](HeapQueue::push) | O(1) | tail | tail, a slot |
    /// | [`pop`](HeapQueue::pop) | O(1) | head, a slot | head |
    /// | [`pop_wait`](HeapQueue::pop_wait) | O(1) | head, a slot | head |
    /// | [`peek`](HeapQueue::peek) | O(1) | head, a slot | |
    /// | [`len`](HeapQueue::len) | O(1) | head, tail | |
    /// | [`iter`](HeapQueue::iter) | O(n) | head, all slots | |
    ///
    /// Producers conflict with other producers, and consumers with other consumers. A producer
    /// conflicts with a consumer only if their slots share a cache line, which happens when the
    /// queue is nearly empty, or in the allocator, once per segment of about 1300 bytes. `len`
    /// conflicts with both, so prefer [`is_empty`](HeapQueue::is_empty), which reads only one slot.
    ///
    /// ```
    /// use plurix::collections::HeapQueue;
    /// # let mut cluster = plurix::Cluster::local(2)?;
    /// # let [producer, consumer] = cluster.stations() else { unreachable!() };
    /// producer.transaction(|tx| {
    ///     let jobs = tx.named::<HeapQueue<u64>>("jobs")?;
    ///     jobs.extend(tx, [3, 1, 2])
    /// })?;
    /// consumer.latest()?;
    /// let first = consumer.transaction(|tx| tx.named::<HeapQueue<u64>>("jobs")?.pop(tx))?;
    /// assert_eq!(first, Some(3));
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapQueue [T: Plain],
    /// The header of a [`HeapQueue`].
    QueueHeader holds Inner
);

impl<T: Plain> HeapQueue<T> {
    /// Offset of the value within a slot, after the marker.
    const VALUE_OFFSET: usize = {
        assert!(size_of::<T>() > 0, "zero-sized elements are not supported");
        assert!(
            align_of::<T>() <= LINE_BYTES,
            "element alignment must not exceed a cache line"
        );
        if align_of::<T>() > size_of::<u64>() {
            align_of::<T>()
        } else {
            size_of::<u64>()
        }
    };
    /// Size of a slot, in bytes.
    const STRIDE: usize =
        (Self::VALUE_OFFSET + size_of::<T>()).next_multiple_of(Self::VALUE_OFFSET);
    const SLOTS: u64 = match (SEGMENT_BYTES - LINE_BYTES) / Self::STRIDE {
        ..SLOTS_MIN => SLOTS_MIN as u64,
        fit => fit as u64,
    };
    /// Size of a segment, in bytes. Its first cache line holds the link to the next segment.
    const BYTES: usize = LINE_BYTES + Self::SLOTS as usize * Self::STRIDE;

    /// Creates an empty queue.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let end = End {
            fingerprint: Self::FINGERPRINT,
            segment: blocks::allocate_zeroed(tx, Self::BYTES)?,
            position: 0,
            unused: [0; 5],
        };
        let head = end;
        let tail = end;
        Self::make(tx, Inner { head, tail })
    }

    /// Appends `value`.
    pub fn push(self, tx: &mut Transaction<'_>, value: T) -> Result<()> {
        let tail = self.end(tx, self.tail())?;
        let (mut segment, position) = (tail.segment, tail.position);
        if position > 0 && position.is_multiple_of(Self::SLOTS) {
            let new_segment = blocks::allocate_zeroed(tx, Self::BYTES)?;
            tx.set(Ptr::at(segment), new_segment).or_corrupt(LABEL)?;
            segment = new_segment;
        }
        let slot = Self::slot(segment, position)?;
        tx.set(Self::value(slot)?, value).or_corrupt(LABEL)?;
        tx.set(Ptr::at(slot), slot_marker(position))
            .or_corrupt(LABEL)?;
        let tail = tx.get_mut(self.tail())?;
        (tail.segment, tail.position) = (segment, position.wrapping_add(1));
        Ok(())
    }

    /// Appends every element of `values`.
    pub fn extend(
        self,
        tx: &mut Transaction<'_>,
        values: impl IntoIterator<Item = T>,
    ) -> Result<()> {
        let mut values = values.into_iter();
        values.try_for_each(|value| self.push(tx, value))
    }

    /// Removes and returns the first element, or returns `None` if the queue is empty.
    pub fn pop(self, tx: &mut Transaction<'_>) -> Result<Option<T>> {
        let head = self.end(tx, self.head())?;
        let Some((segment, at)) = Self::find(tx, head.segment, head.position)? else {
            return Ok(None);
        };
        let value = *tx.get(at).or_corrupt(LABEL)?;
        if segment != head.segment {
            blocks::free(tx, head.segment, Self::BYTES, LABEL)?;
        }
        let end = tx.get_mut(self.head())?;
        end.segment = segment;
        end.position = head.position.wrapping_add(1);
        Ok(Some(value))
    }

    /// Removes and returns the first element, waiting for one if the queue is empty.
    ///
    /// To wait, this returns an error that the closure must propagate, as `?` does. The transaction
    /// then sleeps and runs again after a push. It watches the queue's head and one slot, and a
    /// change to anything else that the closure has read also wakes it.
    ///
    /// ```
    /// use plurix::collections::HeapQueue;
    /// # use plurix::{Cluster, Result};
    /// # fn main() -> Result<()> {
    /// # let mut cluster = Cluster::local(2)?;
    /// # let [producer, consumer] = cluster.stations() else { unreachable!() };
    /// let jobs = producer.transaction(|tx| tx.named::<HeapQueue<u64>>("jobs"))?;
    /// consumer.latest()?;
    /// std::thread::scope(|scope| {
    ///     let job = scope.spawn(|| consumer.transaction(|tx| jobs.pop_wait(tx)));
    ///     producer.transaction(|tx| jobs.push(tx, 7))?;
    ///     assert_eq!(job.join().unwrap()?, 7);
    ///     Ok(())
    /// })
    /// # }
    /// ```
    pub fn pop_wait(self, tx: &mut Transaction<'_>) -> Result<T> {
        self.pop(tx)?.ok_or_else(|| tx.wait_for_change())
    }

    /// Like [`pop_wait`](Self::pop_wait), but returns `None` after `timeout`, measured from the
    /// first wait of this transaction.
    ///
    /// ```
    /// use plurix::collections::HeapQueue;
    /// # use std::time::Duration;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let jobs = station.transaction(|tx| tx.named::<HeapQueue<u64>>("jobs"))?;
    /// let soon = Duration::from_millis(5);
    /// let job = station.transaction(|tx| jobs.pop_wait_for(tx, soon))?;
    /// assert_eq!(job, None);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn pop_wait_for(self, tx: &mut Transaction<'_>, timeout: Duration) -> Result<Option<T>> {
        match self.pop(tx)? {
            None if !tx.has_timed_out() => Err(tx.wait_for_change_for(timeout)),
            found => Ok(found),
        }
    }

    /// Removes and returns up to `max_count` elements, in order.
    pub fn drain(self, tx: &mut Transaction<'_>, max_count: usize) -> Result<Vec<T>> {
        let mut values = Vec::new();
        while values.len() < max_count
            && let Some(value) = self.pop(tx)?
        {
            values.push(value);
        }
        Ok(values)
    }

    /// Returns the first element without removing it.
    pub fn peek<'t>(self, tx: &'t Transaction<'_>) -> Result<Option<&'t T>> {
        let head = self.end(tx, self.head())?;
        let value = Self::find(tx, head.segment, head.position)?.map(|(_, at)| at);
        value.map(|at| tx.get(at).or_corrupt(LABEL)).transpose()
    }

    /// Returns whether the queue is empty. Reads one slot, but not the tail.
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(self.peek(tx)?.is_none())
    }

    /// Returns the number of elements. Reads both ends, so it conflicts with every push and pop.
    pub fn len(self, tx: &Transaction<'_>) -> Result<u64> {
        let (popped, pushed) = (self.popped(tx)?, self.pushed(tx)?);
        pushed.checked_sub(popped).or_corrupt(LABEL)
    }

    /// Returns the total number of elements ever pushed.
    pub fn pushed(self, tx: &Transaction<'_>) -> Result<u64> {
        Ok(self.end(tx, self.tail())?.position)
    }

    /// Returns the total number of elements ever removed.
    pub fn popped(self, tx: &Transaction<'_>) -> Result<u64> {
        Ok(self.end(tx, self.head())?.position)
    }

    /// Iterates over the elements in order, without removing them.
    pub fn iter<'t, 's>(self, tx: &'t Transaction<'s>) -> Result<QueueIter<'t, 's, T>> {
        let head = self.end(tx, self.head())?;
        Ok(QueueIter {
            tx,
            queue: self,
            segment: head.segment,
            position: head.position,
            remaining: blocks::blocks_max(tx, Self::STRIDE),
        })
    }

    /// Removes all elements and frees their memory.
    pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
        let tail = self.end(tx, self.tail())?;
        let head = self.end(tx, self.head())?;
        let mut segment = head.segment;
        let mut remaining = blocks::blocks_max(tx, Self::BYTES);
        while segment != tail.segment {
            let next = *tx.get(Ptr::<u64>::at(segment)).or_corrupt(LABEL)?;
            blocks::free(tx, segment, Self::BYTES, LABEL)?;
            remaining = remaining.checked_sub(1).or_corrupt(LABEL)?;
            segment = next;
        }
        let end = tx.get_mut(self.head())?;
        (end.segment, end.position) = (tail.segment, tail.position);
        Ok(())
    }

    /// Frees the queue and its elements, but not the memory that the elements point to.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.clear(tx)?;
        let segment = tx.get(self.tail())?.segment;
        blocks::free(tx, segment, Self::BYTES, LABEL)?;
        // Clear the fingerprints so that using a stale handle fails.
        for end in [self.head(), self.tail()] {
            *tx.get_mut(end)? = End::new_zeroed();
        }
        tx.free(self.inner()).or_corrupt(LABEL)
    }

    /// Returns the segment and the value of element `position` if its slot is filled. The slot is
    /// in the segment `start`, or is the first one of the next segment.
    #[inline]
    fn find(tx: &Transaction<'_>, start: u64, position: u64) -> Result<Option<(u64, Ptr<T>)>> {
        let mut segment = start;
        if position > 0 && position.is_multiple_of(Self::SLOTS) {
            segment = *tx.get(Ptr::<u64>::at(segment)).or_corrupt(LABEL)?;
            if segment == 0 {
                return Ok(None);
            }
        }
        let slot = Self::slot(segment, position)?;
        match *tx.get(Ptr::<u64>::at(slot)).or_corrupt(LABEL)? {
            0 => Ok(None),
            found if found == slot_marker(position) => Ok(Some((segment, Self::value(slot)?))),
            _ => Err(corrupt(LABEL)),
        }
    }

    #[inline]
    fn end(self, tx: &Transaction<'_>, end: Ptr<End>) -> Result<End> {
        let end = *tx.get(end)?;
        check_fingerprint(end.fingerprint, Self::FINGERPRINT, LABEL)?;
        Ok(end)
    }

    fn head(self) -> Ptr<End> {
        Ptr::at(self.0)
    }

    fn tail(self) -> Ptr<End> {
        Ptr::at(self.0.saturating_add(size_of::<End>() as u64))
    }

    /// Heap offset of the slot of element `position`, which is in `segment`.
    fn slot(segment: u64, position: u64) -> Result<u64> {
        let within = LINE_BYTES as u64 + position % Self::SLOTS * Self::STRIDE as u64;
        segment.checked_add(within).or_corrupt(LABEL)
    }

    fn value(slot: u64) -> Result<Ptr<T>> {
        let value = slot.checked_add(Self::VALUE_OFFSET as u64);
        value.map(Ptr::at).or_corrupt(LABEL)
    }
}

/// The marker of element `position`, which is unique and never zero.
fn slot_marker(position: u64) -> u64 {
    position.wrapping_add(1).max(1)
}

/// An iterator over a [`HeapQueue`], created by [`HeapQueue::iter`]. It ends after the first error.
#[derive(Debug)]
pub struct QueueIter<'t, 's, T: Plain> {
    tx: &'t Transaction<'s>,
    queue: HeapQueue<T>,
    segment: u64,
    position: u64,
    /// Upper bound on the remaining elements, used to detect cycles.
    remaining: u64,
}

impl<'t, T: Plain> QueueIter<'t, '_, T> {
    fn try_next(&mut self) -> Result<Option<&'t T>> {
        let Some((segment, at)) = HeapQueue::<T>::find(self.tx, self.segment, self.position)?
        else {
            return Ok(None);
        };
        self.remaining = self.remaining.checked_sub(1).or_corrupt(LABEL)?;
        self.segment = segment;
        self.position = self.position.wrapping_add(1);
        self.tx.get(at).map(Some).or_corrupt(LABEL)
    }
}

impl<'t, T: Plain> Iterator for QueueIter<'t, '_, T> {
    type Item = Result<&'t T>;

    fn next(&mut self) -> Option<Result<&'t T>> {
        if self.queue.is_null() {
            return None;
        }
        let result = self.try_next();
        if result.is_err() {
            self.queue = HeapQueue::null();
        }
        result.transpose()
    }
}
