//! Directory streams that continue after a rollback, or on another file system.
//!
//! The kernel's position in a directory loses its meaning when entries are renamed back or copied.
//! The tracer therefore answers `getdents` itself from a *listing*: a recorded pass over the
//! directory, in the file system's order, that is part of each checkpoint.
//!
//! Each listing of a directory has a number, its *slot*. A descriptor's offset is
//! `index * SLOTS + slot`, where `index` is that of the next entry, so `telldir`, `seekdir`, `dup`
//! and `fork` need no handling. Offset zero starts a new listing.
//!
//! Old listings in which no descriptor is positioned are *pruned*. A `seekdir` into a pruned
//! listing continues at the same index of a newer one. That skips or repeats entries if the
//! directory or its order has changed in between.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use plurix_undo::Recorder;
use rustix::fs::{Dir, DirEntry, FileType};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::FileId;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;
use crate::tracer::syscall_policy::DirentLayout;
use crate::tracer::translation::{map_proc_path, restored, translates_ids, visible};

/// Maximum number of listings of one directory. An offset is `index * SLOTS + slot`.
const SLOTS: u64 = 1024;
/// Number of an open directory's newest listings that are retained, because the program may return
/// to them with `seekdir`.
const RETAINED: usize = 4;
/// Number of listings that are started between two searches for unused ones.
const PRUNE_PERIOD: usize = 32;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    inode: u64,
    kind: u8,
    name: Vec<u8>,
}

impl Entry {
    /// Returns the size of the entry in either layout.
    fn encoded_bytes(&self) -> usize {
        // The inode, the offset, the length, the type and the name's terminator.
        const FIXED_BYTES: usize = 8 + 8 + 2 + 1 + 1;
        (FIXED_BYTES + self.name.len()).next_multiple_of(8)
    }

    /// Appends this directory entry to `bytes` as a record of `getdents64` (the modern layout) or
    /// of `getdents` (the legacy one). `next_offset` is the record's `d_off`: the directory offset
    /// of the following entry.
    fn encode(&self, next_offset: u64, layout: DirentLayout, bytes: &mut Vec<u8>) {
        let end = bytes.len() + self.encoded_bytes();
        bytes.extend_from_slice(&self.inode.to_ne_bytes());
        bytes.extend_from_slice(&next_offset.to_ne_bytes());
        bytes.extend_from_slice(&(self.encoded_bytes() as u16).to_ne_bytes());
        // The layouts differ only in where the file type is: before the name, or in the last byte.
        if layout == DirentLayout::Modern {
            bytes.push(self.kind);
        }
        bytes.extend_from_slice(&self.name);
        // The zeros terminate the name and pad the record to a multiple of 8 bytes.
        bytes.resize(end, 0);
        if layout == DirentLayout::Legacy {
            bytes[end - 1] = self.kind;
        }
    }
}

/// One pass over a directory.
#[derive(Debug)]
struct Listing {
    slot: u64,
    entries: Vec<Entry>,
    /// The entries that have not been read yet.
    unread: Option<UnreadEntries>,
    /// The directory's path, if process ids among its names may need a translation.
    path_for_translation: Option<PathBuf>,
    used_at: Instant,
}

#[derive(Debug)]
struct UnreadEntries {
    entries: Dir,
    /// An error persists, so that a retry cannot mistake it for the end of the directory.
    error: Option<Errno>,
    recorder: Arc<Recorder>,
}

impl UnreadEntries {
    /// Reads the next entry of the directory, or `None` at its end. Skips the entries that the
    /// program must not see, such as the backups that Plurix keeps for rolling files back.
    fn next(&mut self) -> Result<Option<DirEntry>, Errno> {
        loop {
            // Repeat an earlier error, so that a retry cannot mistake it for the end.
            if let Some(error) = self.error {
                return Err(error);
            }
            let entry = match self.entries.next() {
                None => return Ok(None),
                Some(Ok(entry)) => entry,
                Some(Err(error)) => return Err(*self.error.insert(error)),
            };
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if !self.recorder.is_hidden(self.entries.fd()?, name) {
                return Ok(Some(entry));
            }
        }
    }
}

