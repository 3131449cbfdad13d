//! The directory of a hash map: links, slots, and the lookup from the root to a leaf.
//!
//! ```text
//!  link       target offset, a multiple of 64 │ code: depth of a leaf, or size of a node
//!  hash       root: up to 12 bits │ node: 6 │ node: 6 │ …              │ tag: low 8 bits
//!  depth      number of leading hash bits that all keys of a leaf share
//! ```
//!
//! A directory node is an array of slots, each holding an eight-byte link. If a leaf's depth is
//! less than the depth of the node's slots, several adjacent slots point to that leaf.

use super::LABEL;
use crate::collections::blocks;
use crate::error::{OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Maximum depth of a leaf. The remaining hash bits are used for the tag.
pub(super) const DEPTH_MAX: u32 = 57;
/// Number of hash bits by which a node grows. The smallest node fills one cache line.
pub(super) const BITS_STEP: u32 = 3;
const ROOT_BITS_MAX: u32 = 12;
const INNER_BITS_MAX: u32 = 6;
/// Base of the link codes for nodes: the code is this value plus `bits / BITS_STEP`.
const NODE_CODE: u64 = 59;
const CODE_MASK: u64 = 63;

/// The slot array of a directory node.
pub(super) type Slots = Ptr<[u64]>;

/// The contents of a slot. Zero means empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Link(pub(super) u64);

/// A decoded [`Link`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Nothing,
    Leaf { at: u64, depth: u32 },
    Node { at: u64, bits: u32 },
}

impl Link {
    pub(super) const NONE: Self = Self(0);

    pub(super) fn leaf(at: u64, depth: u32) -> Self {
        Self(at | u64::from(depth))
    }

    pub(super) fn node(at: u64, bits: u32) -> Self {
        Self(at | (NODE_CODE + u64::from(bits / BITS_STEP)))
    }

    #[inline]
    pub(super) fn target(self) -> Result<Target> {
        let (at, code) = (self.0 & !CODE_MASK, self.0 & CODE_MASK);
        if self.0 == 0 {
            Ok(Target::Nothing)
        } else if code <= u64::from(DEPTH_MAX) && at != 0 {
            let depth = code as u32;
            Ok(Target::Leaf { at, depth })
        } else if code > NODE_CODE && at != 0 {
            let bits = (code - NODE_CODE) as u32 * BITS_STEP;
            Ok(Target::Node { at, bits })
        } else {
            Err(corrupt(LABEL))
        }
    }
}

/// The location of a directory slot. The map's header acts as a node with one slot and zero bits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    /// Heap offset of the node's slot array.
    pub(super) node: u64,
    /// Number of hash bits that index the node's slots.
    pub(super) bits: u32,
    /// Number of hash bits consumed by the node's ancestors.
    pub(super) base: u32,
    pub(super) index: u64,
}

impl Slot {
    /// The header slot at offset `at`, which holds the root link.
    #[inline]
    pub(super) fn root(at: u64) -> Self {
        Self {
            node: at,
            bits: 0,
            base: 0,
            index: 0,
        }
    }

    /// Returns the slot for `hash` in this slot's child node, which is at offset `at` and has
    /// `bits` index bits.
    #[inline]
    pub(super) fn child(self, at: u64, bits: u32, hash: u64) -> Result<Self> {
        let base = self.depth();
        corrupt_if(base + bits > DEPTH_MAX, LABEL)?;
        Ok(Self {
            node: at,
            bits,
            base,
            index: (hash << base) >> (64 - bits),
        })
    }

    /// Number of hash bits that select this slot.
    #[inline]
    pub(super) fn depth(self) -> u32 {
        self.base + self.bits
    }

    #[inline]
    pub(super) fn ptr(self) -> Ptr<u64> {
        Ptr::at(self.node.wrapping_add(self.index * 8))
    }

    pub(super) fn node(self) -> Slots {
        Ptr::slice_at(self.node, 1 << self.bits)
    }

