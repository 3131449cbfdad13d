//! Sequences of byte strings in the heap.
//!
//! If all users of a journal share a directory, large entries are *spooled*: they are written to
//! segment files there, and the heap has only their offsets and checksums.
//!
//! **Invariant**: the bytes of an entry are at least as durable as the entry, unless their source
//! can [supply them again](Journal::repair).

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plurix::collections::HeapBTreeMap;
use plurix::zerocopy::FromZeros;
use plurix::{Ptr, Result, Transaction, plain, private};
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use crate::JobError;

/// Maximum number of entries that one transaction removes.
const TRIM_ENTRIES: usize = 256;
const SPOOLED_BYTES_MIN: usize = 64 << 10;
/// A segment contains the entries that start in a range of this size.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Maximum number of segments that wait to be reused.
const SPARE_SEGMENTS: u64 = 16;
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

#[plain]
struct Entry {
    /// Null if the entry is spooled.
    bytes: Ptr<[u8]>,
    offset: u64,
    length: u32,
    crc: u32,
}

/// The segments of a journal. Only one thread at a time may write to them.
#[derive(Debug, PartialEq, Eq)]
pub struct Spool {
    directory: Option<PathBuf>,
    used: Range<u64>,
    is_durable: bool,
}

/// An entry that is ready for [`Journal::push_staged`].
#[derive(Debug)]
pub struct Staged<'a> {
    bytes: &'a [u8],
    /// The CRC-32 of the bytes.
    pub crc: u32,
    /// The offset of a spooled entry.
    offset: Option<u64>,
}

