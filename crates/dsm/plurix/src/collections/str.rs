//! Immutable heap strings for use as keys, which are compared with a `&str` in place.

use std::cmp::Ordering;

use super::hash;
use super::key::{Key, OrderedKey};
use crate::error::{ErrorKind, OrCorrupt as _, Result};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Name of this structure in corruption errors.
const LABEL: &str = "string";

/// An immutable string in the heap, for use as a value or a map key. It occupies 24 bytes in
/// addition to its contents.
///
/// Maps look up these keys by `&str`, without allocating. A map allocates the string when the key
/// is inserted and frees it when the key is removed.
///
/// ```
/// use plurix::collections::{HeapMap, HeapStr};
/// # let mut cluster = plurix::Cluster::local(1)?;
/// # let station = &mut cluster.stations()[0];
/// let ages = station.transaction(|tx| tx.named::<HeapMap<HeapStr, u32>>("ages"))?;
/// station.transaction(|tx| ages.insert(tx, "Ada", 36))?;
/// assert_eq!(station.transaction(|tx| Ok(ages.get(tx, "Ada")?.copied()))?, Some(36));
/// # Ok::<_, plurix::Error>(())
/// ```
#[plain]
#[derive(Debug)]
pub struct HeapStr {
    at: u64,
    /// Cached so that a growing map does not have to read its strings.
    hash: u64,
    bytes: u32,
    /// The first four bytes, zero-padded. They usually suffice to distinguish two strings.
    prefix: [u8; 4],
}

impl HeapStr {
    /// Copies `text` into the heap.
    ///
    /// # Errors
    /// [`ErrorKind::StringTooLong`] if `text` is 4 GiB or longer, and the errors of
    /// [`Transaction::alloc`].
    pub fn new(tx: &mut Transaction<'_>, text: &str) -> Result<Self> {
        let bytes = u32::try_from(text.len()).map_err(|_| ErrorKind::StringTooLong {
            bytes: text.len(),
            limit: u32::MAX as usize,
        })?;
        Ok(Self {
            at: tx.alloc_slice_from(text.as_bytes())?.offset(),
            hash: hash::hash(text.as_bytes()),
            bytes,
            prefix: prefix(text),
        })
    }

    /// Returns the contents after validating them as UTF-8.
    pub fn as_str<'t>(&self, tx: &'t Transaction<'_>) -> Result<&'t str> {
        let bytes = self.as_bytes(tx)?;
        std::str::from_utf8(bytes).ok().or_corrupt(LABEL)
    }

    /// Frees the string.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        tx.free(self.ptr()).or_corrupt(LABEL)
    }

    fn ptr(&self) -> Ptr<[u8]> {
        Ptr::slice_at(self.at, u64::from(self.bytes))
    }

    fn as_bytes<'t>(&self, tx: &'t Transaction<'_>) -> Result<&'t [u8]> {
        tx.get(self.ptr()).or_corrupt(LABEL)
    }
}

impl Key for HeapStr {
    type Query<'q> = &'q str;
    const OWNS_MEMORY: bool = true;

    fn hash_of(query: &str) -> u64 {
        hash::hash(query.as_bytes())
    }

    fn hash(&self, _: &Transaction<'_>) -> Result<u64> {
        Ok(self.hash)
    }

    fn matches(&self, tx: &Transaction<'_>, query: &str) -> Result<bool> {
        let may_match = self.bytes as usize == query.len() && self.prefix == prefix(query);
        Ok(may_match && self.as_bytes(tx)? == query.as_bytes())
    }

    fn store(tx: &mut Transaction<'_>, query: &str) -> Result<Self> {
        Self::new(tx, query)
    }

    fn release(self, tx: &mut Transaction<'_>) -> Result<()> {
        self.destroy(tx)
    }
}

/// Compares bytewise, like `str`.
impl OrderedKey for HeapStr {
    fn compare(&self, tx: &Transaction<'_>, query: &str) -> Result<Ordering> {
        Ok(match self.prefix.cmp(&prefix(query)) {
            Ordering::Equal => self.as_bytes(tx)?.cmp(query.as_bytes()),
            different => different,
        })
    }
}

fn prefix(text: &str) -> [u8; 4] {
    let mut prefix = [0; 4];
    let bytes = text.len().min(4);
    prefix[..bytes].copy_from_slice(&text.as_bytes()[..bytes]);
    prefix
}
