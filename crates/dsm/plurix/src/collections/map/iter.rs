//! Depth-first traversal of a hash map, and the iterator built on it.
//!
//! A traversal terminates even on a corrupt map: each node consumes some of the finitely many hash
//! bits, each node must have a leaf below it, and a leaf visited twice has the wrong prefix.

use super::directory::{self, Slot, Slots, Target};
use super::leaf::{self, LeafHeader, LeafLayout, hash_prefix};
use super::{HeapMap, LABEL};
use crate::collections::Key;
use crate::error::{Result, corrupt_if};
use crate::plain::Plain;
use crate::transaction::Transaction;

/// All blocks that a map consists of.
#[derive(Default)]
pub(super) struct Allocations {
    /// The offset and header of each leaf, in hash order.
    pub(super) leaves: Vec<(u64, LeafHeader)>,
    pub(super) nodes: Vec<Slots>,
}

impl<K: Key, V: Plain> HeapMap<K, V> {
    /// Iterates over all entries in an arbitrary but deterministic order. The call itself reads the
    /// header of every leaf.
    pub fn iter<'t>(
        self,
        tx: &'t Transaction<'_>,
    ) -> Result<impl Iterator<Item = Result<(&'t K, &'t V)>>> {
        let leaves = self.allocations(tx)?.leaves.into_iter();
        let entries = leaves.flat_map(|(leaf, head)| {
            let used = head.used(LeafLayout::<K, V>::SLOTS);
            used.map(move |index| (leaf, index))
        });
        Ok(entries.map(move |entry| {
            let key = LeafLayout::<K, V>::key(tx, entry)?;
            Ok((key, LeafLayout::<K, V>::value(tx, entry)?))
        }))
    }

    pub(super) fn allocations(self, tx: &Transaction<'_>) -> Result<Allocations> {
        let mut found = Allocations::default();
        Self::visit(tx, self.root(tx)?.0, 0, &mut found)?;
        Ok(found)
    }

    /// Adds the blocks below a node to `found`. `slot` is the node's first slot, and `prefix` has
    /// the leading hash bits that all keys below it share.
    fn visit(
        tx: &Transaction<'_>,
        mut slot: Slot,
        prefix: u64,
        found: &mut Allocations,
    ) -> Result<()> {
        let leaves_before = found.leaves.len();
        while slot.index >> slot.bits == 0 {
            let hash = prefix | slot.index.unbounded_shl(64 - slot.depth());
            slot.index += match directory::read(tx, slot)?.target()? {
                Target::Nothing => 1,
                Target::Node { at, bits } => {
                    let child = slot.child(at, bits, hash)?;
                    Self::visit(tx, child, hash, found)?;
                    found.nodes.push(child.node());
                    1
                }
                Target::Leaf { at, depth } => {
                    let count = slot.leaf_slots(depth)?.len() as u64;
                    corrupt_if(!slot.index.is_multiple_of(count), LABEL)?;
                    let head = leaf::head(tx, at, Self::FINGERPRINT, hash_prefix(hash, depth))?;
                    found.leaves.push((at, *head));
                    count
                }
            };
        }
        corrupt_if(found.leaves.len() == leaves_before && slot.base > 0, LABEL)
    }
}
