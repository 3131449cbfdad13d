//! Root-to-leaf paths in a B+-tree.

use super::node::{Branch, Node, Position};
use super::{HeapBTreeMap, LABEL, LEVELS_MAX};
use crate::collections::OrderedKey;
use crate::error::{Result, corrupt_if};
use crate::plain::Plain;
use crate::transaction::Transaction;

/// A root-to-leaf path: the node at each level and the child taken from it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Path {
    /// (node offset, child index) for each level. The leaf's child index is 0.
    nodes: [(u64, usize); LEVELS_MAX],
    pub(super) root_level: u8,
}

/// Which child to follow at each node.
#[derive(Clone, Copy)]
pub(super) enum Descent<Q> {
    First,
    Last,
    ToKey(Q),
}

impl Path {
    pub(super) fn node<K: OrderedKey, V: Plain>(&self, level: u8) -> Node<K, V> {
        Node::new(self.nodes[usize::from(level)].0)
    }

    pub(super) fn leaf<K: OrderedKey, V: Plain>(&self) -> Node<K, V> {
        self.node(0)
    }

    /// Index of the child taken from the node at `level`.
    pub(super) fn child(&self, level: u8) -> usize {
        self.nodes[usize::from(level)].1
    }

    /// Whether the path takes the last child at every level.
    pub(super) fn is_last<K: OrderedKey>(&self, tx: &Transaction<'_>) -> Result<bool> {
        for level in 1..=self.root_level {
            let head = self.node::<K, u64>(level).header(tx, level)?;
            if self.child(level) < head.count() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the separator key that is the leaf's lower bound, or `None` for the first leaf.
    pub(super) fn separator<K: OrderedKey>(&self, tx: &Transaction<'_>) -> Result<Option<K>> {
        for level in 1..=self.root_level {
            if let Some(entry) = self.child(level).checked_sub(1) {
                let node = self.node::<K, u64>(level);
                let head = node.header(tx, level)?;
                return node.key(tx, head, entry).copied().map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the path to the previous leaf, or `None` for the first leaf.
    pub(super) fn previous_leaf<K: OrderedKey>(
        mut self,
        tx: &Transaction<'_>,
    ) -> Result<Option<Self>> {
        for level in 1..=self.root_level {
            if let Some(child) = self.child(level).checked_sub(1) {
                self.nodes[usize::from(level)].1 = child;
                let node = self.node::<K, u64>(level);
                let next = node.child(tx, node.header(tx, level)?, child)?;
                self.descend::<K>(tx, next, level - 1, Descent::Last)?;
                return Ok(Some(self));
            }
        }
        Ok(None)
    }

    /// Extends the path from `node`, which is at `level`, down to a leaf.
    fn descend<K: OrderedKey>(
        &mut self,
        tx: &Transaction<'_>,
        mut node: u64,
        level: u8,
        descent: Descent<K::Query<'_>>,
    ) -> Result<()> {
        for level in (1..=level).rev() {
            let branch = Branch::<K>::new(node);
            let head = branch.header(tx, level)?;
            let child = match descent {
                Descent::First => 0,
                Descent::Last => head.count(),
                Descent::ToKey(query) => child_index(branch.search(tx, head, query)?),
            };
            self.nodes[usize::from(level)] = (node, child);
            node = branch.child(tx, head, child)?;
        }
        self.nodes[0] = (node, 0);
        Ok(())
    }
}

/// Converts the result of a search in an inner node to the index of the child to follow.
#[inline]
fn child_index(position: Position) -> usize {
    match position {
        Ok(entry) => entry + 1,
        Err(entry) => entry,
    }
}

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Returns the only leaf that can contain `query`.
    #[inline]
    pub(super) fn find_leaf(self, tx: &Transaction<'_>, query: K::Query<'_>) -> Result<Node<K, V>> {
        let (mut node, root_level) = self.root(tx)?;
        for level in (1..=root_level).rev() {
            let branch = Branch::<K>::new(node);
            let head = branch.header(tx, level)?;
            node = branch.child(tx, head, child_index(branch.search(tx, head, query)?))?;
        }
        Ok(Node::new(node))
    }

    pub(super) fn path(self, tx: &Transaction<'_>, descent: Descent<K::Query<'_>>) -> Result<Path> {
        let (root, root_level) = self.root(tx)?;
        let mut path = Path {
            nodes: [(0, 0); LEVELS_MAX],
            root_level,
        };
        path.descend::<K>(tx, root, root_level, descent)?;
        Ok(path)
    }

    #[inline]
    pub(super) fn root(self, tx: &Transaction<'_>) -> Result<(u64, u8)> {
        let info = self.root_info(tx)?;
        corrupt_if(info.level >= LEVELS_MAX as u64, LABEL)?;
        Ok((info.root, info.level as u8))
    }
}
