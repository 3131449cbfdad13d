//! Sequences of byte strings in the heap.
//!
//! If all users of a journal share a directory, large entries are *spooled*: they are written to
//! segment files there, and the heap has only their offsets and checksums.
//!
//! **Invariant**: the bytes of an entry are at least as durable as the entry, unless their source
//! can [supply them again](Journal::repair).

mod spool;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use plurix::collections::HeapBTreeMap;
use plurix::zerocopy::FromZeros;
use plurix::{Ptr, Result, Transaction, plain, private};

use self::spool::SEGMENT_BYTES;
pub use self::spool::{Spool, Staged};
use crate::JobError;

/// Maximum number of entries that one transaction removes.
const TRIM_ENTRIES: usize = 256;
/// Exceeds the number of bytes that a writer stages before it commits, and the spare segments.
const FENCE_BYTES: u64 = 1 << 30;

/// A sequence of byte strings. The position of an entry is the total length of its predecessors.
#[plain]
pub struct Journal {
    entries: HeapBTreeMap<u64, Entry>,
    /// Entries that end at or before this position have been removed.
    pub start: u64,
    /// The position of the next entry.
    pub end: u64,
    /// The directory of the segments, or null.
    spool: Ptr<[u8]>,
    /// The offsets of the first spooled entry and of the next one.
    spool_start: u64,
    spool_end: u64,
}

/// One byte string of a journal.
#[plain]
struct Entry {
    /// Null if the entry is spooled.
    bytes: Ptr<[u8]>,
    /// Where a spooled entry starts in the spool.
    offset: u64,
    length: u32,
    /// The CRC-32 of a spooled entry.
    crc: u32,
}

impl Entry {
    fn is_spooled(&self) -> bool {
        self.bytes.is_null()
    }

    /// Returns the offset in the spool that follows a spooled entry.
    fn spool_end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }
}

