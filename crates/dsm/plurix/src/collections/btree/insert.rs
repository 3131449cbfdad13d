//! B+-tree insertion and node splitting.

use super::node::{Branch, Node, Position};
use super::path::{Descent, Path};
use super::{HeapBTreeMap, LABEL, LEVELS_MAX};
use crate::collections::OrderedKey;
use crate::error::{OrCorrupt as _, Result, corrupt_if};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Sets the value of `key` and returns the previous value.
    pub fn insert(
        self,
        tx: &mut Transaction<'_>,
        key: K::Query<'_>,
        value: V,
    ) -> Result<Option<V>> {
        let existing = self.find_or_add(tx, key, || value)?;
        let old = existing.map(|at| tx.get_mut(at).or_corrupt(LABEL));
        Ok(old.transpose()?.map(|old| std::mem::replace(old, value)))
    }

    /// Sets the value of `key` without reading the previous value, so concurrent updates of the
    /// same key do not conflict. Returns whether the key existed.
    pub fn set(self, tx: &mut Transaction<'_>, key: K::Query<'_>, value: V) -> Result<bool> {
        let existing = self.find_or_add(tx, key, || value)?;
        if let Some(at) = existing {
            tx.set(at, value).or_corrupt(LABEL)?;
        }
        Ok(existing.is_some())
    }

    /// Returns the value of `key` for modification in place, first inserting the result of `make`
    /// if the key is absent.
    ///
    /// ```
    /// # use plurix::collections::HeapBTreeMap;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let votes = station.transaction(|tx| {
    ///     let votes = tx.named::<HeapBTreeMap<u32, u64>>("votes")?;
    ///     for candidate in [3, 1, 3] {
    ///         *votes.get_or_insert_with(tx, candidate, || 0)? += 1;
    ///     }
    ///     votes.get(tx, 3).map(|count| count.copied())
    /// })?;
    /// assert_eq!(votes, Some(2));
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn get_or_insert_with<'t>(
        self,
        tx: &'t mut Transaction<'_>,
        key: K::Query<'_>,
        make: impl FnOnce() -> V,
    ) -> Result<&'t mut V> {
        self.find_or_add(tx, key, make)?;
        self.get_mut(tx, key)?.or_corrupt(LABEL)
    }

    /// Returns a pointer to the value of `key`. If the key is absent, inserts the result of `make`
    /// and returns `None`.
    fn find_or_add(
        self,
        tx: &mut Transaction<'_>,
        key: K::Query<'_>,
        make: impl FnOnce() -> V,
    ) -> Result<Option<Ptr<V>>> {
        let (path, position) = self.locate(tx, key)?;
        let leaf = path.leaf::<K, V>();
        match position {
            Ok(position) => leaf.value(leaf.header(tx, 0)?, position).map(Some),
            Err(position) => self.add(tx, &path, position, key, make()).map(|_| None),
        }
    }

    /// Returns the path to the leaf for `key`, and the key's position in that leaf.
    pub(super) fn locate(
        self,
        tx: &Transaction<'_>,
        key: K::Query<'_>,
    ) -> Result<(Path, Position)> {
        let path = self.path(tx, Descent::ToKey(key))?;
        let leaf = path.leaf::<K, V>();
        let position = leaf.search(tx, leaf.header(tx, 0)?, key)?;
        Ok((path, position))
    }

    /// Inserts a new entry at `position` in the path's leaf. Returns false if the leaf was split,
    /// which invalidates the path.
    pub(super) fn add(
        self,
        tx: &mut Transaction<'_>,
        path: &Path,
        position: usize,
        key: K::Query<'_>,
        value: V,
    ) -> Result<bool> {
        let entry = (K::store(tx, key)?, value);
        self.adjust_len(tx, 1)?;
        let leaf = path.leaf::<K, V>();
        let head = *leaf.header(tx, 0)?;
        if head.count() < Node::<K, V>::SLOTS {
            leaf.insert(tx, position, entry)?;
            return Ok(true);
        }
        // An append suggests sequential insertion, so leave the leaf full instead of halving it.
        let at_end = position == head.count() && path.is_last::<K>(tx)?;
        let from = if at_end { position } else { head.count() / 2 };
        let mut moved = leaf.entries(tx, &head, from)?;
        leaf.truncate(tx, from)?;
        if position > from || at_end {
            insert_moved(&mut moved, position - from, entry)?;
        } else {
            leaf.insert(tx, position, entry)?;
        }
        let right = Node::<K, V>::create(tx, 0, head.link, &moved)?;
        leaf.header_mut(tx)?.link = right.offset;
        let (separator, _) = moved.first().or_corrupt(LABEL)?;
        self.add_child(tx, path, at_end, (*separator, right.offset))?;
        Ok(false)
    }

    /// Inserts `added` after the path's child in the parent node, and splits full ancestors.
    fn add_child(
        self,
        tx: &mut Transaction<'_>,
        path: &Path,
        at_end: bool,
        mut added: (K, u64),
    ) -> Result<()> {
        for level in 1..=path.root_level {
            let node: Branch<K> = path.node(level);
            let (head, position) = (*node.header(tx, level)?, path.child(level));
            let count = head.count();
            if count < Branch::<K>::SLOTS {
                return node.insert(tx, position, added);
            }
            let middle = if at_end { count - 1 } else { count / 2 };
            let (key, link) = node.entry(tx, &head, middle)?;
            let mut moved = node.entries(tx, &head, middle + 1)?;
            node.truncate(tx, middle)?;
            if position > middle {
                insert_moved(&mut moved, position - middle - 1, added)?;
            } else {
                node.insert(tx, position, added)?;
            }
            added = (key, Branch::<K>::create(tx, level, link, &moved)?.offset);
        }
        // The root was split, so create a new root above it and its new sibling.
        let level = path.root_level + 1;
        corrupt_if(usize::from(level) >= LEVELS_MAX, LABEL)?;
        let (old_root, _) = self.root(tx)?;
        let root = Branch::<K>::create(tx, level, old_root, &[added])?;
        self.set_root(tx, root.offset, level)
    }
}

/// Inserts an entry into the list of entries that are moving to a new node.
fn insert_moved<E>(moved: &mut Vec<E>, position: usize, entry: E) -> Result<()> {
    corrupt_if(position > moved.len(), LABEL)?;
    moved.insert(position, entry);
    Ok(())
}
