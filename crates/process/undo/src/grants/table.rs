//! The table of grants, which the program's threads share with the undo log.
//!
//! It is a file in `/dev/shm`, so a rollback on the same host still finds it after all processes
//! have been killed. The [batch](crate::batch) follows the grants in that file.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, OFlags, major, memfd_create, minor};

use super::directory::layout;
use crate::access::{Inode, create_private};
use crate::location::has_name_prefix;
use crate::{BACKUP_PREFIX, FileId, Root, SharedWords};

const DIRECTORY: &str = "/dev/shm";
/// Age at which the table of a job that no longer runs on this host is deleted.
const RETENTION: Duration = Duration::from_hours(24);
/// Maximum time to wait for a thread's write. The thread may itself be waiting for the caller.
const LOCK_TIMEOUT: Duration = Duration::from_micros(200);

/// The layout of a slot of the [`GrantTable`], as indexes of 64-bit words.
pub mod slot {
    /// Number of slots. A file's slot is its inode number modulo this power of two.
    pub const COUNT: usize = 128;
    /// Size of a slot.
    pub const WORDS: usize = 64;
    /// Zero, or a value that identifies the thread that is writing. It protects the other words.
    pub const LOCK: usize = 0;
    /// Number of low bits of [`LOCK`] that hold the id of the thread's process.
    pub const PID_BITS: u32 = 22;
    /// The two words of [`FileId::key`](crate::FileId::key).
    pub const KEY: usize = 1;
    /// The end of the grant, as a value of the time-stamp counter.
    pub const EXPIRY: usize = 3;
    /// The value that the descriptor's `O_APPEND` flag must have.
    pub const APPEND: usize = 4;
    /// Nonzero if the file's mode and times may be changed too.
    pub const IS_NEW: usize = 5;
    /// The size of the file after the latest write. A file with another size has no grant.
    pub const SIZE: usize = 6;
    /// The size of the file before the latest write.
    pub const PREVIOUS_SIZE: usize = 7;
    /// Number of writes.
    pub const CALLS: usize = 8;
    /// The start and the end of a range that contains all writes.
    pub const WRITTEN: usize = 9;
    /// A length, followed by that many of the first [`HEAD_BYTES`] of the latest append.
    pub const HEAD: usize = 11;
    /// Number of bytes by which an append is searched for.
    pub const HEAD_BYTES: usize = 32;
    /// The position and the deadline of the grant's record.
    pub(crate) const RECORD: usize = 16;
    /// A descriptor for the file, in the upper half, and the id of its process. In a grant for
    /// appends, it is known to have `O_APPEND`. It is zero for a new grant, and all ones for none.
    pub const WRITER: usize = 18;
    /// Concerns the processes whose id modulo [`COUNT`] is this slot's index, and needs no lock. It
    /// is zero, or one more than the index of a slot whose [`WRITER`] can write no other file.
    pub const ONLY_FILE: usize = 19;
    /// The remaining words are triples of a start, a frontier and a limit. A write must begin
    /// between the first two and end by the limit. It moves the frontier to its end.
    pub const RANGES: usize = 22;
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
}

impl GrantTable {
    /// Size of the slots and the [directory grant](layout) in bytes.
    pub const BYTES: u64 = 8 * (slot::COUNT * slot::WORDS + layout::WORDS) as u64;

    fn path(root: &Root) -> Option<PathBuf> {
        let name = root.history.hidden_name("table.grants");
        (root.history.job != 0).then(|| Path::new(DIRECTORY).join(name))
    }

    fn map(file: File) -> io::Result<Arc<Self>> {
        let words = SharedWords::map(&file, Self::BYTES as usize / 8)?;
        Ok(Arc::new(Self { file, words }))
    }

    /// Creates an empty table. It has no name if `/dev/shm` is unusable.
    pub(crate) fn create(root: &Root) -> io::Result<Arc<Self>> {
        let fill = |file: File| {
            file.write_all_at(&vec![0; Self::BYTES as usize], 0)?;
            file.try_lock()?;
            Self::map(file)
        };
        remove_abandoned();
        match Self::path(root).map(|it| fill(create_private(&it)?)) {
            Some(Ok(table)) => Ok(table),
            _ => fill(memfd_create("plurix-grants", MemfdFlags::CLOEXEC)?.into()),
        }
    }

    /// Opens the table that an earlier execution has left on this host.
    pub(crate) fn find(root: &Root) -> Option<Arc<Self>> {
        Self::map(open_own(&Self::path(root)?)?).ok()
    }

    pub(crate) fn remove(root: &Root) {
        // Most jobs have no table.
        let _ = Self::path(root).map(fs::remove_file);
    }

    /// Releases the locks whose values belong to threads that will not continue their calls.
    pub fn release(&self, is_abandoned: impl Fn(u64) -> bool) {
        for words in self.words.chunks(slot::WORDS).take(slot::COUNT + 1) {
            let release = |it| (![0, !0].contains(&it) && is_abandoned(it)).then_some(0);
            let _ = words[slot::LOCK].fetch_update(Release, Relaxed, release);
        }
    }

    /// Sets the [`slot::WRITER`] of a new grant for file `id`, if `is_suitable` agrees. Its
    /// argument is whether the grant is for appends.
    pub fn name_writer(&self, id: FileId, writer: u64, is_suitable: impl FnOnce(bool) -> bool) {
        let index = id.inode as usize % slot::COUNT;
        let get = |it| self.word(index, it).load(Relaxed);
        if [slot::KEY, slot::KEY + 1].map(get) == id.key() && get(slot::WRITER) == 0 {
            // This comes first, so that a thread that creates a file meanwhile undoes it.
            let is_append = get(slot::APPEND) != 0;
            (self.only_file(writer)).store(if is_append { 0 } else { index as u64 + 1 }, SeqCst);
            let writer = if is_suitable(is_append) { writer } else { !0 };
            self.word(index, slot::WRITER).store(writer, Release);
        }
    }