impl Journal {
    pub(crate) fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let entries = HeapBTreeMap::create(tx)?;
        Ok(Self {
            entries,
            ..Self::new_zeroed()
        })
    }

    /// Frees the journal and its entries in the heap. Does not delete any segments.
    pub(crate) fn destroy(mut self, tx: &mut Transaction<'_>) -> Result<()> {
        while !self.trim(tx, u64::MAX)? {}
        tx.free(self.spool)?;
        self.entries.destroy(tx)
    }

    /// Sets the directory of the segments, which may have moved there. A writer that does not see
    /// this directory stores its entries in the heap.
    pub fn set_spool(&mut self, tx: &mut Transaction<'_>, directory: &Path) -> Result<()> {
        tx.free(self.spool)?;
        self.spool = tx.alloc_slice_from(directory.as_os_str().as_bytes())?;
        Ok(())
    }

    /// Continues in new segments. A former writer on another host may still write to the old ones
    /// before it learns that it has been replaced.
    pub fn fence(&mut self) {
        let was_empty = self.spool_start == self.spool_end;
        self.spool_end = (self.spool_end + FENCE_BYTES).next_multiple_of(SEGMENT_BYTES);
        if was_empty {
            self.spool_start = self.spool_end;
        }
    }

    /// Returns whether the journal has a directory for segments.
    #[must_use]
    pub fn is_spooling(&self) -> bool {
        !self.spool.is_null()
    }

    /// Moves the first entry that is *spooled*, meaning stored in a file, into the heap, and
    /// returns `false`. Once none is left, stops using files, and returns `true`. Call this in one
    /// transaction per entry, because the size of a commit is limited.
    pub fn unspool(&mut self, tx: &mut Transaction<'_>) -> Result<bool> {
        let Some((position, mut entry)) = self.first_spooled(tx)? else {
            tx.free(std::mem::replace(&mut self.spool, Ptr::new_zeroed()))?;
            return Ok(true);
        };
        entry.bytes = tx.alloc_slice_from(&self.read(tx, entry)?)?;
        self.spool_start = entry.spool_end();
        self.entries.insert(tx, position, entry)?;
        Ok(false)
    }

    /// Returns the first entry whose bytes are in a file (*spooled*) instead of in the heap, with
    /// its position in the journal.
    fn first_spooled(&self, tx: &Transaction<'_>) -> Result<Option<(u64, Entry)>> {
        // No part of the files is in use, so the search is unnecessary.
        if self.spool_start >= self.spool_end {
            return Ok(None);
        }
        for found in self.entries.range(tx, 0..self.end)? {
            let (position, entry) = found?;
            if entry.is_spooled() {
                return Ok(Some((*position, *entry)));
            }
        }
        Ok(None)
    }

    /// Returns a handle to the *spool*, the files that keep the journal's large entries out of the
    /// heap. If the journal has no directory for them, the handle leaves all entries to the heap.
    /// Writes through this handle are not synced.
    pub(crate) fn spool(&self, tx: &Transaction<'_>) -> Result<Spool> {
        let directory = if self.is_spooling() {
            Some(OsStr::from_bytes(tx.get(self.spool)?).into())
        } else {
            None
        };
        Ok(Spool {
            directory,
            used: self.spool_start..self.spool_end,
            is_durable: false,
        })
    }

    /// Returns the journal's segments, for entries that must survive a power failure.
    pub(crate) fn durable_spool(&self, tx: &Transaction<'_>) -> Result<Spool> {
        Ok(Spool {
            is_durable: true,
            ..self.spool(tx)?
        })
    }

    /// Appends an entry, which must not be empty, in the heap. Returns its position.
    pub fn push(&mut self, tx: &mut Transaction<'_>, bytes: &[u8]) -> Result<u64> {
        let unspooled = Staged {
            bytes,
            crc: 0,
            offset: None,
        };
        self.push_staged(tx, &unspooled)
    }

    /// Appends an entry that [`Spool::stage`] has prepared, and returns its position. If staging
    /// has written the bytes to a file, the heap stores only their offset and checksum, and
    /// otherwise the bytes themselves. Entries must be appended in the order in which they were
    /// staged.
    pub fn push_staged(&mut self, tx: &mut Transaction<'_>, staged: &Staged<'_>) -> Result<u64> {
        let position = self.end;
        let mut entry = Entry::new_zeroed();
        entry.length = staged.bytes.len() as u32;
        match staged.offset {
            Some(offset) => {
                entry.offset = offset;
                entry.crc = staged.crc;
                self.spool_end = entry.spool_end();
            }
            None => entry.bytes = tx.alloc_slice_from(staged.bytes)?,
        }
        self.entries.insert(tx, position, entry)?;
        self.end += u64::from(entry.length);
        Ok(position)
    }

    /// Returns the last entry whose position is in `range`, with that position.
    pub fn last(&self, tx: &Transaction<'_>, range: Range<u64>) -> Result<Option<(u64, Vec<u8>)>> {
        let Some(found) = self.entries.range(tx, range)?.next_back() else {
            return Ok(None);
        };
        let (position, entry) = found?;
        Ok(Some((*position, self.read(tx, *entry)?)))
    }

    /// If the entry that starts at `position` is stored in a file, returns that file and the
    /// entry's range in it, so that the caller can splice it without a copy. The checksum is not
    /// verified.
    ///
    /// Also returns `None` if the file cannot be opened. Reading the entry then reports the error.
    pub fn locate(
        &self,
        tx: &Transaction<'_>,
        position: u64,
    ) -> Result<Option<(File, Range<u64>)>> {
        let entry = self.entries.get(tx, position)?;
        let Some(entry) = entry.filter(|entry| entry.is_spooled()) else {
            return Ok(None);
        };
        let file = private::open(&self.spool(tx)?.segment(entry.offset));
        let start = entry.offset % SEGMENT_BYTES;
        let range = start..start + u64::from(entry.length);
        Ok(file.ok().map(|file| (file, range)))
    }

    /// Returns the bytes of `entry` from the heap or from the spool.
    fn read(&self, tx: &Transaction<'_>, entry: Entry) -> Result<Vec<u8>> {
        if !entry.is_spooled() {
            return Ok(tx.get(entry.bytes)?.to_vec());
        }
        let spool = self.spool(tx)?;
        spool.read(entry).map_err(|it| tx.abort(it))
    }

    /// Returns the length of the entry at `position`, if there is one.
    pub fn length_at(&self, tx: &Transaction<'_>, position: u64) -> Result<Option<u64>> {
        Ok(self.entries.get(tx, position)?.map(|it| it.length.into()))
    }

    /// Rewrites the entry at `position` in its file, if a power failure has damaged it there.
    /// `bytes` are the contents as their source has supplied them again. Does nothing if the entry
    /// is intact or in the heap, or if `bytes` do not match its checksum.
    pub fn repair(&self, tx: &Transaction<'_>, position: u64, bytes: &[u8]) -> Result<()> {
        let entry = self.entries.get(tx, position)?;
        let Some(entry) = entry.filter(|entry| entry.is_spooled()) else {
            return Ok(());
        };
        let mut spool = self.spool(tx)?;
        if spool.read(*entry).is_ok() || crc32fast::hash(bytes) != entry.crc {
            return Ok(());
        }
        // `write` appends at `used.end`, so point this local handle at the entry. The map of files
        // to sync is discarded, because the entry can be repaired again.
        spool.used.end = entry.offset;
        let path = spool.segment(entry.offset);
        let written = spool.write(bytes, &mut BTreeMap::new());
        written.map_err(|error| tx.abort(JobError::Spool(path, error.to_string())))
    }

    /// Removes the entry at `position`, if there is one.
    pub fn remove(&self, tx: &mut Transaction<'_>, position: u64) -> Result<()> {
        if let Some(entry) = self.entries.remove(tx, position)? {
            tx.free(entry.bytes)?;
        }
        Ok(())
    }

    /// Removes the entries that end at or before `position`, but at most `TRIM_ENTRIES`, to keep
    /// the transaction small. Returns `false` if the caller must repeat this in another
    /// transaction. Files whose entries are removed become unused, but are not deleted here.
    pub(crate) fn trim(&mut self, tx: &mut Transaction<'_>, position: u64) -> Result<bool> {
        for _ in 0..TRIM_ENTRIES {
            let Some((&start, &entry)) = self.entries.first(tx)? else {
                // The journal is empty, so no part of its files is in use.
                self.spool_start = self.spool_end;
                return Ok(true);
            };
            let end = start + u64::from(entry.length);
            if end > position {
                return Ok(true);
            }
            self.remove(tx, start)?;
            self.start = end;
            if entry.is_spooled() {
                self.spool_start = entry.spool_end();
            }
        }
        Ok(false)
    }
}