impl Listing {
    /// Starts a listing: a recorded pass over `directory`, from which the program's `getdents`
    /// calls are answered. Entries are normally read on demand.
    ///
    /// `directory` is a duplicate of the program's descriptor. `slot` distinguishes this listing
    /// from the others of the same directory, and `recorder` knows which entries to hide.
    fn open(directory: &File, slot: u64, recorder: Arc<Recorder>) -> io::Result<Self> {
        // Reopen the directory, so that reading it does not move the program's offset.
        let reopened = File::open(procfs::path_of(directory));
        // If the directory has become unreadable, only the program's descriptor can read it. That
        // descriptor's offset will soon hold a position in the listing, so read all entries now.
        let must_read_all = reopened.is_err();
        let mut stream = Dir::new(reopened.or_else(|_| directory.try_clone())?)?;
        stream.rewind();

        // After a restore, processes may have other ids than the program knows. Only then is the
        // path needed, to recognize a directory of `/proc`, whose names must be translated.
        let path_for_translation = if translates_ids() {
            fs::read_link(procfs::path_of(directory)).ok()
        } else {
            None
        };
        let mut listing = Self {
            slot,
            entries: Vec::new(),
            unread: Some(UnreadEntries {
                entries: stream,
                error: None,
                recorder,
            }),
            path_for_translation,
            used_at: Instant::now(),
        };
        if must_read_all {
            listing.read_to_end()?;
        } else {
            // Read the first entry, so that an unreadable directory fails now.
            listing.read_up_to(0)?;
        }
        Ok(listing)
    }

    /// Reads and stores all remaining entries of the directory.
    fn read_to_end(&mut self) -> io::Result<()> {
        self.read_up_to(usize::MAX).map(drop)
    }

    /// Reads and stores the directory's entries up to number `index`, unless that has been done,
    /// and returns that entry. Returns `None` if the directory ends earlier.
    fn read_up_to(&mut self, index: usize) -> io::Result<Option<&Entry>> {
        while self.entries.len() <= index {
            let Some(unread) = &mut self.unread else {
                break;
            };
            let Some(entry) = unread.next()? else {
                // The directory has ended, so close it.
                self.unread = None;
                break;
            };
            self.entries.push(self.to_program_entry(&entry));
        }
        Ok(self.entries.get(index))
    }

    /// Converts an `entry` of this listing's directory to the form in which the program sees it.
    fn to_program_entry(&self, entry: &DirEntry) -> Entry {
        let kind = match entry.file_type() {
            FileType::Unknown => libc::DT_UNKNOWN,
            // A `DT_*` value is the file type bits of the mode, shifted down.
            known => (known.as_raw_mode() >> libc::S_IFMT.trailing_zeros()) as u8,
        };
        Entry {
            inode: entry.ino(),
            kind,
            name: self.name_for_program(entry.file_name().to_bytes()),
        }
    }

    /// Returns the name under which the program sees the entry `name`. After a restore without a
    /// PID namespace, processes have new ids, but `/proc` must list those that the program knows.
    fn name_for_program(&self, name: &[u8]) -> Vec<u8> {
        match &self.path_for_translation {
            Some(directory) if directory.starts_with("/proc") => {
                let translated =
                    map_proc_path(directory, OsStr::from_bytes(name).as_ref(), visible);
                translated.into_os_string().into_vec()
            }
            _ => name.to_vec(),
        }
    }

    /// Encodes the directory's entries from `offset` on as `getdents` records, as many as fit into
    /// `capacity` bytes. Returns the records and the offset of the next entry.
    fn encode_from(
        &mut self,
        offset: u64,
        capacity: usize,
        layout: DirentLayout,
    ) -> io::Result<(Vec<u8>, u64)> {
        let slot = self.slot;
        let offset_of = |index: u64| index * SLOTS + slot;
        let mut index = offset / SLOTS;
        let mut bytes = Vec::new();
        while let Some(entry) = self.read_up_to(index as usize)? {
            if bytes.len() + entry.encoded_bytes() > capacity {
                // Like the kernel, reject a buffer that is too small for even one entry.
                if bytes.is_empty() {
                    return Err(Errno::INVAL.into());
                }
                break;
            }
            index += 1;
            entry.encode(offset_of(index), layout, &mut bytes);
        }
        Ok((bytes, offset_of(index)))
    }
}

/// A listing in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedListing {
    /// The path in `/proc` of one of the job's descriptors of the directory.
    descriptor: String,
    slot: u64,
    entries: Vec<Entry>,
}