    /// Clears the [`slot::ONLY_FILE`] of the process whose id is in the low bits of `process`.
    pub fn forget_only_file(&self, process: u64) {
        self.only_file(process).store(0, SeqCst);
    }

    fn only_file(&self, process: u64) -> &AtomicU64 {
        self.word(process as usize % slot::COUNT, slot::ONLY_FILE)
    }

    /// Removes the [`slot::WRITER`] of every grant.
    pub fn clear_writers(&self) {
        (0..slot::COUNT).for_each(|it| self.word(it, slot::WRITER).store(!0, Release));
    }

    fn word(&self, index: usize, word: usize) -> &AtomicU64 {
        &self.words[index * slot::WORDS + word]
    }

    /// Moves the expiry of a slot, unless the grant has been made to expire.
    pub(super) fn extend(&self, index: usize, expiry: u64) {
        let word = self.word(index, slot::EXPIRY);
        if word.load(Relaxed) != 0 {
            word.store(expiry, Relaxed);
        }
    }

    /// Locks a slot. After a timeout, its grant is made to expire, so a later attempt succeeds.
    pub(super) fn lock(self: &Arc<Self>, index: usize) -> Option<Slot> {
        let (lock, start) = (self.word(index, slot::LOCK), Instant::now());
        while lock.compare_exchange(0, !0, Acquire, Relaxed).is_err() {
            if start.elapsed() > LOCK_TIMEOUT {
                self.word(index, slot::EXPIRY).store(0, Relaxed);
                return None;
            }
            std::thread::yield_now();
        }
        Some(Slot(Arc::clone(self), index))
    }

    /// Returns a slot of a table whose threads have all exited.
    pub(super) fn seize(self: &Arc<Self>, index: usize) -> Slot {
        Slot(Arc::clone(self), index)
    }
}

fn open_own(path: &Path) -> Option<File> {
    let inode = Inode::at(path).ok()??;
    let is_own = inode.metadata.uid() == rustix::process::geteuid().as_raw();
    (is_own && inode.metadata.is_file()).then(|| inode.open(OFlags::RDWR).ok())?
}

fn remove_abandoned() {
    let entries = fs::read_dir(DIRECTORY).into_iter().flatten().flatten();
    for path in entries.map(|it| it.path()) {
        if has_name_prefix(&path, BACKUP_PREFIX)
            && path.extension().is_some_and(|it| it == "grants")
            && let Some(file) = open_own(&path)
            && let Ok(time) = file.metadata().and_then(|it| it.modified())
            && time.elapsed().is_ok_and(|it| it > RETENTION)
            && file.try_lock().is_ok()
        {
            // Another job may have been faster.
            let _ = fs::remove_file(path);
        }
    }
}

/// A locked slot.
#[derive(Debug)]
pub(crate) struct Slot(Arc<GrantTable>, usize);

impl Slot {
    pub(super) fn get<const N: usize>(&self, word: usize) -> [u64; N] {
        std::array::from_fn(|it| self.0.word(self.1, word + it).load(Relaxed))
    }

    pub(super) fn set(&self, word: usize, values: impl IntoIterator<Item = u64>) {
        let end = match self.1 {
            slot::COUNT => layout::WORDS,
            _ => slot::WORDS,
        };
        for (word, value) in (word..end).zip(values) {
            self.0.word(self.1, word).store(value, Relaxed);
        }
    }

    /// Stores the length of `bytes`, followed by the bytes.
    pub(super) fn set_bytes(&self, word: usize, bytes: &[u8]) {
        let pack = |it: &[u8]| it.iter().rfold(0, |word, it| word << 8 | u64::from(*it));
        self.set(word, [bytes.len() as u64]);
        self.set(word + 1, bytes.chunks(8).map(pack));
    }

    /// Notes a write to `range` of a file with `size` bytes, unless the grant does not cover it.
    /// The program's threads run the same steps in machine code.
    pub(super) fn admit(&self, range: Range<u64>, size: u64, head: Option<&[u8]>) -> bool {
        let append = head.map_or(0, |_| libc::O_APPEND as u64);
        let is_valid = [crate::sys::cycles()] < self.get(slot::EXPIRY)
            && [append] == self.get(slot::APPEND)
            && [size] == self.get(slot::SIZE);
        let Some(word) = (slot::RANGES..slot::WORDS).step_by(3).find(|it| {
            let [start, frontier, limit] = self.get(*it);
            is_valid && (start..=frontier).contains(&range.start) && range.end <= limit
        }) else {
            return false;
        };
        let [low, high] = self.get(slot::WRITTEN);
        self.set(slot::WRITTEN, [low.min(range.start), high.max(range.end)]);
        let [frontier] = self.get(word + 1);
        self.set(word + 1, [frontier.max(range.end)]);
        self.set(slot::CALLS, self.get::<1>(slot::CALLS).map(|it| it + 1));
        self.set(slot::PREVIOUS_SIZE, [size]);
        if let Some(head) = head {
            self.set_bytes(slot::HEAD, head);
        }
        self.set(slot::SIZE, [size.max(range.end)]);
        true
    }

    /// Returns the first bytes of the latest append.
    pub(super) fn head(&self) -> Vec<u8> {
        let [length, words @ ..] = self.get::<{ 1 + slot::HEAD_BYTES / 8 }>(slot::HEAD);
        let bytes = words.into_iter().flat_map(u64::to_ne_bytes);
        bytes.take(length as usize).collect()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.word(self.1, slot::LOCK).store(0, Release);
    }
}
