//! Directory streams that continue after a rollback, or on another file system.
//!
//! The kernel's position in a directory loses its meaning when entries are renamed back or copied.
//! The companion therefore answers `getdents` itself, in the file system's order, from a *listing*
//! that is part of each checkpoint. The descriptor's offset names the listing and the next entry,
//! so `telldir`, `seekdir`, `dup` and `fork` need no handling. Offset zero starts a new listing.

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

    /// Appends the entry to `bytes`. `next_offset` is the position of the entry that follows.
    fn encode(&self, next_offset: u64, layout: DirentLayout, bytes: &mut Vec<u8>) {
        let end = bytes.len() + self.encoded_bytes();
        bytes.extend_from_slice(&self.inode.to_ne_bytes());
        bytes.extend_from_slice(&next_offset.to_ne_bytes());
        bytes.extend_from_slice(&(self.encoded_bytes() as u16).to_ne_bytes());
        if layout == DirentLayout::Modern {
            bytes.push(self.kind);
        }
        bytes.extend_from_slice(&self.name);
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
    rest: Option<Rest>,
    /// The directory's path, if the ids among its names may need a translation.
    path: Option<PathBuf>,
    used_at: Instant,
}

#[derive(Debug)]
struct Rest {
    entries: Dir,
    /// An error persists, so that a retry cannot mistake it for the end of the directory.
    error: Option<Errno>,
    recorder: Arc<Recorder>,
}

