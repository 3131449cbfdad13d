//! The name directory: roots, by which a program finds in the heap what it, or another program,
//! left there. A hash table of fixed size with chained entries.

use plurix_wire::PAGE_BYTES;
use serde::Serialize;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::layout::NAMES;
use crate::error::{ErrorKind, OrCorrupt as _, Result, corrupt};
use crate::plain;
use crate::plain::{FNV_OFFSET, fnv};
use crate::ptr::{Pointee, Ptr};
use crate::transaction::Transaction;

/// The longest name, in bytes.
const NAME_BYTES_MAX: usize = 64;
const BUCKETS: u64 = PAGE_BYTES as u64 / size_of::<Link>() as u64;
/// Roots in one bucket; more are taken for a cycle.
const CHAIN_MAX: usize = 1 << 16;

/// The name for what is damaged.
const WHAT: &str = "name directory";
/// Bytes of an entry.
pub(super) const ENTRY_BYTES: u64 = size_of::<Entry>() as u64;

/// Where an entry is; zero for none.
type Link = Ptr<Entry>;

/// One root.
#[plain]
struct Entry {
    /// The next one of the bucket.
    next: Link,
    /// The pointer, padded with zeros.
    pointer: [u8; 16],
    /// The layout of what it points to.
    fingerprint: u64,
    /// The length of what it points to, in bytes.
    bytes: u64,
    name_bytes: u64,
    name: [u8; NAME_BYTES_MAX],
}

/// A name in the heap and what it stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Root {
    /// The name.
    pub name: String,
    /// Where the value or slice begins, in bytes from the start of the heap.
    pub offset: u64,
    /// Its length, in bytes.
    pub bytes: u64,
    /// Tells the layout of its type from others.
    pub fingerprint: u64,
    /// Where its entry in the directory begins.
    #[serde(skip)]
    pub(super) entry: u64,
}

impl Transaction<'_> {
    /// Lets `name` (1 to 64 bytes) stand for what `ptr` points to, in place of what it stood for
    /// before.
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

    /// What `name` stands for.
    ///
    /// # Errors
    /// [`ErrorKind::NoSuchRoot`]; [`ErrorKind::LayoutMismatch`] if it was set as something else than
    /// a `T`; [`ErrorKind::InvalidName`].
    pub fn root<T: Pointee + ?Sized>(&self, name: &str) -> Result<Ptr<T>> {
        let found = self.find_root(name)?;
        found.ok_or_else(|| ErrorKind::NoSuchRoot(name.to_owned()).into())
    }

    /// What `name` stands for, if anything.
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
        Ok(Some(pointer.expect("a pointer has 16 bytes at most").0))
    }

    /// Lets `name` stand for nothing any more. What it stood for stays in the heap.
    pub fn remove_root(&mut self, name: &str) -> Result<()> {
        let link = self.find_link(name)?;
        let found = *self.get(link)?;
        if found.is_null() {
            return Err(ErrorKind::NoSuchRoot(name.to_owned()).into());
        }
        *self.get_mut(link)? = self.get(found)?.next;
        self.free(found)
    }

    /// The link that leads to the entry of `name`, or that is null where it would be.
    fn find_link(&self, name: &str) -> Result<Ptr<Link>> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let (name, limit) = (name.to_owned(), NAME_BYTES_MAX);
            return Err(ErrorKind::InvalidName { name, limit }.into());
        }
        let mut link = bucket(bucket_of(name));
        for _ in 0..CHAIN_MAX {
            let next = *self.get(link)?;
            if next.is_null() || self.get(next).or_corrupt(WHAT)?.name()? == name {
                return Ok(link);
            }
            // An entry begins with its own link.
            link = Ptr::at(next.offset());
        }
        Err(corrupt(WHAT))
    }
}

impl Entry {
    fn name(&self) -> Result<&str> {
        let name = usize::try_from(self.name_bytes).ok();
        let name = name.and_then(|length| self.name.get(..length));
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        name.or_corrupt(WHAT)
    }
}

/// All roots, by name.
pub(crate) fn roots(tx: &Transaction<'_>) -> Result<Vec<Root>> {
    let mut roots = Vec::new();
    for index in 0..BUCKETS {
        let mut next = *tx.get(bucket(index))?;
        let mut length = 0;
        while !next.is_null() {
            length += 1;
            let entry = tx.get(next).or_corrupt(WHAT)?;
            let name = entry.name()?;
            if length > CHAIN_MAX || bucket_of(name) != index {
                return Err(corrupt(WHAT));
            }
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

/// The bucket that `name` belongs in.
fn bucket_of(name: &str) -> u64 {
    fnv(FNV_OFFSET, name.as_bytes()) % BUCKETS
}