    /// The range of slots, including this one, that point to a leaf of `depth`.
    pub(super) fn leaf_slots(self, depth: u32) -> Result<Slots> {
        corrupt_if(depth < self.base || depth > self.depth(), LABEL)?;
        let count = 1 << (self.depth() - depth);
        let first = self.index & !(count - 1);
        Ok(Ptr::slice_at(self.node.wrapping_add(first * 8), count))
    }

    /// Maximum number of index bits to which the node may grow.
    pub(super) fn bits_max(self) -> u32 {
        match (self.bits, self.base) {
            (0, _) => 0,
            (_, 0) => ROOT_BITS_MAX,
            (_, base) => INNER_BITS_MAX.min(DEPTH_MAX - base),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Walk {
    /// The slot that points to the node containing `slot`, or `None` if `slot` is the header slot.
    pub(super) parent: Option<Slot>,
    pub(super) slot: Slot,
    /// Offset and depth of the leaf that `slot` points to.
    pub(super) leaf: Option<(u64, u32)>,
}

/// Follows the directory from `root`, the header slot and its link, to the slot for `hash`.
#[inline]
pub(super) fn walk(tx: &Transaction<'_>, root: (Slot, Link), hash: u64) -> Result<Walk> {
    let mut parent = None;
    let (mut slot, mut link) = root;
    // The loop terminates because each iteration consumes hash bits.
    let leaf = loop {
        match link.target()? {
            Target::Node { at, bits } => {
                parent = Some(slot);
                slot = slot.child(at, bits, hash)?;
                link = read(tx, slot)?;
            }
            Target::Leaf { at, depth } => {
                corrupt_if(depth < slot.base || depth > slot.depth(), LABEL)?;
                break Some((at, depth));
            }
            Target::Nothing => break None,
        }
    };
    Ok(Walk { parent, slot, leaf })
}

#[inline]
pub(super) fn read(tx: &Transaction<'_>, slot: Slot) -> Result<Link> {
    tx.get(slot.ptr()).copied().map(Link).or_corrupt(LABEL)
}

/// Allocates a directory node that contains `links`.
pub(super) fn alloc(tx: &mut Transaction<'_>, links: &[u64]) -> Result<Link> {
    let node = blocks::allocate(tx, size_of_val(links))?;
    tx.set_slice(Slots::slice_at(node, links.len() as u64), links)?;
    Ok(Link::node(node, links.len().ilog2()))
}

pub(super) fn free(tx: &mut Transaction<'_>, node: Slots) -> Result<()> {
    blocks::free(tx, node.offset(), node.len() * size_of::<u64>(), LABEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_encoding_round_trips() {
        let leaf = Link::leaf(4096, DEPTH_MAX).target().unwrap();
        let (at, depth) = (4096, DEPTH_MAX);
        assert_eq!(leaf, Target::Leaf { at, depth });
        for bits in [3, 6, 9, 12] {
            let node = Link::node(64, bits).target().unwrap();
            assert_eq!(node, Target::Node { at: 64, bits });
        }
        assert_eq!(Link::NONE.target().unwrap(), Target::Nothing);
        for corrupt_link in [1, 63, 4096 + 58, 4096 + 59] {
            assert!(Link(corrupt_link).target().is_err(), "{corrupt_link}");
        }
    }

    #[test]
    fn deepest_node_stays_within_hash_bits() {
        let mut slot = Slot::root(8).child(64, ROOT_BITS_MAX, u64::MAX).unwrap();
        while slot.depth() < DEPTH_MAX {
            let base = slot.depth();
            let bits = Slot { base, ..slot }.bits_max();
            assert!(bits >= BITS_STEP && bits.is_multiple_of(BITS_STEP));
            slot = slot.child(64, bits, u64::MAX).unwrap();
            assert_eq!(slot.index, (1 << bits) - 1);
        }
        assert!(slot.child(64, BITS_STEP, 0).is_err());
    }
}
