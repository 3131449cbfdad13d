//! B+-tree removal and merging of underfull nodes.

use super::node::{Branch, Node};
use super::path::Path;
use super::{HeapBTreeMap, is_same_key};
use crate::collections::{OrderedKey, PlainKey};
use crate::error::Result;
use crate::plain::Plain;
use crate::transaction::Transaction;

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Removes `key` and returns its value. A leaf that is at most a quarter full is merged with a
    /// sibling if the result is at most three quarters full.
    pub fn remove(self, tx: &mut Transaction<'_>, key: K::Query<'_>) -> Result<Option<V>> {
        let (path, Ok(position)) = self.locate(tx, key)? else {
            return Ok(None);
        };
        let leaf = path.leaf::<K, V>();
        let head = *leaf.header(tx, 0)?;
        let (key, value) = leaf.entry(tx, &head, position)?;
        leaf.remove(tx, position)?;
        self.adjust_len(tx, -1)?;
        let separator = path.separator::<K>(tx)?;
        if !separator.is_some_and(|separator| is_same_key(&separator, &key)) {
            key.release(tx)?;
        }
        self.merge(tx, &path)?;
        Ok(Some(value))
    }

    /// Merges the underfull nodes on the path with their siblings, from the leaf upward, and
    /// removes roots that have only one child.
    fn merge(self, tx: &mut Transaction<'_>, path: &Path) -> Result<()> {
        let mut is_merged = merge_node::<K, V>(tx, path, 0, |_, _| None)?;
        for level in 1..path.root_level {
            is_merged = is_merged && merge_node(tx, path, level, |key: K, link| Some((key, link)))?;
        }
        if is_merged { self.shrink(tx) } else { Ok(()) }
    }

    fn shrink(self, tx: &mut Transaction<'_>) -> Result<()> {
        loop {
            let (root, level) = self.root(tx)?;
            let node = Branch::<K>::new(root);
            if level == 0 || node.header(tx, level)?.count() > 0 {
                return Ok(());
            }
            let only_child = node.header(tx, level)?.link;
            self.set_root(tx, only_child, level - 1)?;
            node.free(tx)?;
        }
    }
}

impl<K: PlainKey + Ord, V: Plain> HeapBTreeMap<K, V> {
    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(self, tx: &mut Transaction<'_>) -> Result<Option<(K, V)>> {
        match self.first(tx)?.map(|(key, _)| *key) {
            Some(key) => Ok(self.remove(tx, key)?.map(|value| (key, value))),
            None => Ok(None),
        }
    }

    /// Removes and returns the entry with the largest key.
    pub fn pop_last(self, tx: &mut Transaction<'_>) -> Result<Option<(K, V)>> {
        match self.last(tx)?.map(|(key, _)| *key) {
            Some(key) => Ok(self.remove(tx, key)?.map(|value| (key, value))),
            None => Ok(None),
        }
    }
}

/// Merges the path's node at `level` with a sibling if it is underfull, and returns whether it did.
/// For inner nodes, `separator_entry` builds the entry for the first child of the node that is
/// removed.
fn merge_node<K: OrderedKey, V: Plain>(
    tx: &mut Transaction<'_>,
    path: &Path,
    level: u8,
    separator_entry: impl FnOnce(K, u64) -> Option<(K, V)>,
) -> Result<bool> {
    let slots = Node::<K, V>::SLOTS;
    let node: Node<K, V> = path.node(level);
    if level == path.root_level || node.header(tx, level)?.count() > slots / 4 {
        return Ok(false);
    }
    let Some((separator, [left, right])) = sibling_pair::<K>(tx, path, level + 1)? else {
        return Ok(false);
    };
    let (left, right) = (Node::<K, V>::new(left), Node::<K, V>::new(right));
    let (into, from) = (*left.header(tx, level)?, *right.header(tx, level)?);
    if !can_merge(into.count() + usize::from(level > 0), from.count(), slots) {
        return Ok(false);
    }
    let parent: Branch<K> = path.node(level + 1);
    let key = *parent.key(tx, parent.header(tx, level + 1)?, separator)?;
    let mut moved = right.entries(tx, &from, 0)?;
    moved.splice(..0, separator_entry(key, from.link));
    for (entry, position) in moved.iter().zip(into.count()..) {
        left.insert(tx, position, *entry)?;
    }
    right.free(tx)?;
    parent.remove(tx, separator)?;
    if level == 0 {
        left.header_mut(tx)?.link = from.link;
        let first = moved.first();
        if !first.is_some_and(|(first, _)| is_same_key(first, &key)) {
            key.release(tx)?;
        }
    }
    Ok(true)
}

/// Returns the path's child of the node at `level` and an adjacent sibling, with the position of
/// the separator between them. Returns `None` if the node has only one child.
fn sibling_pair<K: OrderedKey>(
    tx: &Transaction<'_>,
    path: &Path,
    level: u8,
) -> Result<Option<(usize, [u64; 2])>> {
    let parent: Branch<K> = path.node(level);
    let head = parent.header(tx, level)?;
    if head.count() == 0 {
        return Ok(None);
    }
    let left = path.child(level).saturating_sub(1);
    let child = |index| parent.child(tx, head, index);
    Ok(Some((left, [child(left)?, child(left + 1)?])))
}

/// Whether to merge two nodes with `left` and `right` entries. The result must leave free slots, so
/// that it does not split again immediately. An empty node is merged whenever the entries fit.
fn can_merge(left: usize, right: usize, slots: usize) -> bool {
    let is_empty = left == 0 || right == 0;
    left + right <= if is_empty { slots } else { slots * 3 / 4 }
}
