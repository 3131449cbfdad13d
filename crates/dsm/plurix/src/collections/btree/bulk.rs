//! Bulk operations on a B+-tree: extend, clear and destroy.

use zerocopy::FromZeros as _;

use super::node::{Branch, Node};
use super::{HeapBTreeMap, LABEL, RootInfo, STRIPES, is_same_key};
use crate::collections::OrderedKey;
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::transaction::Transaction;

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Inserts every entry of `entries`. Ascending keys fill the leaves completely.
    pub fn extend<'q>(
        self,
        tx: &mut Transaction<'_>,
        entries: impl IntoIterator<Item = (K::Query<'q>, V)>,
    ) -> Result<()> {
        for (key, value) in entries {
            self.insert(tx, key, value)?;
        }
        Ok(())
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
