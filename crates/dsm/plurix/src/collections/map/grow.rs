//! Hash map growth. A full leaf splits independently. If its directory node has too few slots for
//! the split, the node is enlarged or gets a child node.

use super::directory::{self, BITS_STEP, DEPTH_MAX, Link, Slot, Walk};
use super::leaf::{self, LeafLayout, hash_prefix, head_mut};
use super::{HeapMap, LABEL};
use crate::collections::Key;
use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::plain::Plain;
use crate::transaction::Transaction;

impl<K: Key, V: Plain> HeapMap<K, V> {
    /// Creates a leaf for `hash`, which has none. The leaf covers the largest aligned range of
    /// empty slots around the slot for `hash`.
    pub(super) fn add_leaf(tx: &mut Transaction<'_>, walk: &Walk, hash: u64) -> Result<u64> {
        let slot = walk.slot;
        let mut depth = slot.depth();
        while depth > slot.base {
            let wider = tx.get(slot.leaf_slots(depth - 1)?).or_corrupt(LABEL)?;
            if wider.iter().any(|&link| link != 0) {
                break;
            }
            depth -= 1;
        }
        let leaf = LeafLayout::<K, V>::alloc(tx, Self::FINGERPRINT, hash_prefix(hash, depth))?;
        let slots = tx.get_mut(slot.leaf_slots(depth)?).or_corrupt(LABEL)?;
        slots.fill(Link::leaf(leaf, depth).0);
        Ok(leaf)
    }

    /// Performs one growth step for the full leaf at the end of `walk`, which invalidates `walk`.
    pub(super) fn grow_at(tx: &mut Transaction<'_>, walk: &Walk, hash: u64) -> Result<()> {
        let (leaf, depth) = walk.leaf.or_corrupt(LABEL)?;
        if depth == DEPTH_MAX {
            let keys = LeafLayout::<K, V>::SLOTS;
            return Err(ErrorKind::HashCollision { keys }.into());
        }
        if depth < walk.slot.depth() {
            Self::split(tx, walk.slot, leaf, depth, hash)
        } else if walk.slot.bits < walk.slot.bits_max() {
            enlarge(tx, walk)
        } else {
            let link = Link::leaf(leaf, depth).0;
            let child = directory::alloc(tx, &[link; 1 << BITS_STEP])?;
            *tx.get_mut(walk.slot.ptr()).or_corrupt(LABEL)? = child.0;
            Ok(())
        }
    }

    /// Splits a leaf by the next hash bit: entries with that bit set move to a new leaf.
    fn split(tx: &mut Transaction<'_>, slot: Slot, leaf: u64, depth: u32, hash: u64) -> Result<()> {
        let old = *leaf::head(tx, leaf, Self::FINGERPRINT, hash_prefix(hash, depth))?;
        let bit = 1 << (63 - depth);
        let low = hash_prefix(hash & !bit, depth + 1);
        let high = hash_prefix(hash | bit, depth + 1);
        let mut moving = [false; 64];
        let (mut kept, mut moved) = (false, false);
        for index in old.used(LeafLayout::<K, V>::SLOTS) {
            let key = LeafLayout::<K, V>::key(tx, (leaf, index))?;
            match hash_prefix(key.hash(tx)?, depth + 1) {
                found if found == high => (moving[index], moved) = (true, true),
                found if found == low => kept = true,
                _ => return Err(corrupt(LABEL)),
            }
        }
        let mut halves = [Link::NONE; 2];
        if kept && moved {
            let new = LeafLayout::<K, V>::alloc(tx, Self::FINGERPRINT, high)?;
            let indices = old.used(LeafLayout::<K, V>::SLOTS);
            move_entries::<K, V>(tx, leaf, new, indices.filter(|&index| moving[index]))?;
            halves[1] = Link::leaf(new, depth + 1);
        }
        let old_half = usize::from(!kept && moved);
        head_mut(tx, leaf)?.prefix = if old_half == 1 { high } else { low };
        halves[old_half] = Link::leaf(leaf, depth + 1);
        let slots = slot.leaf_slots(depth)?;
        let links = tx.get_mut(slots).or_corrupt(LABEL)?;
        let unsplit = Link::leaf(leaf, depth).0;
        corrupt_if(links.iter().any(|&link| link != unsplit), LABEL)?;
        let (first, second) = links.split_at_mut(slots.len() / 2);
        first.fill(halves[0].0);
        second.fill(halves[1].0);
        Ok(())
    }
}

/// Moves the entries at `indices` to the start of the empty leaf `to`.
fn move_entries<K: Key, V: Plain>(
    tx: &mut Transaction<'_>,
    from: u64,
    to: u64,
    indices: impl Iterator<Item = usize>,
) -> Result<()> {
    for (target, index) in indices.enumerate() {
        let key = *LeafLayout::<K, V>::key(tx, (from, index))?;
        let value = *LeafLayout::<K, V>::value(tx, (from, index))?;
        LeafLayout::<K, V>::put(tx, (to, target), (key, value))?;
        let head = head_mut(tx, from)?;
        let tag = head.tag(index);
        head.set_tag(index, 0);
        head_mut(tx, to)?.set_tag(target, tag);
    }
    Ok(())
}

/// Replaces the directory node at the end of `walk` with one that has eight times as many slots.
fn enlarge(tx: &mut Transaction<'_>, walk: &Walk) -> Result<()> {
    let parent = walk.parent.or_corrupt(LABEL)?;
    let old = walk.slot.node();
    let links = tx.get(old).or_corrupt(LABEL)?.iter();
    let links: Vec<u64> = links.flat_map(|&link| [link; 1 << BITS_STEP]).collect();
    let new = directory::alloc(tx, &links)?;
    *tx.get_mut(parent.ptr()).or_corrupt(LABEL)? = new.0;
    directory::free(tx, old)
}
