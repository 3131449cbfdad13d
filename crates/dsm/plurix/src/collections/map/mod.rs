//! A hash map that grows incrementally and lets stations modify different parts concurrently.
//!
//! ```text
//!  header      fingerprint, root │ striped length counter
//!                │
//!  root        [ ][ ][ ][ ] …     up to 4096 slots, indexed by the leading bits of the hash
//!               │   └┬─┘
//!  leaf  ◄──────┘    └──────► leaf             several slots may point to one leaf
//!   tags │ key, value; …
//! ```
//!
//! The directory uses extendible hashing (Fagin, Nievergelt, Pippenger, Strong, ACM TODS 4:3,
//! 1979), but the root stops growing at a fixed size. Further hash bits are resolved by small
//! directories below it, as in a hash trie. Growth therefore affects only a small part of a large
//! map and does not conflict with writes elsewhere. [`directory`] and [`leaf`] define the nodes;
//! [`grow`] and [`shrink`] restructure them.

mod directory;
mod grow;
mod iter;
mod leaf;
mod shrink;

pub use iter::{Iter, Keys, Values};

use super::key::Key;
use super::striped_sum::{self, Stripes};
use super::{check_fingerprint, handle};
use crate::error::{OrCorrupt as _, Result};
use crate::plain;
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;
use directory::{Link, Slot, walk};
use leaf::{Entry, LeafLayout, hash_prefix, head_mut, tag};

/// Name of this structure in corruption errors.
const LABEL: &str = "map";

handle! {
    /// A hash map in the heap.
    ///
    /// | operation | time | reads | writes |
    /// |---|---|---|---|
    /// | [`get`](Self::get), [`contains_key`](Self::contains_key) | O(1) | header, a slot in each of 1 to 3 directories, the leaf's tags, the entry | – |
    /// | [`get_mut`](Self::get_mut), [`update`](Self::update), [`insert`](Self::insert) of an existing key | O(1) | as for `get` | the value |
    /// | [`insert`](Self::insert) of a new key, [`remove`](Self::remove) | O(1) amortized | as for `get` | the leaf's tags, the entry, this station's stripe of the length |
    /// | [`len`](Self::len), [`is_empty`](Self::is_empty) | O(stations) | all stripes of the length | – |
    /// | [`iter`](Self::iter), [`retain`](Self::retain), [`clear`](Self::clear) | O(n) | everything | |
    ///
    /// The directory has one level up to about 50,000 entries and two levels up to about 4 million.
    /// Operations on different keys conflict if their values share a cache line, or if one of them
    /// inserts or removes a key in the same leaf, which holds about 16 to 20 keys. A full leaf
    /// splits independently, which writes one or two cache lines of a directory. Only growth of the
    /// root directory conflicts with all other operations, and that happens four times, up to about
    /// 10,000 entries.
    ///
    /// Entries are stored in the leaves and move when a leaf splits, so values larger than 64 bytes
    /// are better stored through a [`Ptr`].
    ///
    /// The hash function has no random seed. An attacker who controls the keys can make an
    /// insertion fail with [`HashCollision`](crate::ErrorKind::HashCollision).
    ///
    /// ```
    /// use plurix::collections::HeapMap;
    /// # use plurix::Result;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let stock = station.transaction(|tx| tx.named::<HeapMap<u32, u64>>("stock"))?;
    /// station.transaction(|tx| {
    ///     stock.insert(tx, 4711, 20)?;
    ///     stock.insert(tx, 4712, 5)?;
    ///     stock.update(tx, 4711, |count| *count -= 1)
    /// })?;
    /// let total = station.transaction(|tx| {
    ///     assert_eq!(stock.get(tx, 4711)?, Some(&19));
    ///     assert_eq!(stock.get(tx, 1)?, None);
    ///     stock.values(tx)?.sum::<Result<u64>>()
    /// })?;
    /// assert_eq!(total, 24);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapMap [K: Key, V: Plain],
    /// The header of a [`HeapMap`].
    MapHeader holds Header
}

#[plain]
struct Header {
    root_info: RootInfo,
    stripes: Stripes,
}

/// The cache line that every operation reads. It is written only when the root changes.
#[plain]
struct RootInfo {
    fingerprint: u64,
    root: u64,
    _unused: [u64; 6],
}

/// The entry that holds a key (`Ok`), or a vacant entry for it (`Err`).
type EntrySearch = std::result::Result<Entry, Entry>;

