//! The memory that the recorder shares with the program's threads, and with its own successor.
//!
//! It is a file in `/dev/shm`, so a rollback on the same host still finds it after all processes
//! have been killed. The program maps only the first two parts. A *grant* lets its threads write
//! one file on the *fast path*, without a request to the recorder. Each grant occupies a *slot*.
//! The *recorder* is this process, which writes the job's changes to the undo log.
//!
//! ```text
//!   │ header │ a hash table of grants │ a ring with the latest records of the journal │
//! ```

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

use rustix::fs::{FallocateFlags, MemfdFlags, OFlags, fallocate, major, memfd_create, minor};

use super::grant_slot::{RECORDER, Slot, UNLOCKED};
use crate::access::{Inode, create_private, readable_entries};
use crate::location::has_name_prefix;
use crate::{BACKUP_PREFIX, FileId, Root, SharedWords, arch, data_pages};

const DIRECTORY: &str = "/dev/shm";
/// Age at which the table of a job that no longer runs on this host is deleted.
const RETENTION: Duration = Duration::from_hours(24);
pub(super) const RING_BYTES: u64 = 1 << 20;

/// The words of the header.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Header {
    /// The value of the time-stamp counter until which the grants can be used.
    Expiry = 0,
    /// See [`slot::HAS_PROTECTED_MAPPING`].
    HasProtectedMapping = slot::HAS_PROTECTED_MAPPING as isize,
    /// Identifies the journal. The remaining words are in another cache line, since they change.
    Journal = 8,
    /// Number of bytes that have been added to the ring.
    RingEnd,
    /// The time by which the recorder will have updated this word, unless it has been killed.
    AliveUntil,
}

/// The layout of a grant, which lets threads write a file without a request. Indexes and sizes are
/// in 64-bit words.
pub mod slot {
    /// Index of the first slot. Word 0 is the time-stamp counter at which all grants expire.
    pub const START: usize = 512;
    /// Index of a word that is nonzero if `mprotect` could make a mapping of a file writable. While
    /// it is zero, threads make that call without a request.
    pub const HAS_PROTECTED_MAPPING: usize = 1;
    /// Index of 256 bytes in which threads predict [`IS_TIMED`] for each descriptor number.
    pub const HINTS: usize = 64;
    /// A file's first slot is this many high bits of the product of its inode number and [`HASH`].
    pub const HASH_BITS: u32 = 14;
    /// The multiplier of Fibonacci hashing.
    pub const HASH: u64 = 0x9e37_79b9_7f4a_7c15;
    /// Number of consecutive slots that a file can use.
    pub const PROBES: usize = 8;
    /// Number of slots.
    pub const COUNT: usize = (1 << HASH_BITS) + PROBES;
    /// Size of a slot.
    pub const WORDS: usize = 30;

    /// Zero, or a value that identifies the thread that is writing. It protects the other words.
    pub const LOCK: usize = 0;
    /// Number of low bits of [`LOCK`] that hold the id of the thread's process.
    pub const PID_BITS: u32 = 22;
    /// The two words of [`FileId::key`](crate::FileId::key). The first is zero in a free slot.
    pub const KEY: usize = 1;
    /// A combination of [`IS_ENABLED`] and the following flags.
    pub const FLAGS: usize = 3;
    /// Set to [`USED`] before each change.
    pub const USE: usize = 4;
    /// The size after the latest completed write. A file with another size has no grant.
    pub const SIZE: usize = 5;
    /// The size after the write that may be in progress.
    pub const NEXT_SIZE: usize = 6;
    /// Zero, or the modification time that the file must have, in nanoseconds.
    pub const MODIFIED: usize = 7;
    /// The start and the end of a range that contains all writes.
    pub const WRITTEN: usize = 8;
    /// The file's time of creation.
    pub(crate) const BIRTH: usize = 10;
    /// Number of further writes after which a thread asks to have its descriptor pinned, which
    /// makes the check of each write cheaper. See [`MAY_PIN`].
    pub const PIN_COUNTDOWN: usize = 11;
    /// The size of the file before the latest append.
    pub const HEAD_OFFSET: usize = 12;
    /// Number of bytes in [`HEAD`].
    pub const HEAD_LENGTH: usize = 13;
    /// The first bytes of the latest append, up to [`RANGES`].
    pub const HEAD: usize = 14;
    /// The remaining words are the starts and ends of the ranges that may be written.
    pub const RANGES: usize = 22;