impl Rest {
    /// Returns the next entry that is not hidden from the program.
    fn next(&mut self) -> Result<Option<DirEntry>, Errno> {
        loop {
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
    /// Starts a listing of `directory`, whose entries are read on demand.
    fn open(directory: &File, slot: u64, recorder: Arc<Recorder>) -> io::Result<Self> {
        let own = File::open(procfs::path_of(directory));
        // A directory that has become unreadable can only be read with the program's descriptor.
        let read_ahead = if own.is_ok() { 0 } else { usize::MAX };
        let mut rest = Dir::new(own.or_else(|_| directory.try_clone())?)?;
        rest.rewind();
        let path = translates_ids().then(|| fs::read_link(procfs::path_of(directory)));
        let mut listing = Self {
            slot,
            entries: Vec::new(),
            rest: Some(Rest {
                entries: rest,
                error: None,
                recorder,
            }),
            path: path.and_then(Result::ok),
            used_at: Instant::now(),
        };
        listing.get(read_ahead)?;
        Ok(listing)
    }

    /// Returns entry `index`, after reading the directory that far if necessary.
    fn get(&mut self, index: usize) -> io::Result<Option<&Entry>> {
        while self.entries.len() <= index {
            let Some(entry) = self.rest.as_mut().map_or(Ok(None), Rest::next)? else {
                self.rest = None;
                break;
            };
            let inode = entry.ino();
            let mut name = entry.file_name().to_bytes().to_vec();
            if let Some(path) = self.path.as_ref().filter(|it| it.starts_with("/proc")) {
                let mapped = map_proc_path(path, OsStr::from_bytes(&name).as_ref(), visible);
                name = mapped.into_os_string().into_vec();
            }
            let kind = match entry.file_type() {
                FileType::Unknown => libc::DT_UNKNOWN,
                known => (known.as_raw_mode() >> libc::S_IFMT.trailing_zeros()) as u8,
            };
            self.entries.push(Entry { inode, kind, name });
        }
        Ok(self.entries.get(index))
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

/// The listings of the program and of its descendants.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    /// The listings of each directory, newest first. Only the inner locks are held during I/O.
    directories: Mutex<BTreeMap<FileId, Arc<Mutex<Vec<Listing>>>>>,
    /// Number of listings that were started since the unused ones were last dropped.
    started: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Listings {
    pub(crate) fn is_due_for_pruning(&self) -> bool {
        self.started.load(Relaxed) >= PRUNE_PERIOD
    }

    /// Returns the listings of `directory`.
    fn of(&self, directory: FileId) -> Arc<Mutex<Vec<Listing>>> {
        Arc::clone(lock(&self.directories).entry(directory).or_default())
    }

    /// Performs a `getdents` or `getdents64` call for `directory`, a duplicate of its descriptor.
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
        let listings = self.of(stat.id);
        let mut listings = lock(&listings);
        let offset = directory.stream_position()?;
        let find = |slot| listings.iter().position(|it| it.slot == slot);
        let listing = match find(offset % SLOTS) {
            Some(position) if offset > 0 => &mut listings[position],
            _ => {
                let slot = (0..SLOTS)
                    .find(|it| find(*it).is_none())
                    .ok_or(Errno::MFILE)?;
                listings.insert(0, Listing::open(&directory, slot, recorder)?);
                self.started.fetch_add(1, Relaxed);
                &mut listings[0]
            }
        };
        listing.used_at = Instant::now();

        let slot = listing.slot;
        let offset_of = |index: u64| index * SLOTS + slot;
        let mut index = offset / SLOTS;
        let mut bytes = Vec::new();
        while let Some(entry) = listing.get(index as usize)? {
            if bytes.len() + entry.encoded_bytes() > capacity as u32 as usize {
                if bytes.is_empty() {
                    return Err(Errno::INVAL.into());
                }
                break;
            }
            index += 1;
            entry.encode(offset_of(index), layout, &mut bytes);
        }
        tracee
            .write(address, &bytes[..])
            .map_err(|_| Errno::FAULT)?;
        directory.seek(SeekFrom::Start(offset_of(index)))?;
        Ok(bytes.len())
    }

    /// Drops the listings that `processes` no longer use. Returns a descriptor of each directory
    /// that remains. `processes` are all that existed at `listed_at`.
    pub(crate) fn prune(&self, processes: &[Pid], listed_at: Instant) -> BTreeMap<FileId, String> {
        self.started.store(0, Relaxed);
        let mut open = BTreeMap::new();
        let mut current_slots = BTreeSet::new();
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
                if let Some(offset) = procfs::field(&info.unwrap_or_default(), "pos", 10) {
                    current_slots.insert((id, offset % SLOTS));
                }
                open.insert(id, format!("/proc/{pid}/fd/{number}"));
            }
        }

        lock(&self.directories).retain(|id, listings| {
            // Keep a directory that another thread is reading, or has read since `listed_at`.
            let Some(Ok(listings)) = Arc::get_mut(listings).map(Mutex::get_mut) else {
                return true;
            };
            if listings.iter().any(|it| it.used_at >= listed_at) {
                return true;
            }
            let older = listings.split_off(RETAINED.min(listings.len())).into_iter();
            listings.extend(older.filter(|it| current_slots.contains(&(*id, it.slot))));
            open.contains_key(id)
        });
        open
    }

    /// Completes and returns the listings of the paused `processes`.
    pub(crate) fn capture(&self, processes: &[Pid]) -> Result<Vec<SavedListing>> {
        let mut saved = Vec::new();
        if lock(&self.directories).is_empty() {
            return Ok(saved);
        }
        for (id, descriptor) in self.prune(processes, Instant::now()) {
            for listing in lock(&self.of(id)).iter_mut() {
                (listing.get(usize::MAX)).context("read a directory that the program has open")?;
                saved.push(SavedListing {
                    descriptor: descriptor.clone(),
                    slot: listing.slot,
                    entries: listing.entries.clone(),
                });
            }
        }
        Ok(saved)
    }

    /// Attaches the `saved` listings to the directories of the restored processes.
    pub(crate) fn restore(&self, saved: &[SavedListing]) -> Result<()> {
        for listing in saved {
            let path = map_proc_path("".as_ref(), listing.descriptor.as_ref(), restored);
            let id = FileId::of(&fs::metadata(path).context("restore a directory stream")?);
            lock(&self.of(id)).push(Listing {
                slot: listing.slot,
                entries: listing.entries.clone(),
                rest: None,
                path: None,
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
