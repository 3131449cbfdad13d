//! A hash map that owns its values, which are collections.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::super::{Collection, handle};
use super::{HeapMap, Key, MapHeader};
use crate::error::Result;
use crate::plain::{Layout, Plain};
use crate::transaction::Transaction;

handle! {
    /// A hash map in the heap whose values are collections, such as strings, vectors or other maps.
    ///
    /// The map creates each value, and frees it when the entry is removed or the map is destroyed.
    /// Values cannot be moved in or out, which prevents double frees and leaks. Otherwise it
    /// behaves like a [`HeapMap`] of handles, with the same costs and conflicts.
    ///
    /// ```
    /// use plurix::collections::{HeapStr, HeapString, HeapVec, OwningMap};
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// station.transaction(|tx| {
    ///     let towns = tx.named::<OwningMap<u32, HeapString>>("towns")?;
    ///     towns.get_or_create(tx, 89073)?.set(tx, "Ulm")?;
    ///     towns.get_or_create(tx, 89073)?.push_str(tx, " (Donau)")?;
    ///     let town = towns.get(tx, 89073)?.expect("created above");
    ///     assert_eq!(town.as_str(tx)?, "Ulm (Donau)");
    ///     assert!(towns.remove(tx, 89073)?); // also frees the string
    ///
    ///     let friends = tx.named::<OwningMap<HeapStr, HeapVec<u64>>>("friends")?;
    ///     friends.get_or_create(tx, "Ada")?.extend_from_slice(tx, &[3, 5])?;
    ///     friends.destroy(tx) // also frees all vectors
    /// })?;
    /// # Ok::<_, plurix::Error>(())
    /// ```
    OwningMap [K: Key, C: Collection] leads to MapHeader<K, Owned<C>>
}

/// The stored form of a value in an [`OwningMap`].
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct Owned<C: Collection>(C);

impl<C: Collection> Plain for Owned<C> {
    const LAYOUT: Layout = {
        let layout = Layout::of_struct("Owned", size_of::<C>(), align_of::<C>());
        layout.field("0", 0, <C as Plain>::LAYOUT)
    };
}

impl<K: Key, C: Collection> OwningMap<K, C> {
    /// Creates an empty map.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        Ok(Self::from_ptr(HeapMap::create(tx)?.as_ptr()))
    }

    /// Returns the value of `key`.
    pub fn get(self, tx: &Transaction<'_>, key: K::Query<'_>) -> Result<Option<C>> {
        Ok(self.map().get(tx, key)?.map(|value| value.0))
    }

    /// Returns the value of `key`, creating an empty collection if the key is absent.
    pub fn get_or_create(self, tx: &mut Transaction<'_>, key: K::Query<'_>) -> Result<C> {
        if let Some(value) = self.get(tx, key)? {
            return Ok(value);
        }
        let value = C::create(tx)?;
        self.map().insert(tx, key, Owned(value))?;
        Ok(value)
    }

    /// Removes `key` and frees its value. Returns whether the key existed.
    pub fn remove(self, tx: &mut Transaction<'_>, key: K::Query<'_>) -> Result<bool> {
        let value = self.map().remove(tx, key)?;
        value.map_or(Ok(false), |value| value.0.destroy(tx).map(|()| true))
    }

    /// Returns the number of entries. Conflicts in the same way as [`HeapMap::len`].
    pub fn len(self, tx: &Transaction<'_>) -> Result<usize> {
        self.map().len(tx)
    }

    /// Returns whether the map is empty. Conflicts in the same way as [`len`](Self::len).
    pub fn is_empty(self, tx: &Transaction<'_>) -> Result<bool> {
        self.map().is_empty(tx)
    }

    /// Iterates over all entries in an arbitrary but deterministic order.
    pub fn iter<'t>(
        self,
        tx: &'t Transaction<'t>,
    ) -> Result<impl Iterator<Item = Result<(&'t K, C)>>> {
        let entries = self.map().iter(tx)?;
        Ok(entries.map(|entry| entry.map(|(key, value)| (key, value.0))))
    }

    /// Removes all entries and frees their values.
    ///
    /// # Errors
    /// The errors of [`HeapMap::clear`].
    pub fn clear(self, tx: &mut Transaction<'_>) -> Result<()> {
        let values = self.iter(tx)?.map(|entry| Ok(entry?.1));
        let values: Vec<C> = values.collect::<Result<_>>()?;
        values.into_iter().try_for_each(|value| value.destroy(tx))?;
        self.map().clear(tx)
    }

    /// Frees the map and all of its values.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.clear(tx)?;
        self.map().destroy(tx)
    }

    fn map(self) -> HeapMap<K, Owned<C>> {
        HeapMap::from_ptr(self.as_ptr())
    }
}
