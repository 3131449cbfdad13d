//! Double-ended iteration over a range of B+-tree entries.

use std::cmp::Ordering;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use super::node::Node;
use super::path::{Descent, Path};
use super::{HeapBTreeMap, LABEL};
use crate::collections::OrderedKey;
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::transaction::Transaction;

/// An iterator over the entries of a [`HeapBTreeMap`] in key order, created by
/// [`HeapBTreeMap::range`] and [`HeapBTreeMap::iter`]. It ends after the first error.
#[derive(Debug)]
pub struct BTreeRange<'t, 's, K: OrderedKey, V: Plain> {
    tx: &'t Transaction<'s>,
    cursors: Option<Cursors>,
    /// Upper bound on the remaining leaves, used to detect cycles.
    leaves_left: u64,
    entry: PhantomData<fn() -> (K, V)>,
}

/// The two ends of the remaining range, which contains at least one entry.
#[derive(Debug)]
struct Cursors {
    /// Leaf and position of the first entry.
    front: (u64, usize),
    /// Path to the leaf of the last entry.
    back: Path,
    /// One past the position of the last entry in its leaf.
    end: usize,
}

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Iterates over all entries in key order. Use [`rev`](Iterator::rev) for descending order.
    pub fn iter<'t, 's>(self, tx: &'t Transaction<'s>) -> Result<BTreeRange<'t, 's, K, V>> {
        let all: (Bound<K::Query<'_>>, _) = (Bound::Unbounded, Bound::Unbounded);
        self.range(tx, all)
    }

    /// Iterates in key order over the entries whose keys are in `range`. Use [`rev`](Iterator::rev)
    /// for descending order.
    ///
    /// ```
    /// # use plurix::collections::HeapBTreeMap;
    /// # use plurix::Result;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let newest = station.transaction(|tx| {
    ///     let events = tx.named::<HeapBTreeMap<u64, u32>>("events")?;
    ///     events.extend(tx, (0..100).map(|time| (time, time as u32 % 7)))?;
    ///     let newest = events.range(tx, ..50)?.rev().take(2);
    ///     newest.map(|entry| entry.map(|(time, _)| *time)).collect::<Result<Vec<_>>>()
    /// })?;
    /// assert_eq!(newest, [49, 48]);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn range<'q, 't, 's>(
        self,
        tx: &'t Transaction<'s>,
        range: impl RangeBounds<K::Query<'q>>,
    ) -> Result<BTreeRange<'t, 's, K, V>> {
        let mut found = BTreeRange {
            tx,
            cursors: None,
            leaves_left: Node::<K, V>::count_max(tx),
            entry: PhantomData,
        };
        let Some(front) = found.seek_front(self, range.start_bound().cloned())? else {
            return Ok(found);
        };
        let leaf = Node::<K, V>::new(front.0);
        let first = leaf.key(tx, leaf.header(tx, 0)?, front.1)?;
        let is_inside = match range.end_bound() {
            Bound::Unbounded => true,
            Bound::Included(end) => first.compare(tx, *end)? != Ordering::Greater,
            Bound::Excluded(end) => first.compare(tx, *end)? == Ordering::Less,
        };
        if is_inside {
            let (back, end) = found.seek_back(self, range.end_bound().cloned())?;
            found.cursors = Some(Cursors { front, back, end });
        }
        Ok(found)
    }
}