impl Spool {
    /// Returns whether [`stage`](Self::stage) waits for the disk.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.is_durable && self.directory.is_some()
    }

    /// Stops syncing entries that can be [repaired](Journal::repair), unless the directory
    /// `is_on_file_server`. A server reports a failed write only to a sync.
    pub fn relax_durability(&mut self, is_on_file_server: fn(&Path) -> bool) {
        self.is_durable &= self.directory.as_deref().is_some_and(is_on_file_server);
    }

    /// Spools the large `entries`. The heap takes those for which that fails.
    pub fn stage<'a>(&mut self, entries: impl IntoIterator<Item = &'a [u8]>) -> Vec<Staged<'a>> {
        let mut segments = BTreeMap::new();
        let mut all = Vec::from_iter(entries.into_iter().map(|bytes| {
            let offset = self.used.end;
            let is_spooled =
                bytes.len() >= SPOOLED_BYTES_MIN && self.write(bytes, &mut segments).is_ok();
            Staged {
                bytes,
                crc: crc32fast::hash(bytes),
                offset: is_spooled.then_some(offset),
            }
        }));
        if self.is_durable && segments.values().try_for_each(File::sync_data).is_err() {
            all.iter_mut().for_each(|it| it.offset = None);
        }
        all
    }

    fn segment(&self, offset: u64) -> PathBuf {
        let directory = self.directory.clone().unwrap_or_default();
        directory.join((offset / SEGMENT_BYTES).to_string())
    }

    /// Appends `bytes` to a segment, and adds that to the `unsynced` ones.
    fn write(&mut self, bytes: &[u8], unsynced: &mut BTreeMap<PathBuf, File>) -> io::Result<()> {
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let path = self.segment(self.used.end);
        let file = private::open_with(&path, OFlags::WRONLY | OFlags::CREATE)?;
        if self.is_durable && file.metadata()?.len() == 0 {
            (directory.ancestors().take(2)).try_for_each(|it| File::open(it)?.sync_all())?;
        }
        file.write_all_at(bytes, self.used.end % SEGMENT_BYTES)?;
        unsynced.entry(path).or_insert(file);
        self.used.end += bytes.len() as u64;
        Ok(())
    }

    fn read(&self, entry: Entry) -> Result<Vec<u8>, JobError> {
        let path = self.segment(entry.offset);
        let mut bytes = Vec::with_capacity(entry.length as usize);
        let read = private::open(&path).and_then(|mut file| {
            file.seek(SeekFrom::Start(entry.offset % SEGMENT_BYTES))?;
            file.take(entry.length.into()).read_to_end(&mut bytes)
        });
        match read {
            Ok(_) if crc32fast::hash(&bytes) == entry.crc => Ok(bytes),
            Ok(_) => Err(JobError::Spool(path, "wrong checksum".to_owned())),
            Err(error) => Err(JobError::Spool(path, error.to_string())),
        }
    }

    /// Turns `garbage` into a future segment, whose pages then need not be allocated. Returns
    /// `false` if there are enough.
    pub(crate) fn recycle(&self, garbage: &Path) -> bool {
        let mut names =
            (1..=SPARE_SEGMENTS).map(|it| self.segment(self.used.end + it * SEGMENT_BYTES));
        names.any(|it| renameat_with(CWD, garbage, CWD, it, RenameFlags::NOREPLACE).is_ok())
    }

    /// Returns the segments that have no entries. If the journal `is_closed`, none will be added.
    pub(crate) fn garbage(&self, is_closed: bool) -> Vec<PathBuf> {
        let first = match is_closed && self.used.is_empty() {
            true => u64::MAX,
            false => self.used.start / SEGMENT_BYTES,
        };
        let is_old = |it: &OsStr| it.to_string_lossy().parse().is_ok_and(|it: u64| it < first);
        let directory = self.directory.iter().flat_map(std::fs::read_dir);
        let files = directory.flatten().flatten();
        let old = files.filter(|it| is_old(&it.file_name()));
        old.map(|it| it.path()).collect()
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

    /// Moves one spooled entry to the heap. If there is none, ends spooling and returns `true`.
    pub fn unspool(&mut self, tx: &mut Transaction<'_>) -> Result<bool> {
        let has_spooled = self.spool_start < self.spool_end;
        let count = if has_spooled { usize::MAX } else { 0 };
        let mut all = self.entries.range(tx, 0..self.end)?.take(count);
        let found = all.find(|it| it.as_ref().map_or(true, |it| it.1.bytes.is_null()));
        let Some((&position, &(mut entry))) = found.transpose()? else {
            tx.free(std::mem::replace(&mut self.spool, Ptr::new_zeroed()))?;
            return Ok(true);
        };
        entry.bytes = tx.alloc_slice_from(&self.read(tx, entry)?)?;
        self.spool_start = entry.offset + u64::from(entry.length);
        self.entries.insert(tx, position, entry).map(|_| false)
    }

    /// Returns the segments. Writes to them are synced if the journal `is_durable`.
    pub fn spool(&self, tx: &Transaction<'_>, is_durable: bool) -> Result<Spool> {
        let path = self.is_spooling().then(|| tx.get(self.spool)).transpose()?;
        Ok(Spool {
            directory: path.map(|it| OsStr::from_bytes(it).into()),
            used: self.spool_start..self.spool_end,
            is_durable,
        })
    }

    /// Appends an entry, which must not be empty, in the heap. Returns its position.
    pub fn push(&mut self, tx: &mut Transaction<'_>, bytes: &[u8]) -> Result<u64> {
        let (crc, offset) = (0, None);
        self.push_staged(tx, &Staged { bytes, crc, offset })
    }

    /// Like [`push`](Self::push), for the results of [`Spool::stage`] in their order.
    pub fn push_staged(&mut self, tx: &mut Transaction<'_>, staged: &Staged<'_>) -> Result<u64> {
        let (position, mut entry) = (self.end, Entry::new_zeroed());
        entry.length = staged.bytes.len() as u32;
        match staged.offset {
            Some(offset) => {
                (entry.offset, entry.crc) = (offset, staged.crc);
                self.spool_end = entry.offset + u64::from(entry.length);
            }
            None => entry.bytes = tx.alloc_slice_from(staged.bytes)?,
        }
        self.entries.insert(tx, position, entry)?;
        self.end += u64::from(entry.length);
        Ok(position)
    }

    /// Returns the last entry whose position is in `range`, with that position.
    pub fn last(&self, tx: &Transaction<'_>, range: Range<u64>) -> Result<Option<(u64, Vec<u8>)>> {
        let found = self.entries.range(tx, range)?.next_back().transpose()?;
        let read = |(position, entry): (&u64, &Entry)| Ok((*position, self.read(tx, *entry)?));
        found.map(read).transpose()
    }

    /// If the entry at `position` is spooled, returns its segment and its range in that file. The
    /// checksum is not verified.
    pub fn locate(
        &self,
        tx: &Transaction<'_>,
        position: u64,
    ) -> Result<Option<(File, Range<u64>)>> {
        let entry = self.entries.get(tx, position)?;
        let Some(entry) = entry.filter(|it| it.bytes.is_null()) else {
            return Ok(None);
        };
        let file = private::open(&self.spool(tx, false)?.segment(entry.offset));
        let start = entry.offset % SEGMENT_BYTES;
        let range = start..start + u64::from(entry.length);
        Ok(file.ok().map(|file| (file, range)))
    }

    fn read(&self, tx: &Transaction<'_>, entry: Entry) -> Result<Vec<u8>> {
        if !entry.bytes.is_null() {
            return Ok(tx.get(entry.bytes)?.to_vec());
        }
        let spool = self.spool(tx, false)?;
        spool.read(entry).map_err(|it| tx.abort(it))
    }

    /// Returns the length of the entry at `position`, if there is one.
    pub fn length_at(&self, tx: &Transaction<'_>, position: u64) -> Result<Option<u64>> {
        Ok(self.entries.get(tx, position)?.map(|it| it.length.into()))
    }

    /// Spools the entry at `position` again if a power failure has damaged it, and if `bytes` have
    /// its checksum.
    pub fn repair(&self, tx: &Transaction<'_>, position: u64, bytes: &[u8]) -> Result<()> {
        let entry = self.entries.get(tx, position)?;
        let Some(entry) = entry.filter(|it| it.bytes.is_null()) else {
            return Ok(());
        };
        let mut spool = self.spool(tx, false)?;
        if spool.read(*entry).is_ok() || crc32fast::hash(bytes) != entry.crc {
            return Ok(());
        }
        spool.used.end = entry.offset;
        let (path, written) = (
            spool.segment(entry.offset),
            spool.write(bytes, &mut BTreeMap::new()),
        );
        written.map_err(|it| tx.abort(JobError::Spool(path, it.to_string())))
    }

    /// Removes the entry at `position`, if there is one.
    pub fn remove(&self, tx: &mut Transaction<'_>, position: u64) -> Result<()> {
        let removed = self.entries.remove(tx, position)?;
        removed.map_or(Ok(()), |entry| tx.free(entry.bytes))
    }

    /// Removes some entries that end at or before `position`. Returns whether all are removed.
    pub(crate) fn trim(&mut self, tx: &mut Transaction<'_>, position: u64) -> Result<bool> {
        for _ in 0..TRIM_ENTRIES {
            match self.entries.first(tx)? {
                Some((&start, &entry)) if start + u64::from(entry.length) <= position => {
                    self.remove(tx, start)?;
                    self.start = start + u64::from(entry.length);
                    if entry.bytes.is_null() {
                        self.spool_start = entry.offset + u64::from(entry.length);
                    }
                }
                Some(_) => return Ok(true),
                None => {
                    self.spool_start = self.spool_end;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
