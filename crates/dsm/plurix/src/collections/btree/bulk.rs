//! Bulk operations on a B+-tree: extend, clear and destroy.

use std::cmp::Ordering;

use zerocopy::FromZeros as _;

use super::node::{Branch, Node};
use super::path::{Descent, Path};
use super::{HeapBTreeMap, LABEL, RootInfo, STRIPES, is_same_key};
use crate::collections::OrderedKey;
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::transaction::Transaction;

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Inserts every entry of `entries`. Ascending keys that are greater than all existing keys are
    /// appended without a search and fill the leaves completely, which makes loading sorted input
    /// fast.
    pub fn extend<'q>(
        self,
        tx: &mut Transaction<'_>,
        entries: impl IntoIterator<Item = (K::Query<'q>, V)>,
    ) -> Result<()> {
        let mut last: Option<Path> = None;
        for (key, value) in entries {
            let path = match last.take() {
                Some(path) => path,
                None => self.path(tx, Descent::Last)?,
            };
            match self.append_position(tx, &path, key)? {
                Some(position) => {
                    let path_is_valid = self.add(tx, &path, position, key, value)?;
                    last = path_is_valid.then_some(path);
                }
                None => drop(self.insert(tx, key, value)?),
            }
        }
        Ok(())
    }

    /// Returns the position of `key` in the last leaf if `key` is greater than all existing keys.
    fn append_position(
        self,
        tx: &Transaction<'_>,
        path: &Path,
        key: K::Query<'_>,
    ) -> Result<Option<usize>> {
        let leaf = path.leaf::<K, V>();
        let head = leaf.header(tx, 0)?;
        let Some(last) = head.count().checked_sub(1) else {
            return Ok((path.root_level == 0).then_some(0));
        };
        let order = leaf.key(tx, head, last)?.compare(tx, key)?;
        Ok((order == Ordering::Less).then_some(last + 1))
    }

    /// Removes all entries and frees their memory. O(n).
    pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.free_all(tx)?;
        let root = Node::<K, V>::create(tx, 0, 0, &[])?;
        self.set_root(tx, root.offset, 0)?;
        for stripe in 0..STRIPES {
            *tx.get_mut(self.count_ptr(stripe))? = 0;
        }
        Ok(())
    }

    /// Frees the map and its entries, but not the memory that the values point to. O(n).
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.free_all(tx)?;
        // Clear the fingerprint so that using a stale handle fails.
        *tx.get_mut(self.root_info_ptr())? = RootInfo::new_zeroed();
        tx.free(self.inner()).or_corrupt(LABEL)
    }

    fn free_all(self, tx: &mut Transaction<'_>) -> Result<()> {
        let (root, level) = self.root(tx)?;
        free_tree::<K, V>(tx, root, level, None)
    }
}

/// Frees a subtree. `separator` is the ancestor key that leads to the subtree, and may share memory
/// with the subtree's first key.
fn free_tree<K: OrderedKey, V: Plain>(
    tx: &mut Transaction<'_>,
    offset: u64,
    level: u8,
    separator: Option<K>,
) -> Result<()> {
    if level == 0 {
        return free_leaf::<K, V>(tx, Node::new(offset), separator);
    }
    let node = Branch::<K>::new(offset);
    let head = *node.header(tx, level)?;
    let children = node.entries(tx, &head, 0)?;
    // Free the node before its children, so that a second visit is detected as corruption.
    node.free(tx)?;
    free_tree::<K, V>(tx, head.link, level - 1, separator)?;
    for (key, child) in children {
        free_tree::<K, V>(tx, child, level - 1, Some(key))?;
    }
    Ok(())
}

fn free_leaf<K: OrderedKey, V: Plain>(
    tx: &mut Transaction<'_>,
    leaf: Node<K, V>,
    separator: Option<K>,
) -> Result<()> {
    let head = *leaf.header(tx, 0)?;
    let mut keys = Vec::with_capacity(head.count() + 1);
    for position in 0..head.count() {
        keys.push(*leaf.key(tx, &head, position)?);
    }
    if let Some(separator) = separator
        && keys.first().is_none_or(|key| !is_same_key(key, &separator))
    {
        keys.push(separator);
    }
    leaf.free(tx)?;
    keys.into_iter().try_for_each(|key| key.release(tx))
}