    /// The grant may be used.
    pub const IS_ENABLED: u64 = 1;
    /// The file's mode, owner and times may be changed too.
    pub const IS_NEW: u64 = 2;
    /// Writes may start elsewhere than at the end of the file.
    pub const MAY_SEEK: u64 = 4;
    /// Each write stores [`MODIFIED`], because the size does not reveal other writers.
    pub const IS_TIMED: u64 = 8;
    /// The file is not rolled back, so it may have any size.
    pub const IS_UNTRACKED: u64 = 16;
    /// The writes are at the end of the file, and no other process is expected to share their
    /// offset. A thread may thus compare that offset with the size, instead of reading both.
    pub const MAY_PIN: u64 = 32;
    /// Each write is an append. A descriptor whose offset is not the end of the file must have this
    /// flag, which is `O_APPEND`.
    pub const APPENDS: u64 = 0x400;

    /// The value of [`USE`] after a change.
    pub const USED: u64 = 1;
    /// The value of [`USE`] if the latest change precedes the latest flush.
    pub(crate) const SEEN: u64 = 2;
}

impl FileId {
    /// Returns the inode number and the device as `statx(2)` stores them.
    #[must_use]
    pub fn key(self) -> [u64; 2] {
        let device = u64::from(minor(self.device)) << 32 | u64::from(major(self.device));
        [self.inode, device]
    }
}

/// The writes that the program's threads may make without a request. See [`slot`] for the layout.
#[derive(Debug)]
pub struct GrantTable {
    /// The file to map.
    pub file: File,
    words: SharedWords,
    /// One bit for each slot that may have a grant.
    occupied: Vec<AtomicU64>,
}

impl GrantTable {
    /// Size of the part that the program maps, in bytes.
    pub const BYTES: u64 =
        (8 * (slot::START + slot::COUNT * slot::WORDS) as u64).next_multiple_of(4096);

    fn path(root: &Root) -> Option<PathBuf> {
        let name = root.history.hidden_name("table.grants");
        (root.history.job != 0).then(|| Path::new(DIRECTORY).join(name))
    }

    /// Maps `file` as the shared table of write grants, followed by the ring of recent log records.
    /// The file must already have the full size.
    fn map(file: File) -> io::Result<Arc<Self>> {
        let words = SharedWords::map(&file, (Self::BYTES + RING_BYTES) as usize / 8)?;
        // This bitmap has one bit for each slot, and is private to this process.
        let occupied = (0..slot::COUNT.div_ceil(64))
            .map(|_| AtomicU64::new(0))
            .collect();
        Ok(Arc::new(Self {
            file,
            words,
            occupied,
        }))
    }

    /// Creates an empty table of write grants for the job. It replaces the job's previous table.
    /// Also deletes the expired tables of the user's other jobs.
    ///
    /// The table is a file in `/dev/shm`, so that a rollback still finds it after the job has been
    /// killed. If that fails, an anonymous memory file is used, which does not survive a kill.
    pub(super) fn create(root: &Root) -> io::Result<Arc<Self>> {
        remove_abandoned();
        if let Some(table) = Self::reuse(root) {
            return Ok(table);
        }
        Self::remove(root);
        // The path contains the job's id, so there is none if `root` belongs to no job.
        if let Some(path) = Self::path(root)
            && let Ok(table) = create_private(&path).and_then(Self::allocate)
        {
            return Ok(table);
        }
        Self::allocate(memfd_create("plurix-grants", MemfdFlags::CLOEXEC)?.into())
    }

    /// Clears the table of an earlier execution on this host, which is several times faster than
    /// allocating its memory again. Fails if that execution still exists, and so holds the lock.
    fn reuse(root: &Root) -> Option<Arc<Self>> {
        let table = Self::find(root)?;
        table.file.try_lock().ok()?;
        // The header comes first, so that a partly cleared table belongs to no journal.
        for range in data_pages(&table.file, 0..Self::BYTES).iter() {
            let zeros = vec![0; (range.end - range.start) as usize];
            table.file.write_all_at(&zeros, range.start).ok()?;
        }
        Some(table)
    }