impl<K: Key, V: Plain> HeapMap<K, V> {
    /// Creates an empty map. It occupies 640 bytes, and the first insertion allocates a leaf of 192
    /// to 1344 bytes.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let root_info = RootInfo {
            fingerprint: Self::FINGERPRINT,
            root: Link::NONE.0,
            _unused: [0; 6],
        };
        let stripes = Stripes::create(tx)?;
        Self::make(tx, Header { root_info, stripes })
    }

    /// Creates a map that contains `entries`.
    pub fn from_entries<'q>(
        tx: &mut Transaction<'_>,
        entries: impl IntoIterator<Item = (K::Query<'q>, V)>,
    ) -> Result<Self> {
        let map = Self::create(tx)?;
        map.extend(tx, entries)?;
        Ok(map)
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get<'t>(self, tx: &'t Transaction<'_>, key: K::Query<'_>) -> Result<Option<&'t V>> {
        let entry = self.find(tx, K::hash_of(key), key)?;
        let value = entry.map(|at| LeafLayout::<K, V>::value(tx, at));
        value.transpose()
    }

    /// Returns the values of several keys.
    pub fn get_many<'t, 'q>(
        self,
        tx: &'t Transaction<'_>,
        keys: impl IntoIterator<Item = K::Query<'q>>,
    ) -> Result<Vec<Option<&'t V>>> {
        keys.into_iter().map(|key| self.get(tx, key)).collect()
    }

    /// Returns whether the map contains `key`.
    pub fn contains_key(self, tx: &Transaction<'_>, key: K::Query<'_>) -> Result<bool> {
        Ok(self.find(tx, K::hash_of(key), key)?.is_some())
    }

    /// Returns the value of `key` for modification in place.
    pub fn get_mut<'t>(
        self,
        tx: &'t mut Transaction<'_>,
        key: K::Query<'_>,
    ) -> Result<Option<&'t mut V>> {
        let entry = self.find(tx, K::hash_of(key), key)?;
        let value = entry.map(|at| LeafLayout::<K, V>::value_mut(tx, at));
        value.transpose()
    }

    /// Modifies the value of `key`, if present, and returns the result of `change`.
    pub fn update<R>(
        self,
        tx: &mut Transaction<'_>,
        key: K::Query<'_>,
        change: impl FnOnce(&mut V) -> R,
    ) -> Result<Option<R>> {
        Ok(self.get_mut(tx, key)?.map(change))
    }

    /// Sets the value of `key` and returns the previous value. An existing stored key is not
    /// replaced.
    ///
    /// # Errors
    /// [`OutOfMemory`](crate::ErrorKind::OutOfMemory),
    /// [`HashCollision`](crate::ErrorKind::HashCollision), and the errors of [`get`](Self::get) and
    /// [`Key::store`].
    pub fn insert(
        self,
        tx: &mut Transaction<'_>,
        key: K::Query<'_>,
        value: V,
    ) -> Result<Option<V>> {
        let hash = K::hash_of(key);
        match self.find_or_reserve(tx, hash, key)? {
            Ok(found) => {
                let old = LeafLayout::<K, V>::value_mut(tx, found)?;
                Ok(Some(std::mem::replace(old, value)))
            }
            Err(vacant) => self.insert_at(tx, vacant, hash, key, value).map(|()| None),
        }
    }

    /// Returns the value of `key` for modification in place, first inserting the result of `make`
    /// if the key is absent.
    ///
    /// ```
    /// # use plurix::collections::{HeapMap, HeapStr};
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// # station.transaction(|tx| {
    /// let counts = HeapMap::<HeapStr, u64>::create(tx)?;
    /// for word in "the cat and the dog".split(' ') {
    ///     *counts.get_or_insert_with(tx, word, || 0)? += 1;
    /// }
    /// assert_eq!(counts.get(tx, "the")?, Some(&2));
    /// # Ok(())
    /// # })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn get_or_insert_with<'t>(
        self,
        tx: &'t mut Transaction<'_>,
        key: K::Query<'_>,
        make: impl FnOnce() -> V,
    ) -> Result<&'t mut V> {
        let hash = K::hash_of(key);
        let search = self.find_or_reserve(tx, hash, key)?;
        if let Err(vacant) = search {
            self.insert_at(tx, vacant, hash, key, make())?;
        }
        let (Ok(entry) | Err(entry)) = search;
        LeafLayout::<K, V>::value_mut(tx, entry)
    }

    /// Inserts all `entries`.
    ///
    /// # Errors
    /// The errors of [`insert`](Self::insert). Entries before the one that failed remain in the
    /// map.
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

    /// Removes `key` and returns its value.
    pub fn remove(self, tx: &mut Transaction<'_>, key: K::Query<'_>) -> Result<Option<V>> {
        let hash = K::hash_of(key);
        let entry = self.find(tx, hash, key)?;
        entry.map(|at| self.remove_entry(tx, at, hash)).transpose()
    }

    /// Returns the number of entries. Unless the transaction is read-only, it restarts after any
    /// concurrent insertion or removal.
    pub fn len(self, tx: &Transaction<'_>) -> Result<usize> {
        self.root(tx)?;
        let sum = striped_sum::sum(tx, self.stripes())?;
        usize::try_from(sum).ok().or_corrupt(LABEL)
    }

    /// Returns whether the map is empty. Conflicts in the same way as [`len`](Self::len).
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(self.len(tx)? == 0)
    }

    /// Iterates over all entries in an arbitrary but deterministic order.
    pub fn iter<'t>(self, tx: &'t Transaction<'t>) -> Result<Iter<'t, K, V>> {
        Ok(Iter::new(tx, self.traverse(tx)?))
    }

    /// Iterates over all keys, in the order of [`iter`](Self::iter).
    pub fn keys<'t>(self, tx: &'t Transaction<'t>) -> Result<Keys<'t, K, V>> {
        self.iter(tx).map(Keys)
    }

    /// Iterates over all values, in the order of [`iter`](Self::iter).
    pub fn values<'t>(self, tx: &'t Transaction<'t>) -> Result<Values<'t, K, V>> {
        self.iter(tx).map(Values)
    }

    /// Returns the header slot that holds the root link, and that link.
    #[inline]
    fn root(self, tx: &Transaction<'_>) -> Result<(Slot, Link)> {
        let root_info = tx.get(Ptr::<RootInfo>::at(self.inner().offset()))?;
        check_fingerprint(root_info.fingerprint, Self::FINGERPRINT, LABEL)?;
        let at = std::mem::offset_of!(RootInfo, root) as u64;
        let root = Slot::root(self.inner().offset().wrapping_add(at));
        Ok((root, Link(root_info.root)))
    }

    fn stripes(self) -> Ptr<Stripes> {
        let at = std::mem::offset_of!(Header, stripes) as u64;
        Ptr::at(self.inner().offset().wrapping_add(at))
    }

    #[inline]
    fn find(self, tx: &Transaction<'_>, hash: u64, key: K::Query<'_>) -> Result<Option<Entry>> {
        let Some((leaf, depth)) = walk(tx, self.root(tx)?, hash)?.leaf else {
            return Ok(None);
        };
        let head = leaf::head(tx, leaf, Self::FINGERPRINT, hash_prefix(hash, depth))?;
        let index = LeafLayout::<K, V>::find(tx, head, leaf, hash, key)?;
        Ok(index.map(|index| (leaf, index)))
    }

    /// Finds the entry of `key` or a vacant entry for it, growing the map if necessary.
    fn find_or_reserve(
        self,
        tx: &mut Transaction<'_>,
        hash: u64,
        key: K::Query<'_>,
    ) -> Result<EntrySearch> {
        loop {
            let lookup = walk(tx, self.root(tx)?, hash)?;
            let Some((leaf, depth)) = lookup.leaf else {
                let leaf = Self::add_leaf(tx, &lookup, hash)?;
                return Ok(Err((leaf, 0)));
            };
            let head = leaf::head(tx, leaf, Self::FINGERPRINT, hash_prefix(hash, depth))?;
            if let Some(index) = LeafLayout::<K, V>::find(tx, head, leaf, hash, key)? {
                return Ok(Ok((leaf, index)));
            }
            if let Some(index) = LeafLayout::<K, V>::vacant(head) {
                return Ok(Err((leaf, index)));
            }
            // The loop terminates: each call deepens the leaf or enlarges its node, and both are
            // bounded.
            Self::grow_at(tx, &lookup, hash)?;
        }
    }

    fn insert_at(
        self,
        tx: &mut Transaction<'_>,
        entry: Entry,
        hash: u64,
        key: K::Query<'_>,
        value: V,
    ) -> Result<()> {
        let key = K::store(tx, key)?;
        LeafLayout::put(tx, entry, (key, value))?;
        head_mut(tx, entry.0)?.set_tag(entry.1, tag(hash));
        striped_sum::add(tx, self.stripes(), 1)
    }
}