impl SavedListing {
    /// Identifies the directory after a restore, which may have changed its inode.
    fn restored_directory(&self) -> Result<FileId> {
        // `restored` replaces `PID` in `/proc/PID/fd/N` with the process's new id.
        let no_base_directory = "".as_ref();
        let path = map_proc_path(no_base_directory, self.descriptor.as_ref(), restored);
        let metadata = fs::metadata(path).context("restore a directory stream")?;
        Ok(FileId::of(&metadata))
    }
}

/// The listings of the program and of its descendants.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    /// The listings of each directory, newest first. Only the inner locks are held during I/O.
    directories: Mutex<BTreeMap<FileId, Arc<Mutex<Vec<Listing>>>>>,
    /// Number of listings that were started since the unused ones were last dropped.
    started_since_pruning: AtomicUsize,
}

/// The directories with listings that the job has open.
#[derive(Default)]
struct OpenDirectories {
    /// A `/proc/PID/fd/N` path for each directory.
    paths: BTreeMap<FileId, String>,
    /// The directory and the slot of each listing in which a descriptor is positioned.
    current_slots: BTreeSet<(FileId, u64)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Listings {
    pub(crate) fn is_due_for_pruning(&self) -> bool {
        self.started_since_pruning.load(Relaxed) >= PRUNE_PERIOD
    }

    /// Returns the listings of `directory`, after adding an empty list if it has none.
    fn listings_or_insert(&self, directory: FileId) -> Arc<Mutex<Vec<Listing>>> {
        Arc::clone(lock(&self.directories).entry(directory).or_default())
    }

    /// Emulates a `getdents` or `getdents64` call of `tracee`, and returns the number of bytes
    /// stored in its buffer. `directory` is a duplicate of the call's descriptor, and shares its
    /// offset, which this advances past the returned entries. `recorder` knows which entries to
    /// hide from the program.
    pub(crate) fn read(
        &self,
        tracee: Tracee,
        call: &Syscall,
        layout: DirentLayout,
        mut directory: File,
        recorder: Arc<Recorder>,
    ) -> io::Result<usize> {
        let [_, address, capacity, ..] = call.arguments;
        let stat = plurix_undo::Stat::identify(&directory)?;
        if stat.kind() != libc::S_IFDIR {
            return Err(Errno::NOTDIR.into());
        }

        // The offset identifies the listing, and the next entry in it.
        let shared_listings = self.listings_or_insert(stat.id);
        let mut listings = lock(&shared_listings);
        let offset = directory.stream_position()?;
        let listing = self.continue_or_start(&mut listings, offset, &directory, recorder)?;

        // `prune` keeps the listings of a directory that has just been read.
        listing.used_at = Instant::now();

        // The kernel takes the size of the buffer as a 32-bit argument.
        let capacity = capacity as u32 as usize;
        let (bytes, next_offset) = listing.encode_from(offset, capacity, layout)?;
        tracee
            .write(address, &bytes[..])
            .map_err(|_| Errno::FAULT)?;
        directory.seek(SeekFrom::Start(next_offset))?;
        Ok(bytes.len())
    }

    /// Returns the one of the `listings` of `directory` whose slot is encoded in `offset`. Starts a
    /// new listing at offset zero, as after `open` or `rewinddir`, or if that slot was pruned.
    fn continue_or_start<'a>(
        &self,
        listings: &'a mut Vec<Listing>,
        offset: u64,
        directory: &File,
        recorder: Arc<Recorder>,
    ) -> io::Result<&'a mut Listing> {
        let position_of = |slot: u64| listings.iter().position(|listing| listing.slot == slot);
        if offset > 0
            && let Some(position) = position_of(offset % SLOTS)
        {
            return Ok(&mut listings[position]);
        }
        let free_slot = (0..SLOTS)
            .find(|slot| position_of(*slot).is_none())
            .ok_or(Errno::MFILE)?;
        // The newest listing comes first.
        listings.insert(0, Listing::open(directory, free_slot, recorder)?);
        self.started_since_pruning.fetch_add(1, Relaxed);
        Ok(&mut listings[0])
    }

    /// Frees the listings of closed directories, and the old, unused listings of open ones. Returns
    /// a `/proc/PID/fd/N` path for each listed directory that is still open.
    ///
    /// `processes` are all processes of the job at the time `listed_at`. The job may be running,
    /// so a directory that was read after that time is kept: a newer process may have it open.
    pub(crate) fn prune(&self, processes: &[Pid], listed_at: Instant) -> BTreeMap<FileId, String> {
        self.started_since_pruning.store(0, Relaxed);
        let OpenDirectories {
            paths,
            current_slots,
        } = self.find_open_directories(processes);

        lock(&self.directories).retain(|id, shared_listings| {
            // If another thread holds the `Arc`, it is reading this directory right now.
            let Some(Ok(listings)) = Arc::get_mut(shared_listings).map(Mutex::get_mut) else {
                return true;
            };
            let was_read_since = listings.iter().any(|it| it.used_at >= listed_at);
            if was_read_since {
                return true;
            }

            Self::drop_old_listings(listings, |slot| current_slots.contains(&(*id, slot)));

            // Drop all listings of a directory that is no longer open.
            paths.contains_key(id)
        });
        paths
    }

    /// Drops those `listings` of a directory that are old and whose slot is not in use by a
    /// descriptor. The newest ones, which come first, stay because `seekdir` may return to them.
    fn drop_old_listings(listings: &mut Vec<Listing>, is_slot_in_use: impl Fn(u64) -> bool) {
        let older = listings.split_off(RETAINED.min(listings.len()));
        listings.extend(older.into_iter().filter(|it| is_slot_in_use(it.slot)));
    }

    /// Scans the descriptors of `processes` for the directories that have listings, and finds the
    /// listing that each descriptor is reading.
    fn find_open_directories(&self, processes: &[Pid]) -> OpenDirectories {
        let mut open = OpenDirectories::default();
        for &pid in processes {
            for link in procfs::descriptors(pid) {
                let Ok(metadata) = fs::metadata(link.path()) else {
                    continue;
                };
                let id = FileId::of(&metadata);
                if !lock(&self.directories).contains_key(&id) {
                    continue;
                }
                let number = link.file_name().to_string_lossy().into_owned();
                let info = procfs::read_text(pid, &format!("fdinfo/{number}"));
                // A descriptor's offset modulo `SLOTS` is the number (slot) of its listing.
                if let Some(offset) = procfs::field(&info.unwrap_or_default(), "pos", 10) {
                    open.current_slots.insert((id, offset % SLOTS));
                }
                open.paths.insert(id, format!("/proc/{pid}/fd/{number}"));
            }
        }
        open
    }

    /// Prunes the listings of the paused `processes`, and returns the rest for a checkpoint.
    pub(crate) fn capture(&self, processes: &[Pid]) -> Result<Vec<SavedListing>> {
        let mut saved = Vec::new();
        // Without any listings, avoid the scan of all descriptors that `prune` makes.
        if lock(&self.directories).is_empty() {
            return Ok(saved);
        }
        let open_directories = self.prune(processes, Instant::now());
        for (id, descriptor) in open_directories {
            for listing in lock(&self.listings_or_insert(id)).iter_mut() {
                // Save the unread entries too, because the kernel's position in the directory
                // cannot be restored.
                listing
                    .read_to_end()
                    .context("read a directory that the program has open")?;
                saved.push(SavedListing {
                    descriptor: descriptor.clone(),
                    slot: listing.slot,
                    entries: listing.entries.clone(),
                });
            }
        }
        Ok(saved)
    }

    /// Reinstates the `saved` directory listings of a checkpoint, so that a restored program that
    /// was in the middle of `readdir` continues with the same entries. The processes and their
    /// descriptors must already exist.
    pub(crate) fn restore(&self, saved: &[SavedListing]) -> Result<()> {
        for listing in saved {
            let id = listing.restored_directory()?;
            lock(&self.listings_or_insert(id)).push(Listing {
                slot: listing.slot,
                entries: listing.entries.clone(),
                // A saved listing is complete, so nothing remains to be read from the directory.
                unread: None,
                path_for_translation: None,
                used_at: Instant::now(),
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn entries_have_the_layouts_of_the_kernel() {
        let (inode, kind, name) = (1, libc::DT_REG, b"abc".to_vec());
        let entry = super::Entry { inode, kind, name };
        for (layout, expected) in [
            (super::DirentLayout::Modern, b"\x18\0\x08abc\0\0"),
            (super::DirentLayout::Legacy, b"\x18\0abc\0\0\x08"),
        ] {
            let mut bytes = Vec::new();
            entry.encode(2, layout, &mut bytes);
            assert_eq!(bytes[16..], *expected);
        }
    }
}
