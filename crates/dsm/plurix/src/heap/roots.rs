//! The name directory, which maps root names to pointers so that programs can find data in the
//! heap. It is a fixed-size hash table with chaining.

use plurix_wire::PAGE_BYTES;
use serde::Serialize;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::layout::NAMES;
use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::plain;
use crate::plain::{FNV_OFFSET, fnv};
use crate::ptr::{Pointee, Ptr};
use crate::transaction::Transaction;

/// Maximum length of a root name, in bytes.
const NAME_BYTES_MAX: usize = 64;
const BUCKETS: u64 = PAGE_BYTES as u64 / size_of::<Link>() as u64;
/// Maximum length of a bucket's chain. A longer chain is assumed to be a cycle.
const CHAIN_MAX: usize = 1 << 16;

/// Name of this structure in corruption errors.
const LABEL: &str = "name directory";
pub(super) const ENTRY_BYTES: u64 = size_of::<Entry>() as u64;

/// A link in a bucket's chain, which is null at the end.
type Link = Ptr<Entry>;

#[plain]
struct Entry {
    /// The next entry in the same bucket.
    next: Link,
    /// The pointer, padded with zeros.
    pointer: [u8; 16],
    /// Layout fingerprint of the pointer's target.
    fingerprint: u64,
    /// Size of the pointer's target, in bytes.
    bytes: u64,
    name_bytes: u64,
    name: [u8; NAME_BYTES_MAX],
}

/// A root: a named pointer into the heap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Root {
    /// The root's name.
    pub name: String,
    /// Heap offset of the value or slice, in bytes.
    pub offset: u64,
    /// Size of the value or slice, in bytes.
    pub bytes: u64,
    /// Layout fingerprint of its type.
    pub fingerprint: u64,
    /// Heap offset of the root's directory entry.
    #[serde(skip)]
    pub(super) entry: u64,
}

impl Transaction<'_> {
    /// Stores `ptr` as the root called `name` (1 to 64 bytes), replacing any existing root of that
    /// name.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(2)?;
    /// # let [station, other] = cluster.stations() else { unreachable!() };
    /// station.transaction(|tx| {
    ///     let counter = tx.alloc(5u64)?;
    ///     tx.set_root("counter", counter)
    /// })?;
    /// other.latest()?;
    /// let found = other.transaction(|tx| Ok(*tx.get(tx.root::<u64>("counter")?)?))?;
    /// assert_eq!(found, 5);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn set_root<T: Pointee + ?Sized>(&mut self, name: &str, ptr: Ptr<T>) -> Result<()> {
        let link = self.find_link(name)?;
        let next = *self.get(link)?;
        let mut entry = Entry::new_zeroed();
        entry.pointer[..size_of::<Ptr<T>>()].copy_from_slice(ptr.as_bytes());
        entry.fingerprint = T::FINGERPRINT.0;
        entry.bytes = T::bytes(ptr.repr()).unwrap_or(u64::MAX);
        entry.name_bytes = name.len() as u64;
        entry.name[..name.len()].copy_from_slice(name.as_bytes());
        if next.is_null() {
            let new_entry = self.alloc(entry)?;
            *self.get_mut(link)? = new_entry;
        } else {
            entry.next = self.get(next)?.next;
            *self.get_mut(next)? = entry;
        }
        Ok(())
    }

    /// Returns the root called `name`.
    ///
    /// # Errors
    /// [`ErrorKind::NoSuchRoot`] if it does not exist, [`ErrorKind::LayoutMismatch`] if its type is
    /// not `T`, and [`ErrorKind::InvalidName`] if `name` is empty or too long.
    pub fn root<T: Pointee + ?Sized>(&self, name: &str) -> Result<Ptr<T>> {
        let found = self.find_root(name)?;
        found.ok_or_else(|| ErrorKind::NoSuchRoot(name.to_owned()).into())
    }

    /// Returns the root called `name`, or `None` if it does not exist.
    pub fn find_root<T: Pointee + ?Sized>(&self, name: &str) -> Result<Option<Ptr<T>>> {
        let found = *self.get(self.find_link(name)?)?;
        if found.is_null() {
            return Ok(None);
        }
        let entry = self.get(found)?;
        if entry.fingerprint != T::FINGERPRINT.0 {
            let name = name.to_owned();
            return Err(ErrorKind::LayoutMismatch { name }.into());
        }
        let pointer = Ptr::read_from_prefix(&entry.pointer);
        Ok(Some(pointer.expect("a pointer has at most 16 bytes").0))
    }

    /// Removes the root called `name`. The data that it points to is not freed.
    pub fn remove_root(&mut self, name: &str) -> Result<()> {
        let link = self.find_link(name)?;
        let found = *self.get(link)?;
        if found.is_null() {
            return Err(ErrorKind::NoSuchRoot(name.to_owned()).into());
        }
        *self.get_mut(link)? = self.get(found)?.next;
        self.free(found)
    }

    /// Returns the link that points to the entry for `name`, or the null link at the end of its
    /// chain.
    fn find_link(&self, name: &str) -> Result<Ptr<Link>> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let (name, limit) = (name.to_owned(), NAME_BYTES_MAX);
            return Err(ErrorKind::InvalidName { name, limit }.into());
        }
        let mut link = bucket(bucket_of(name));
        for _ in 0..CHAIN_MAX {
            let next = *self.get(link)?;
            if next.is_null() || self.get(next).or_corrupt(LABEL)?.name()? == name {
                return Ok(link);
            }
            // The entry's link to its successor is its first field, so both have the same offset.
            link = Ptr::at(next.offset());
        }
        Err(corrupt(LABEL))
    }
}

impl Entry {
    fn name(&self) -> Result<&str> {
        let name = self.name.get(..self.name_bytes as usize);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        name.or_corrupt(LABEL)
    }
}

/// Returns all roots, sorted by name.
pub(crate) fn roots(tx: &Transaction<'_>) -> Result<Vec<Root>> {
    let mut roots = Vec::new();
    for index in 0..BUCKETS {
        let mut next = *tx.get(bucket(index))?;
        let mut length = 0;
        while !next.is_null() {
            length += 1;
            let entry = tx.get(next).or_corrupt(LABEL)?;
            let name = entry.name()?;
            corrupt_if(length > CHAIN_MAX || bucket_of(name) != index, LABEL)?;
            let (offset, _) =
                u64::read_from_prefix(&entry.pointer).expect("16 bytes hold an offset");
            roots.push(Root {
                name: name.to_owned(),
                offset,
                bytes: entry.bytes,
                fingerprint: entry.fingerprint,
                entry: next.offset(),
            });
            next = entry.next;
        }
    }
    roots.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(roots)
}

fn bucket(index: u64) -> Ptr<Link> {
    Ptr::at(NAMES + index * size_of::<Link>() as u64)
}

fn bucket_of(name: &str) -> u64 {
    fnv(FNV_OFFSET, name.as_bytes()) % BUCKETS
}
