//! Removal from a hash map. Empty leaves and empty directory nodes are freed.

use super::directory::{self, Link, walk};
use super::iter::LeafLocation;
use super::leaf::{self, Entry, LeafLayout, head_mut};
use super::{HeapMap, LABEL};
use crate::collections::{Key, striped_sum};
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::transaction::Transaction;

impl<K: Key, V: Plain> HeapMap<K, V> {
    pub(super) fn remove_entry(
        self,
        tx: &mut Transaction<'_>,
        entry: Entry,
        hash: u64,
    ) -> Result<V> {
        let value = *LeafLayout::<K, V>::value(tx, entry)?;
        if K::OWNS_MEMORY {
            let key = *LeafLayout::<K, V>::key(tx, entry)?;
            key.release(tx)?;
        }
        let head = head_mut(tx, entry.0)?;
        head.set_tag(entry.1, 0);
        if head.is_empty() {
            self.prune(tx, hash)?;
        }
        striped_sum::add(tx, self.stripes(), -1)?;
        Ok(value)
    }

    /// Frees the empty leaf for `hash`, and any directory nodes that become empty as a result.
    fn prune(self, tx: &mut Transaction<'_>, hash: u64) -> Result<()> {
        let found = walk(tx, self.root(tx)?, hash)?;
        if let Some((leaf, depth)) = found.leaf {
            LeafLayout::<K, V>::free(tx, leaf)?;
            let slots = found.slot.leaf_slots(depth)?;
            tx.get_mut(slots).or_corrupt(LABEL)?.fill(Link::NONE.0);
        }
        loop {
            let found = walk(tx, self.root(tx)?, hash)?;
            let node = found.slot.node();
            let Some(parent) = found.parent.filter(|_| found.slot.base > 0) else {
                return Ok(());
            };
            let mut links = tx.get(node).or_corrupt(LABEL)?.iter();
            if links.any(|&link| link != Link::NONE.0) {
                return Ok(());
            }
            *tx.get_mut(parent.ptr()).or_corrupt(LABEL)? = Link::NONE.0;
            directory::free(tx, node)?;
        }
    }

    /// Removes all entries for which `keep` returns false. O(n). Reads every entry, and writes the
    /// same as [`remove`](Self::remove) for each removed one.
    ///
    /// ```
    /// # use plurix::collections::HeapMap;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// # station.transaction(|tx| {
    /// let map = HeapMap::<u32, u32>::create(tx)?;
    /// map.extend(tx, (0..10).map(|i| (i, i * i)))?;
    /// map.retain(tx, |_, key, _| Ok(key % 2 == 0))?;
    /// assert_eq!(map.len(tx)?, 5);
    /// # Ok(())
    /// # })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    ///
    /// # Errors
    /// The errors of `keep`, in which case some entries may already have been removed, and the
    /// errors of [`remove`](Self::remove).
    pub fn retain(
        self,
        tx: &mut Transaction<'_>,
        mut keep: impl FnMut(&Transaction<'_>, &K, &V) -> Result<bool>,
    ) -> Result<()> {
        for LeafLocation { leaf, prefix } in self.allocations(tx)?.leaves {
            let head = leaf::head(tx, leaf, Self::FINGERPRINT, prefix)?;
            for index in head.used(LeafLayout::<K, V>::SLOTS) {
                let key = LeafLayout::<K, V>::key(tx, (leaf, index))?;
                let value = LeafLayout::<K, V>::value(tx, (leaf, index))?;
                if !keep(tx, key, value)? {
                    // Pass the leaf's hash prefix instead of hashing the key: both lead to the same
                    // leaf.
                    self.remove_entry(tx, (leaf, index), prefix)?;
                }
            }
        }
        Ok(())
    }

    /// Removes all entries and frees their memory. O(n). Conflicts with every other use of the map.
    ///
    /// # Errors
    /// The errors of [`get`](Self::get). The commit fails with
    /// [`TooLarge`](crate::ErrorKind::TooLarge) if the changes exceed the commit size limit; in
    /// that case, first remove entries in several transactions.
    pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
        let allocations = self.allocations(tx)?;
        for LeafLocation { leaf, prefix } in allocations.leaves {
            if K::OWNS_MEMORY {
                let head = leaf::head(tx, leaf, Self::FINGERPRINT, prefix)?;
                for index in head.used(LeafLayout::<K, V>::SLOTS) {
                    let key = *LeafLayout::<K, V>::key(tx, (leaf, index))?;
                    key.release(tx)?;
                }
            }
            LeafLayout::<K, V>::free(tx, leaf)?;
        }
        for node in allocations.nodes {
            directory::free(tx, node)?;
        }
        let (root, _) = self.root(tx)?;
        *tx.get_mut(root.ptr())? = Link::NONE.0;
        striped_sum::reset(tx, self.stripes())
    }

    /// Frees the map and the memory that it owns, but not the memory that its values point to.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.clear(tx)?;
        striped_sum::destroy(tx, self.stripes())?;
        tx.get_mut(self.inner())?.root_info.fingerprint = 0;
        tx.free(self.inner())
    }
}
