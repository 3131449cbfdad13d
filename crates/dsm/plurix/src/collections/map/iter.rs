//! Depth-first traversal of a hash map, and the iterators built on it.

use std::marker::PhantomData;

use super::directory::{self, Slot, Slots, Target};
use super::leaf::{self, Entry, LeafHeader, LeafLayout, hash_prefix};
use super::{HeapMap, LABEL};
use crate::collections::Key;
use crate::error::{Result, corrupt_if};
use crate::plain::Plain;
use crate::transaction::Transaction;

pub(super) enum Visit<'t> {
    Leaf {
        at: u64,
        /// The leaf's [`hash_prefix`].
        prefix: u64,
        head: &'t LeafHeader,
    },
    /// A directory node, visited after all of its descendants.
    Node(Slots),
}

/// A traversal of the leaves in hash order. Parts of the map that were already visited may be
/// modified, but the rest must not be.
///
/// It terminates even on a corrupt map: each node consumes some of the finitely many hash bits,
/// each node must have a leaf below it, and a leaf that is visited twice has the wrong prefix.
pub(super) struct Traversal {
    fingerprint: u64,
    stack: Vec<Frame>,
}

struct Frame {
    /// The next slot to visit.
    slot: Slot,
    /// The hash prefix shared by all keys below this node.
    prefix: u64,
    has_children: bool,
}

impl Frame {
    fn new(slot: Slot, prefix: u64) -> Self {
        Self {
            slot,
            prefix,
            has_children: false,
        }
    }
}

impl Traversal {
    pub(super) fn next<'t>(&mut self, tx: &'t Transaction<'_>) -> Result<Option<Visit<'t>>> {
        while let Some(frame) = self.stack.last_mut() {
            let slot = frame.slot;
            if slot.index >> slot.bits != 0 {
                corrupt_if(!frame.has_children && slot.base > 0, LABEL)?;
                self.stack.pop();
                if slot.bits > 0 {
                    return Ok(Some(Visit::Node(slot.node())));
                }
                continue;
            }
            let target = directory::read(tx, slot)?.target()?;
            frame.slot.index += 1;
            frame.has_children |= target != Target::Nothing;
            let hash = match slot.depth() {
                0 => 0,
                depth => frame.prefix | slot.index << (64 - depth),
            };
            match target {
                Target::Nothing => {}
                Target::Node { at, bits } => {
                    let child = slot.child(at, bits, hash)?;
                    self.stack.push(Frame::new(child, hash));
                }
                Target::Leaf { at, depth } => {
                    let count = slot.leaf_slots(depth)?.len() as u64;
                    frame.slot.index = slot.index + count;
                    let prefix = hash_prefix(hash, depth);
                    // The prefix check also verifies that this is the first slot that points to the
                    // leaf.
                    let head = leaf::head(tx, at, self.fingerprint, prefix)?;
                    corrupt_if(slot.index % count != 0, LABEL)?;
                    return Ok(Some(Visit::Leaf { at, prefix, head }));
                }
            }
        }
        Ok(None)
    }
}

/// All blocks that a map consists of.
#[derive(Default)]
pub(super) struct Allocations {
    pub(super) leaves: Vec<LeafLocation>,
    pub(super) nodes: Vec<Slots>,
}

/// Where a leaf is in the heap, and in the order of hashes.
pub(super) struct LeafLocation {
    /// The leaf's heap offset.
    pub(super) leaf: u64,
    /// The leaf's [`hash_prefix`].
    pub(super) prefix: u64,
}

/// An iterator over the entries of a [`HeapMap`]. It ends after the first error.
pub struct Iter<'t, K: Key, V: Plain> {
    tx: &'t Transaction<'t>,
    /// `None` after the last entry or an error.
    traversal: Option<Traversal>,
    leaf: u64,
    tags: Option<&'t LeafHeader>,
    index: usize,
    _types: PhantomData<fn() -> (K, V)>,
}

impl<'t, K: Key, V: Plain> Iter<'t, K, V> {
    pub(super) fn new(tx: &'t Transaction<'t>, traversal: Traversal) -> Self {
        Self {
            tx,
            traversal: Some(traversal),
            leaf: 0,
            tags: None,
            index: 0,
            _types: PhantomData,
        }
    }

    /// Makes all further calls of `next` return `None`.
    fn finish(&mut self) {
        self.traversal = None;
        self.tags = None;
    }

    /// Returns the next entry of the current leaf, or else the first one of a later leaf.
    fn advance(&mut self) -> Result<Option<Entry>> {
        loop {
            let mut indices = self.index..LeafLayout::<K, V>::SLOTS;
            if let Some(head) = self.tags
                && let Some(index) = indices.find(|&index| head.tag(index) != 0)
            {
                self.index = index + 1;
                return Ok(Some((self.leaf, index)));
            }
            let Some(traversal) = &mut self.traversal else {
                return Ok(None);
            };
            match traversal.next(self.tx)? {
                None => self.finish(),
                Some(Visit::Node(_)) => {}
                Some(Visit::Leaf { at, head, .. }) => {
                    self.leaf = at;
                    self.tags = Some(head);
                    self.index = 0;
                }
            }
        }
    }

    fn next_with<R>(
        &mut self,
        read: impl FnOnce(&'t Transaction<'t>, Entry) -> Result<R>,
    ) -> Option<Result<R>> {
        let result = self.advance().transpose()?;
        let result = result.and_then(|entry| read(self.tx, entry));
        if result.is_err() {
            self.finish();
        }
        Some(result)
    }
}

impl<'t, K: Key, V: Plain> Iterator for Iter<'t, K, V> {
    type Item = Result<(&'t K, &'t V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_with(|tx, entry| {
            let key = LeafLayout::<K, V>::key(tx, entry)?;
            Ok((key, LeafLayout::<K, V>::value(tx, entry)?))
        })
    }
}

/// An iterator over the keys of a [`HeapMap`]. It ends after the first error.
#[derive(Debug)]
pub struct Keys<'t, K: Key, V: Plain>(pub(super) Iter<'t, K, V>);

impl<'t, K: Key, V: Plain> Iterator for Keys<'t, K, V> {
    type Item = Result<&'t K>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next_with(LeafLayout::<K, V>::key)
    }
}

/// An iterator over the values of a [`HeapMap`]. It ends after the first error.
#[derive(Debug)]
pub struct Values<'t, K: Key, V: Plain>(pub(super) Iter<'t, K, V>);

impl<'t, K: Key, V: Plain> Iterator for Values<'t, K, V> {
    type Item = Result<&'t V>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next_with(LeafLayout::<K, V>::value)
    }
}

impl<K: Key, V: Plain> std::fmt::Debug for Iter<'_, K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl<K: Key, V: Plain> HeapMap<K, V> {
    pub(super) fn traverse(self, tx: &Transaction<'_>) -> Result<Traversal> {
        let (root, _) = self.root(tx)?;
        Ok(Traversal {
            fingerprint: Self::FINGERPRINT,
            stack: vec![Frame::new(root, 0)],
        })
    }

    pub(super) fn allocations(self, tx: &Transaction<'_>) -> Result<Allocations> {
        let mut traversal = self.traverse(tx)?;
        let mut allocations = Allocations::default();
        while let Some(found) = traversal.next(tx)? {
            match found {
                Visit::Leaf { at, prefix, .. } => {
                    allocations.leaves.push(LeafLocation { leaf: at, prefix })
                }
                Visit::Node(slots) => allocations.nodes.push(slots),
            }
        }
        Ok(allocations)
    }
}
