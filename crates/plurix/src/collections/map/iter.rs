//! All of a map: the way through its leaves, and iterators over what is in them.

use std::marker::PhantomData;

use super::directory::{self, Slot, Slots, Target};
use super::leaf::{self, Entry, LeafHeader, LeafLayout, hash_prefix};
use super::{HeapMap, WHAT};
use crate::collections::Key;
use crate::error::{Result, corrupt};
use crate::plain::Plain;
use crate::transaction::Transaction;

/// What is found on the way.
pub(super) enum Visit<'t> {
    Leaf {
        at: u64,
        /// See [`place`].
        prefix: u64,
        head: &'t LeafHeader,
    },
    /// A node, after all that is below it.
    Node(Slots),
}

/// The way through the leaves, in the order of their hashes. The map may change behind it, but not
/// before it.
///
/// It ends, whatever it finds: each node on the way takes bits of the hash, of which there are only so
/// many; below each node is a leaf; and a leaf that was met before is at the wrong place.
pub(super) struct Traversal {
    fingerprint: u64,
    stack: Vec<Frame>,
}

struct Frame {
    /// The next slot to look at.
    slot: Slot,
    /// What the hashes of all keys below the node begin with.
    prefix: u64,
    has_children: bool,
}

impl Traversal {
    pub(super) fn new(root: Slot, fingerprint: u64) -> Self {
        let frame = Frame {
            slot: root,
            prefix: 0,
            has_children: false,
        };
        let stack = vec![frame];
        Self { fingerprint, stack }
    }

    pub(super) fn next<'t>(&mut self, tx: &'t Transaction<'_>) -> Result<Option<Visit<'t>>> {
        while let Some(frame) = self.stack.last_mut() {
            let slot = frame.slot;
            if slot.index >> slot.bits != 0 {
                if !frame.has_children && slot.base > 0 {
                    return Err(corrupt(WHAT));
                }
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
                    let frame = Frame {
                        slot: slot.child(at, bits, hash)?,
                        prefix: hash,
                        has_children: false,
                    };
                    self.stack.push(frame);
                }
                Target::Leaf { at, depth } => {
                    let count = slot.leaf_slots(depth)?.len() as u64;
                    frame.slot.index = slot.index + count;
                    let prefix = hash_prefix(hash, depth);
                    // It checks that the first slot of the leaf was met first, too.
                    let head = leaf::head(tx, at, self.fingerprint, prefix)?;
                    if slot.index % count != 0 {
                        return Err(corrupt(WHAT));
                    }
                    return Ok(Some(Visit::Leaf { at, prefix, head }));
                }
            }
        }
        Ok(None)
    }
}

/// All that a map consists of.
#[derive(Default)]
pub(super) struct Allocations {
    /// Where each leaf is, and its [`place`].
    pub(super) leaves: Vec<(u64, u64)>,
    pub(super) nodes: Vec<Slots>,
}

/// The entries of a [`HeapMap`]; ends with the first error.
pub struct Iter<'t, K: Key, V: Plain> {
    tx: &'t Transaction<'t>,
    /// None after an error.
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

    fn advance(&mut self) -> Result<Option<Entry>> {
        loop {
            if let Some(head) = self.tags {
                while self.index < LeafLayout::<K, V>::SLOTS {
                    let index = self.index;
                    self.index += 1;
                    if head.tag(index) != 0 {
                        return Ok(Some((self.leaf, index)));
                    }
                }
            }
            let Some(traversal) = &mut self.traversal else {
                return Ok(None);
            };
            match traversal.next(self.tx)? {
                None => {
                    (self.traversal, self.tags) = (None, None);
                }
                Some(Visit::Node(_)) => {}
                Some(Visit::Leaf { at, head, .. }) => {
                    (self.leaf, self.tags, self.index) = (at, Some(head), 0);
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
            (self.traversal, self.tags) = (None, None);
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

/// The keys of a [`HeapMap`]; ends with the first error.
#[derive(Debug)]
pub struct Keys<'t, K: Key, V: Plain>(pub(super) Iter<'t, K, V>);

impl<'t, K: Key, V: Plain> Iterator for Keys<'t, K, V> {
    type Item = Result<&'t K>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next_with(LeafLayout::<K, V>::key)
    }
}

/// The values of a [`HeapMap`]; ends with the first error.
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
    /// All leaves and nodes.
    pub(super) fn allocations(self, tx: &Transaction<'_>) -> Result<Allocations> {
        let (root, _) = self.root(tx)?;
        let mut traversal = Traversal::new(root, Self::FINGERPRINT);
        let mut allocations = Allocations::default();
        while let Some(found) = traversal.next(tx)? {
            match found {
                Visit::Leaf { at, prefix, .. } => allocations.leaves.push((at, prefix)),
                Visit::Node(slots) => allocations.nodes.push(slots),
            }
        }
        Ok(allocations)
    }
}