impl<'t, K: OrderedKey, V: Plain> BTreeRange<'t, '_, K, V> {
    /// Finds the first entry that satisfies a lower bound.
    fn seek_front(
        &mut self,
        map: HeapBTreeMap<K, V>,
        bound: Bound<K::Query<'_>>,
    ) -> Result<Option<(u64, usize)>> {
        let (path, position) = match bound {
            Bound::Unbounded => (map.path(self.tx, Descent::First)?, 0),
            Bound::Included(key) => self.seek(map, key, 0)?,
            Bound::Excluded(key) => self.seek(map, key, 1)?,
        };
        self.forward(path.leaf::<K, V>().offset, position)
    }

    /// Finds the last entry that satisfies an upper bound. Returns the path to its leaf, and its
    /// position plus one.
    fn seek_back(
        &mut self,
        map: HeapBTreeMap<K, V>,
        bound: Bound<K::Query<'_>>,
    ) -> Result<(Path, usize)> {
        let (path, end) = match bound {
            Bound::Unbounded => {
                let path = map.path(self.tx, Descent::Last)?;
                let count = path.leaf::<K, V>().header(self.tx, 0)?.count();
                (path, count)
            }
            Bound::Included(key) => self.seek(map, key, 1)?,
            Bound::Excluded(key) => self.seek(map, key, 0)?,
        };
        self.backward(path, end)
    }

    /// Returns the path to the leaf for `key`, and the key's position plus `skip`. If the key is
    /// absent, the position is its insertion point.
    fn seek(
        &self,
        map: HeapBTreeMap<K, V>,
        key: K::Query<'_>,
        skip: usize,
    ) -> Result<(Path, usize)> {
        let (path, position) = map.locate(self.tx, key)?;
        let position = position.map(|position| position + skip);
        Ok((path, position.unwrap_or_else(|position| position)))
    }

    /// Returns the first entry at or after `position` in `leaf`, following the leaf links if
    /// necessary.
    fn forward(&mut self, mut leaf: u64, mut position: usize) -> Result<Option<(u64, usize)>> {
        loop {
            let head = Node::<K, V>::new(leaf).header(self.tx, 0)?;
            if position < head.count() {
                return Ok(Some((leaf, position)));
            }
            if head.link == 0 {
                return Ok(None);
            }
            self.count_leaf()?;
            (leaf, position) = (head.link, 0);
        }
    }

    /// Moves back to the nearest leaf that has an entry before `end`. Such an entry must exist.
    fn backward(&mut self, mut path: Path, mut end: usize) -> Result<(Path, usize)> {
        while end == 0 {
            self.count_leaf()?;
            path = path.previous_leaf::<K>(self.tx)?.or_corrupt(LABEL)?;
            end = path.leaf::<K, V>().header(self.tx, 0)?.count();
        }
        Ok((path, end))
    }

    fn count_leaf(&mut self) -> Result<()> {
        self.leaves_left = self.leaves_left.checked_sub(1).or_corrupt(LABEL)?;
        Ok(())
    }

    fn entry(&self, leaf: u64, position: usize) -> Result<(&'t K, &'t V)> {
        let leaf = Node::<K, V>::new(leaf);
        let head = leaf.header(self.tx, 0)?;
        let value = self.tx.get(leaf.value(head, position)?).or_corrupt(LABEL)?;
        Ok((leaf.key(self.tx, head, position)?, value))
    }

    fn take_front(&mut self, cursors: Cursors) -> Result<(&'t K, &'t V)> {
        let (leaf, position) = cursors.front;
        let found = self.entry(leaf, position)?;
        let is_last = leaf == cursors.back.leaf::<K, V>().offset && position + 1 >= cursors.end;
        if !is_last {
            let front = self.forward(leaf, position + 1)?.or_corrupt(LABEL)?;
            self.cursors = Some(Cursors { front, ..cursors });
        }
        Ok(found)
    }

    fn take_back(&mut self, mut cursors: Cursors) -> Result<(&'t K, &'t V)> {
        let (leaf, position) = (cursors.back.leaf::<K, V>().offset, cursors.end - 1);
        let found = self.entry(leaf, position)?;
        if cursors.front != (leaf, position) {
            (cursors.back, cursors.end) = self.backward(cursors.back, position)?;
            self.cursors = Some(cursors);
        }
        Ok(found)
    }
}

impl<'t, K: OrderedKey, V: Plain> Iterator for BTreeRange<'t, '_, K, V> {
    type Item = Result<(&'t K, &'t V)>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursors = self.cursors.take()?;
        Some(self.take_front(cursors))
    }
}

impl<K: OrderedKey, V: Plain> DoubleEndedIterator for BTreeRange<'_, '_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let cursors = self.cursors.take()?;
        Some(self.take_back(cursors))
    }
}