    /// Makes the empty `file` a table, and locks it against [`remove_abandoned`].
    fn allocate(file: File) -> io::Result<Arc<Self>> {
        // A store to a hole in a full file system would raise SIGBUS.
        let bytes = Self::BYTES + RING_BYTES;
        if fallocate(&file, FallocateFlags::empty(), 0, bytes).is_err() {
            io::copy(&mut io::Read::take(io::repeat(0), bytes), &mut &file)?;
        }
        file.try_lock()?;
        Self::map(file)
    }

    /// Opens the table that an earlier execution has left on this host.
    pub(super) fn find(root: &Root) -> Option<Arc<Self>> {
        Self::map(open_own(&Self::path(root)?)?).ok()
    }

    pub(crate) fn remove(root: &Root) {
        // The job may not have run on this host.
        let _ = Self::path(root).map(fs::remove_file);
    }

    /// Releases the lock at `offset` bytes if it has the value of `owner`, a thread that will not
    /// continue its call.
    pub fn release(&self, offset: u64, owner: u64) {
        if offset < Self::BYTES {
            let lock = &self.words[offset as usize / 8];
            let _ = lock.compare_exchange(owner, UNLOCKED, Release, Relaxed);
        }
    }

    /// Releases all locks of process `pid`, whose threads have ended.
    pub fn release_all(&self, pid: i32) {
        let is_abandoned = |it| it != RECORDER && it % (1 << slot::PID_BITS) == pid as u64;
        for grant in self.occupied() {
            let lock = grant.word(slot::LOCK);
            let _ = lock.try_update(Release, Relaxed, |it| is_abandoned(it).then_some(UNLOCKED));
        }
    }

    pub(crate) fn header(&self, word: Header) -> &AtomicU64 {
        &self.words[word as usize]
    }

