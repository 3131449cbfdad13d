//! B+-tree nodes. A node has up to 50 unsorted slots and a permutation that gives their key order.
//! Leaves hold keys and values; inner nodes hold keys and children.
//!
//! ```text
//!  cache line 0:  link, magic, level, count, permutation    written by insertions and removals
//!  then           keys, by slot                             searches read the header and the keys
//!  then           values, by slot, cache-line aligned       written by value updates
//! ```
//!
//! A new entry takes any free slot, so an insertion moves only a few bytes of the permutation and
//! no entries (Mao, Kohler and Morris, "Cache Craftiness for Fast Multicore Key-Value Storage",
//! EuroSys 2012).

use std::cmp::Ordering;
use std::marker::PhantomData;

use super::LABEL;
use crate::collections::OrderedKey;
use crate::collections::blocks::{self, LINE_BYTES};
use crate::error::{OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Maximum number of entries per node, limited by the `order` array in the node's header.
const SLOTS_MAX: usize = 50;
/// Preferred node sizes as (bytes, minimum slots): an allocator size class, then a page. The first
/// size that fits its minimum number of slots is used. Nodes with larger entries grow as needed.
const SIZES: [(usize, usize); 2] = [(1344, 16), (4096, 8)];
/// Number of slots when the entries are too large for the preferred sizes.
const SLOTS_MIN: usize = 8;

/// The first cache line of a node.
#[crate::plain]
#[repr(C, align(64))]
pub(super) struct NodeHeader {
    /// In a leaf, the next leaf. In an inner node, the child for keys less than the first key.
    pub(super) link: u64,
    /// Identifies this memory as a node with the expected key and value types.
    magic: u32,
    /// Height above the leaves, which are at level zero.
    level: u8,
    count: u8,
    /// The permutation: slot indices in key order.
    order: [u8; SLOTS_MAX],
}

impl NodeHeader {
    pub(super) fn count(&self) -> usize {
        usize::from(self.count)
    }

    /// The occupied slots, in key order.
    fn slots(&self) -> &[u8] {
        &self.order[..self.count().min(SLOTS_MAX)]
    }

    fn free_slot(&self) -> usize {
        let slots = self.slots().iter();
        let bits = slots.map(|slot| 1u64.checked_shl((*slot).into()).unwrap_or(0));
        bits.fold(0, |used, bit| used | bit).trailing_ones() as usize
    }
}

/// A typed pointer to a node. In an inner node, `V` is the offset of a child.
#[derive(Clone, Copy)]
pub(super) struct Node<K, V> {
    pub(super) offset: u64,
    entry: PhantomData<fn() -> (K, V)>,
}

/// An inner node.
pub(super) type Branch<K> = Node<K, u64>;

/// The position of a key in a node (`Ok`), or the position at which to insert it (`Err`).
pub(super) type Position = std::result::Result<usize, usize>;

impl<K: OrderedKey, V: Plain> Node<K, V> {
    /// Maximum number of entries in a node.
    pub(super) const SLOTS: usize = {
        assert!(size_of::<K>() > 0 && size_of::<V>() > 0, "zero-sized type");
        assert!(align_of::<K>() <= LINE_BYTES && align_of::<V>() <= LINE_BYTES);
        let (mut found, mut size) = (0, 0);
        while size < SIZES.len() && found == 0 {
            let mut slots = SLOTS_MAX;
            while slots > 0 && Self::bytes_of(slots) > SIZES[size].0 {
                slots -= 1;
            }
            if slots >= SIZES[size].1 {
                found = slots;
            }
            size += 1;
        }
        if found == 0 { SLOTS_MIN } else { found }
    };
    /// Offset of the values within a node, in bytes.
    const VALUES_OFFSET: usize =
        LINE_BYTES + (Self::SLOTS * size_of::<K>()).next_multiple_of(LINE_BYTES);
    /// Size of a node, in bytes.
    const BYTES: usize = Self::bytes_of(Self::SLOTS);
    const MAGIC: u32 = (<K as Plain>::LAYOUT.0 ^ <V as Plain>::LAYOUT.0.rotate_left(7)) as u32 | 1;

    const fn bytes_of(slots: usize) -> usize {
        let keys = (slots * size_of::<K>()).next_multiple_of(LINE_BYTES);
        LINE_BYTES + keys + (slots * size_of::<V>()).next_multiple_of(LINE_BYTES)
    }

    pub(super) fn new(offset: u64) -> Self {
        let entry = PhantomData;
        Self { offset, entry }
    }

    /// Upper bound on the number of nodes in the heap.
    pub(super) fn count_max(tx: &Transaction<'_>) -> u64 {
        blocks::blocks_max(tx, Self::BYTES)
    }

    pub(super) fn create(
        tx: &mut Transaction<'_>,
        level: u8,
        link: u64,
        entries: &[(K, V)],
    ) -> Result<Self> {
        let node = Self::new(blocks::allocate(tx, Self::BYTES)?);
        let head = NodeHeader {
            link,
            magic: Self::MAGIC,
            level,
            count: entries.len() as u8,
            order: std::array::from_fn(|slot| slot as u8),
        };
        tx.set(Ptr::at(node.offset), head)?;
        let (keys, values): (Vec<K>, Vec<V>) = entries.iter().copied().unzip();
        let count = entries.len() as u64;
        tx.set_slice(Ptr::slice_at(node.key_at(0)?.offset(), count), &keys)?;
        tx.set_slice(Ptr::slice_at(node.value_at(0)?.offset(), count), &values)?;
        Ok(node)
    }

    pub(super) fn free(self, tx: &mut Transaction<'_>) -> Result<()> {
        // Clear the magic so that a dangling link is detected.
        self.header_mut(tx)?.magic = 0;
        blocks::free(tx, self.offset, Self::BYTES, LABEL)
    }

    /// Returns the header after validating that this is a node at `level`.
    #[inline]
    pub(super) fn header<'t>(self, tx: &'t Transaction<'_>, level: u8) -> Result<&'t NodeHeader> {
        let head: &NodeHeader = tx.get(Ptr::at(self.offset)).or_corrupt(LABEL)?;
        let is_valid = head.magic == Self::MAGIC && head.level == level;
        corrupt_if(!is_valid || head.count() > Self::SLOTS, LABEL)?;
        Ok(head)
    }

    pub(super) fn header_mut<'t>(self, tx: &'t mut Transaction<'_>) -> Result<&'t mut NodeHeader> {
        tx.get_mut(Ptr::at(self.offset)).or_corrupt(LABEL)
    }

    #[inline]
    fn slot(head: &NodeHeader, position: usize) -> Result<usize> {
        match head.slots().get(position) {
            Some(&slot) if usize::from(slot) < Self::SLOTS => Ok(usize::from(slot)),
            _ => Err(corrupt(LABEL)),
        }
    }

    fn key_at(self, slot: usize) -> Result<Ptr<K>> {
        let within = LINE_BYTES + slot * size_of::<K>();
        let at = self.offset.checked_add(within as u64);
        at.map(Ptr::at).or_corrupt(LABEL)
    }

    fn value_at(self, slot: usize) -> Result<Ptr<V>> {
        let within = Self::VALUES_OFFSET + slot * size_of::<V>();
        let at = self.offset.checked_add(within as u64);
        at.map(Ptr::at).or_corrupt(LABEL)
    }

    /// Returns a pointer to the value of the entry at `position`.
    pub(super) fn value(self, head: &NodeHeader, position: usize) -> Result<Ptr<V>> {
        self.value_at(Self::slot(head, position)?)
    }

    pub(super) fn key<'t>(
        self,
        tx: &'t Transaction<'_>,
        head: &NodeHeader,
        position: usize,
    ) -> Result<&'t K> {
        let key = self.key_at(Self::slot(head, position)?)?;
        tx.get(key).or_corrupt(LABEL)
    }

    pub(super) fn entry(
        self,
        tx: &Transaction<'_>,
        head: &NodeHeader,
        position: usize,
    ) -> Result<(K, V)> {
        let value = *tx.get(self.value(head, position)?).or_corrupt(LABEL)?;
        Ok((*self.key(tx, head, position)?, value))
    }

    /// Returns copies of the entries from position `from` onward.
    pub(super) fn entries(
        self,
        tx: &Transaction<'_>,
        head: &NodeHeader,
        from: usize,
    ) -> Result<Vec<(K, V)>> {
        let entry = |position| self.entry(tx, head, position);
        (from..head.count()).map(entry).collect()
    }

    /// Binary search for `query`. Reading all keys as one slice adds no conflicts, because any
    /// transaction that changes a key also writes the header.
    #[inline]
    pub(super) fn search(
        self,
        tx: &Transaction<'_>,
        head: &NodeHeader,
        query: K::Query<'_>,
    ) -> Result<Position> {
        let keys = Ptr::<[K]>::slice_at(self.key_at(0)?.offset(), Self::SLOTS as u64);
        let keys = tx.get(keys).or_corrupt(LABEL)?;
        let (mut low, mut high) = (0, head.count());
        while low < high {
            let middle = (low + high) / 2;
            let key = keys.get(Self::slot(head, middle)?);
            match key.or_corrupt(LABEL)?.compare(tx, query)? {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(Ok(middle)),
                Ordering::Greater => high = middle,
            }
        }
        Ok(Err(low))
    }

    /// Inserts an entry at `position`. The node must not be full.
    pub(super) fn insert(
        self,
        tx: &mut Transaction<'_>,
        position: usize,
        (key, value): (K, V),
    ) -> Result<()> {
        let head = self.header_mut(tx)?;
        let (slot, count) = (head.free_slot(), head.count());
        let is_full = slot >= Self::SLOTS || count >= Self::SLOTS;
        corrupt_if(is_full || position > count, LABEL)?;
        head.order.copy_within(position..count, position + 1);
        head.order[position] = slot as u8;
        head.count += 1;
        tx.set(self.key_at(slot)?, key).or_corrupt(LABEL)?;
        tx.set(self.value_at(slot)?, value).or_corrupt(LABEL)
    }

    /// Removes the entry at `position`, which must exist.
    pub(super) fn remove(self, tx: &mut Transaction<'_>, position: usize) -> Result<()> {
        let head = self.header_mut(tx)?;
        let count = head.count();
        corrupt_if(position >= count || count > Self::SLOTS, LABEL)?;
        head.order.copy_within(position + 1..count, position);
        head.count -= 1;
        Ok(())
    }

    /// Removes all entries from position `from` onward.
    pub(super) fn truncate(self, tx: &mut Transaction<'_>, from: usize) -> Result<()> {
        let head = self.header_mut(tx)?;
        head.count = head.count.min(from as u8);
        Ok(())
    }
}

impl<K: OrderedKey> Branch<K> {
    /// Returns child `index`. An inner node has one more child than it has keys.
    #[inline]
    pub(super) fn child(
        self,
        tx: &Transaction<'_>,
        head: &NodeHeader,
        index: usize,
    ) -> Result<u64> {
        match index.checked_sub(1) {
            None => Ok(head.link),
            Some(entry) => tx.get(self.value(head, entry)?).copied().or_corrupt(LABEL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<K: OrderedKey, V: Plain>(expected: usize) {
        assert_eq!(Node::<K, V>::SLOTS, expected);
        assert!(Node::<K, V>::VALUES_OFFSET.is_multiple_of(LINE_BYTES));
        let end = Node::<K, V>::VALUES_OFFSET + expected * size_of::<V>();
        assert!(end <= Node::<K, V>::BYTES);
    }

    #[test]
    fn slot_count_depends_on_entry_size() {
        check::<u64, u64>(50);
        check::<u8, u8>(50);
        check::<[u8; 32], u64>(32);
        check::<u64, [u64; 16]>(29);
        check::<u64, [u64; 512]>(SLOTS_MIN);
    }
}
