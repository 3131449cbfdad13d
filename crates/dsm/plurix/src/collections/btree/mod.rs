//! An ordered map, implemented as a B+-tree whose inner nodes change only on splits and merges
//! (Bayer and McCreight, "Organization and Maintenance of Large Ordered Indexes", 1972; Comer, "The
//! Ubiquitous B-Tree", 1979).
//!
//! ```text
//!  header, cache line 0:     fingerprint, root, level of the root
//!  header, cache lines 1..9: entries added minus entries removed, striped by arena
//!
//!            inner node: keys, children
//!            /         |          \
//!        leaf ──link──► leaf ──link──► leaf: keys, values
//! ```
//!
//! A separator key in an inner node is a copy of the first key that its child had when the child
//! was created. A key that owns heap memory, such as a string, shares that memory with its
//! separator copy. If the key is removed from its leaf, the separator owns the memory until it is
//! removed too. Copies are recognized by bytewise equality.

mod bulk;
mod insert;
mod node;
mod path;
mod range;
mod remove;

pub use range::BTreeRange;

use zerocopy::FromZeros as _;

use super::{OrderedKey, check_fingerprint, handle};
use crate::error::{OrCorrupt as _, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;
use node::Node;

const LABEL: &str = "ordered map";
/// Maximum height of a tree, which is far more than any heap can fill.
const LEVELS_MAX: usize = 16;
/// Number of entry counters. Each has its own cache line, so that different arenas do not conflict.
const STRIPES: usize = 8;

#[crate::plain]
#[repr(C, align(64))]
struct Inner {
    root_info: RootInfo,
    counts: [[u64; 8]; STRIPES],
}

/// The first cache line of the header.
#[crate::plain]
struct RootInfo {
    fingerprint: u64,
    root: u64,
    level: u64,
    unused: [u64; 5],
}

handle!(
    /// An ordered map in the heap, implemented as a B+-tree.
    ///
    /// | operation | cost | reads | writes |
    /// |---|---|---|---|
    /// | [`get`](HeapBTreeMap::get), [`contains`](HeapBTreeMap::contains) | O(log n) | header, one node per level; `get` also reads the value | |
    /// | [`get_mut`](HeapBTreeMap::get_mut), [`set`](HeapBTreeMap::set) of an existing key | O(log n) | header, one node per level; `get_mut` also reads the value | the value |
    /// | [`insert`](HeapBTreeMap::insert), [`remove`](HeapBTreeMap::remove) | O(log n) | as for `get` | the leaf's header, key, value; one counter |
    /// | [`range`](HeapBTreeMap::range), k entries | O(log n + k) | the leaves' keys and values | |
    /// | [`len`](HeapBTreeMap::len) | O(1) | all eight counters | |
    ///
    /// Updating a value conflicts only with transactions that access a value in the same cache
    /// line, because searches do not read values. Inserting or removing a key conflicts with every
    /// search of the same leaf, which holds about 50 keys. About one in a hundred such operations
    /// splits or merges a leaf and also conflicts with other searches. `len` conflicts with every
    /// insertion and removal.
    ///
    /// ```
    /// use plurix::collections::HeapBTreeMap;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// station.transaction(|tx| {
    ///     let squares = tx.named::<HeapBTreeMap<u64, u64>>("squares")?;
    ///     for root in 0..10 {
    ///         squares.insert(tx, root * root, root)?;
    ///     }
    ///     assert_eq!(squares.get(tx, 49)?, Some(&7));
    ///     assert_eq!(squares.remove(tx, 49)?, Some(7));
    ///     let mut roots = Vec::new();
    ///     for entry in squares.range(tx, 30..)? {
    ///         let (_, root) = entry?;
    ///         roots.push(*root);
    ///     }
    ///     assert_eq!(roots, [6, 8, 9]);
    ///     Ok(())
    /// })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapBTreeMap [K: OrderedKey, V: Plain],
    /// The header of a [`HeapBTreeMap`].
    BTreeHeader holds Inner
);

impl<K: OrderedKey, V: Plain> HeapBTreeMap<K, V> {
    /// Creates an empty map.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let root = Node::<K, V>::create(tx, 0, 0, &[])?;
        let mut inner = Inner::new_zeroed();
        (inner.root_info.fingerprint, inner.root_info.root) = (Self::FINGERPRINT, root.offset);
        Self::make(tx, inner)
    }

    /// Returns the number of entries. This is O(1), but conflicts with every insertion and removal.
    ///
    /// # Errors
    /// [`LayoutMismatch`](crate::ErrorKind::LayoutMismatch) if this is not a map from `K` to `V`,
    /// [`Corrupt`](crate::ErrorKind::Corrupt) if the map is corrupt, and the errors of
    /// [`Transaction::get`].
    pub fn len(self, tx: &Transaction<'_>) -> Result<u64> {
        self.root_info(tx)?;
        let mut sum = 0u64;
        for stripe in 0..STRIPES {
            sum = sum.wrapping_add(*tx.get(self.count_ptr(stripe))?);
        }
        Ok(sum)
    }

    /// Returns whether the map is empty. Reads the first leaf, not the counters.
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(self.first(tx)?.is_none())
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get<'t>(self, tx: &'t Transaction<'_>, key: K::Query<'_>) -> Result<Option<&'t V>> {
        let value = self.value_ptr(tx, key)?;
        value.map(|at| tx.get(at).or_corrupt(LABEL)).transpose()
    }

    /// Returns the value of `key` for modification in place.
    pub fn get_mut<'t>(
        self,
        tx: &'t mut Transaction<'_>,
        key: K::Query<'_>,
    ) -> Result<Option<&'t mut V>> {
        let value = self.value_ptr(tx, key)?;
        value.map(|at| tx.get_mut(at).or_corrupt(LABEL)).transpose()
    }

    /// Returns whether the map contains `key`, without reading its value.
    pub fn contains(self, tx: &Transaction<'_>, key: K::Query<'_>) -> Result<bool> {
        Ok(self.value_ptr(tx, key)?.is_some())
    }

    /// Returns a pointer to the value of `key`, valid until any transaction inserts or removes a
    /// key.
    fn value_ptr(self, tx: &Transaction<'_>, key: K::Query<'_>) -> Result<Option<Ptr<V>>> {
        let leaf = self.find_leaf(tx, key)?;
        let head = leaf.header(tx, 0)?;
        match leaf.search(tx, head, key)? {
            Ok(position) => leaf.value(head, position).map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Returns the entry with the smallest key.
    pub fn first<'t>(self, tx: &'t Transaction<'_>) -> Result<Option<(&'t K, &'t V)>> {
        self.iter(tx)?.next().transpose()
    }

    /// Returns the entry with the largest key.
    pub fn last<'t>(self, tx: &'t Transaction<'_>) -> Result<Option<(&'t K, &'t V)>> {
        self.iter(tx)?.next_back().transpose()
    }

    #[inline]
    fn root_info<'t>(self, tx: &'t Transaction<'_>) -> Result<&'t RootInfo> {
        let info = tx.get(self.root_info_ptr())?;
        check_fingerprint(info.fingerprint, Self::FINGERPRINT, LABEL)?;
        Ok(info)
    }

    fn set_root(self, tx: &mut Transaction<'_>, root: u64, level: u8) -> Result<()> {
        let info = tx.get_mut(self.root_info_ptr())?;
        (info.root, info.level) = (root, level.into());
        Ok(())
    }

    fn root_info_ptr(self) -> Ptr<RootInfo> {
        Ptr::at(self.0)
    }

    fn count_ptr(self, stripe: usize) -> Ptr<u64> {
        let within = size_of::<RootInfo>() + stripe * size_of::<[u64; 8]>();
        Ptr::at(self.0.saturating_add(within as u64))
    }

    /// Adds `delta` to this station's entry counter.
    fn adjust_len(self, tx: &mut Transaction<'_>, delta: i64) -> Result<()> {
        let count = tx.get_mut(self.count_ptr(tx.start.arena % STRIPES))?;
        *count = count.wrapping_add_signed(delta);
        Ok(())
    }
}

/// Whether two keys are bytewise copies and therefore share any heap memory that they own.
fn is_same_key<K: OrderedKey>(a: &K, b: &K) -> bool {
    a.as_bytes() == b.as_bytes()
}