    pub(crate) fn slot(&self, index: usize) -> Slot<'_> {
        Slot(&self.words[slot::START + index * slot::WORDS..][..slot::WORDS])
    }

    pub(crate) fn mark_occupied(&self, index: usize) {
        self.occupied[index / 64].fetch_or(1 << (index % 64), Release);
    }

    pub(crate) fn clear_occupied(&self) {
        for word in &self.occupied {
            word.store(0, Release);
        }
    }

    /// Iterates over the slots that may have a grant.
    pub(crate) fn occupied(&self) -> impl Iterator<Item = Slot<'_>> {
        let bitmap = self.occupied.iter().map(|word| word.load(Acquire));
        let nonzero = bitmap.enumerate().filter(|(_, bits)| *bits != 0);
        nonzero.flat_map(move |(word, bits)| {
            let set_bits = (0..64).filter(move |bit| bits & (1 << bit) != 0);
            set_bits.map(move |bit| self.slot(64 * word + bit))
        })
    }

    /// Iterates over the slots that any process may have written. The others are in pages that have
    /// never been accessed, which the kernel would have to clear before they could be read.
    pub(super) fn touched_slots(&self) -> impl Iterator<Item = Slot<'_>> {
        let touched = data_pages(&self.file, 0..Self::BYTES);
        let offset = |index: usize| 8 * (slot::START + index * slot::WORDS) as u64;
        (0..slot::COUNT)
            .filter(move |index| touched.overlaps(offset(*index)..offset(index + 1)))
            .map(|index| self.slot(index))
    }

    /// Iterates over the slots that have the key of file `id`.
    pub(crate) fn slots_of(&self, id: FileId) -> impl Iterator<Item = Slot<'_>> {
        let slots = Self::candidates(id).map(|index| self.slot(index));
        slots.filter(move |slot| slot.belongs_to(id))
    }

    /// Returns whether a thread has used the grant of file `id` since its changes were recorded.
    pub(crate) fn has_unrecorded_changes(&self, id: FileId) -> bool {
        self.slots_of(id).any(Slot::is_used)
    }

    /// Returns the index of the slot that file `id` can take at the least cost: preferably one
    /// without unrecorded writes, then a disabled one, and otherwise a pseudorandom one.
    pub(crate) fn cheapest_slot_for(&self, id: FileId) -> usize {
        // Tuples compare field by field, and `false` is less than `true`.
        let eviction_cost = |index: &usize| {
            let grant = self.slot(*index);
            let pseudorandom = arch::cycles().wrapping_mul(slot::HASH);
            let has_unrecorded_writes = grant.is_used();
            let is_enabled = grant.has_flag(slot::IS_ENABLED);
            (has_unrecorded_writes, is_enabled, pseudorandom)
        };
        // There is always at least one candidate.
        Self::candidates(id)
            .min_by_key(eviction_cost)
            .unwrap_or_default()
    }

    /// Returns the indexes of the slots that file `id` can use.
    fn candidates(id: FileId) -> Range<usize> {
        let first = (id.inode.wrapping_mul(slot::HASH) >> (64 - slot::HASH_BITS)) as usize;
        first..first + slot::PROBES
    }

    fn ring_word(&self, offset: u64) -> &AtomicU64 {
        &self.words[(Self::BYTES + offset % RING_BYTES) as usize / 8]
    }

    /// Appends `bytes` to the ring buffer of recent log records, in which they survive a kill of
    /// this process. `offset` is the number of bytes appended so far; it wraps only when used as an
    /// index.
    pub(super) fn write_ring(&self, mut offset: u64, mut bytes: &[u8]) {
        // The ring consists of atomic 8-byte words, so each iteration fills the rest of one word.
        while !bytes.is_empty() {
            let word = self.ring_word(offset);
            let start = offset as usize % 8;
            let (part, rest) = bytes.split_at(bytes.len().min(8 - start));
            let mut value = word.load(Relaxed).to_le_bytes();
            value[start..][..part.len()].copy_from_slice(part);
            word.store(u64::from_le_bytes(value), Relaxed);
            offset += part.len() as u64;
            bytes = rest;
        }

        // Publish the end last, so that a reader never sees a partial record.
        self.header(Header::RingEnd).store(offset, Release);
    }

    /// Returns the bytes from `offset` to the end of the ring, unless some may be overwritten.
    pub(super) fn read_ring(&self, offset: u64) -> Option<Vec<u8>> {
        let end = self.header(Header::RingEnd).load(Acquire);
        let length = end.checked_sub(offset)?;
        // Leave a margin, because an incomplete record after `end` may have overwritten old bytes.
        if length > RING_BYTES * 7 / 8 {
            return None;
        }
        let byte = |at| self.ring_word(at).load(Relaxed).to_le_bytes()[at as usize % 8];
        Some((offset..end).map(byte).collect())
    }
}

/// Opens `path` for reading and writing if it is a regular file of this user.
fn open_own(path: &Path) -> Option<File> {
    let inode = Inode::at(path).ok()??;
    let is_own = inode.metadata.uid() == rustix::process::geteuid().as_raw();
    if !is_own || !inode.metadata.is_file() {
        return None;
    }
    inode.open(OFlags::RDWR).ok()
}

/// Returns whether `path` is a grant table that was last modified more than `RETENTION` ago.
fn is_expired_table(path: &Path) -> bool {
    let is_table =
        has_name_prefix(path, BACKUP_PREFIX) && path.extension().is_some_and(|it| it == "grants");
    if !is_table {
        return false;
    }
    let Ok(modified_at) = path.metadata().and_then(|metadata| metadata.modified()) else {
        return false;
    };
    modified_at.elapsed().is_ok_and(|age| age > RETENTION)
}

/// Deletes the grant tables that this user's killed jobs have left in `/dev/shm`. A table is kept
/// for `RETENTION`, since a resumed job needs it, and for as long as a running job has it locked.
fn remove_abandoned() {
    let entries = readable_entries(DIRECTORY);
    for path in entries.map(|it| it.path()) {
        if is_expired_table(&path) && open_own(&path).is_some_and(|table| table.try_lock().is_ok())
        {
            // Ignore errors, since another job may have deleted the file first.
            let _ = fs::remove_file(path);
        }
    }
}
