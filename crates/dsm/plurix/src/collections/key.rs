//! Key types for maps: plain values that are hashed and compared bytewise, and strings that are
//! looked up without a heap allocation.

use std::cmp::Ordering;

use crate::error::Result;
use crate::plain::Plain;
use crate::transaction::Transaction;

/// The stored form of a key in a [collection](crate::collections).
///
/// Every [`PlainKey`] implements this trait and is looked up by value. That covers integers, byte
/// arrays, and any plain type with `impl PlainKey for MyType {}`. Strings are looked up by `&str`.
///
/// Hashes are part of the heap format: [`hash_of`](Self::hash_of) must return the same value in
/// every program that opens the heap.
pub trait Key: Plain {
    /// The borrowed form of the key, used for lookup, insertion and removal.
    type Query<'q>: Copy;
    /// Whether the key owns heap memory that [`release`](Self::release) must free.
    const OWNS_MEMORY: bool;

    /// Returns the hash of `query`.
    fn hash_of(query: Self::Query<'_>) -> u64;

    /// Returns the hash of this key.
    fn hash(&self, tx: &Transaction<'_>) -> Result<u64>;

    /// Returns whether this key equals `query`.
    fn matches(&self, tx: &Transaction<'_>, query: Self::Query<'_>) -> Result<bool>;

    /// Converts `query` to its stored form, which may allocate heap memory that the key then owns.
    fn store(tx: &mut Transaction<'_>, query: Self::Query<'_>) -> Result<Self>;

    /// Frees the memory that [`store`](Self::store) allocated.
    fn release(self, tx: &mut Transaction<'_>) -> Result<()>;
}

/// A key with a total order.
pub trait OrderedKey: Key {
    /// Compares this key with `query`.
    fn compare(&self, tx: &Transaction<'_>, query: Self::Query<'_>) -> Result<Ordering>;
}

/// A [`Key`] that consists only of its own bytes. Plain data has no padding, so equal values have
/// equal bytes. An empty `impl` makes a plain type usable as a key:
///
/// ```
/// #[plurix::plain]
/// #[derive(PartialEq, Eq, PartialOrd, Ord)] // for ordered collections
/// struct Place {
///     row: u32,
///     column: u32,
/// }
///
/// impl plurix::collections::PlainKey for Place {}
/// ```
pub trait PlainKey: Plain {}

impl<K: PlainKey> Key for K {
    type Query<'q> = K;
    const OWNS_MEMORY: bool = false;

    #[inline]
    fn hash_of(query: K) -> u64 {
        super::hash::hash(query.as_bytes())
    }

    #[inline]
    fn hash(&self, _: &Transaction<'_>) -> Result<u64> {
        Ok(super::hash::hash(self.as_bytes()))
    }

    #[inline]
    fn matches(&self, _: &Transaction<'_>, query: K) -> Result<bool> {
        Ok(self.as_bytes() == query.as_bytes())
    }

    #[inline]
    fn store(_: &mut Transaction<'_>, query: K) -> Result<Self> {
        Ok(query)
    }

    #[inline]
    fn release(self, _: &mut Transaction<'_>) -> Result<()> {
        Ok(())
    }
}

impl<K: PlainKey + Ord> OrderedKey for K {
    #[inline]
    fn compare(&self, _: &Transaction<'_>, query: K) -> Result<Ordering> {
        Ok(self.cmp(&query))
    }
}

macro_rules! plain_keys {
    ($($type:ty),*) => {
        $(impl PlainKey for $type {})*
    };
}

plain_keys!(
    u8, i8, u16, i16, u32, i32, u64, i64, u128, i128, usize, isize
);

impl<const N: usize> PlainKey for [u8; N] {}
