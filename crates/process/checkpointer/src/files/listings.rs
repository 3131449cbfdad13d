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
use crate::tracer::translation::{is_active, map_proc_path, restored, visible};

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
    /// Returns a `struct linux_dirent64`, or a `struct linux_dirent` if `is_legacy`.
    fn encode(&self, next_offset: u64, is_legacy: bool) -> Vec<u8> {
        let mut bytes = [self.inode, next_offset].map(u64::to_ne_bytes).concat();
        // The length, the type and the name's terminator take four bytes.
        let length = (bytes.len() + self.name.len() + 4).next_multiple_of(8);
        bytes.extend((length as u16).to_ne_bytes());
        let kind_at = if is_legacy { length - 1 } else { bytes.len() };
        bytes.extend(&self.name);
        bytes.resize(length - 1, 0);
        bytes.insert(kind_at, self.kind);
        bytes
    }
}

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
            self.error.map_or(Ok(()), Err)?;
            let next = self.entries.next().transpose();
            let Some(entry) = next.inspect_err(|it| self.error = Some(*it))? else {
                return Ok(None);
            };
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if !self.recorder.is_hidden(self.entries.fd()?, name) {
                return Ok(Some(entry));
            }
        }
    }
}

impl Listing {
    fn open(directory: &File, slot: u64, recorder: Arc<Recorder>) -> io::Result<Self> {
        let own = File::open(procfs::path_of(directory));
        // A directory that has become unreadable can only be read with the program's descriptor.
        let read_ahead = if own.is_ok() { 0 } else { usize::MAX };
        let mut rest = Dir::new(own.or_else(|_| directory.try_clone())?)?;
        rest.rewind();
        let path = is_active().then(|| fs::read_link(procfs::path_of(directory)));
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

    /// Reads the directory up to entry `index`.
    fn get(&mut self, index: usize) -> io::Result<Option<&Entry>> {
        while self.entries.len() <= index {
            let Some(entry) = self.rest.as_mut().map_or(Ok(None), Rest::next)? else {
                self.rest = None;
                break;
            };
            let (inode, mut name) = (entry.ino(), entry.file_name().to_bytes().to_vec());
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

    fn of(&self, directory: FileId) -> Arc<Mutex<Vec<Listing>>> {
        Arc::clone(lock(&self.directories).entry(directory).or_default())
    }

    /// Performs a `getdents` or `getdents64` call for `directory`, a duplicate of its descriptor.
    pub(crate) fn read(
        &self,
        tracee: Tracee,
        call: &Syscall,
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
        let existing = find(offset % SLOTS).filter(|_| offset > 0);
        if existing.is_none() {
            let free = (0..SLOTS).find(|it| find(*it).is_none());
            listings.insert(
                0,
                Listing::open(&directory, free.ok_or(Errno::MFILE)?, recorder)?,
            );
            self.started.fetch_add(1, Relaxed);
        }
        let listing = &mut listings[existing.unwrap_or(0)];
        listing.used_at = Instant::now();
        let (mut next, mut bytes) = (offset / SLOTS * SLOTS + listing.slot, Vec::new());
        while let Some(entry) = listing.get((next / SLOTS) as usize)? {
            let encoded = entry.encode(next + SLOTS, call.number == libc::SYS_getdents);
            if bytes.len() + encoded.len() > capacity as u32 as usize {
                if bytes.is_empty() {
                    return Err(Errno::INVAL.into());
                }
                break;
            }
            bytes.extend(encoded);
            next += SLOTS;
        }
        (tracee.write(address, &bytes[..])).map_err(|_| Errno::FAULT)?;
        directory.seek(SeekFrom::Start(next))?;
        Ok(bytes.len())
    }

    /// Drops the listings that `processes` no longer use. Returns a descriptor of each directory
    /// that remains. `processes` are all that existed at `listed_at`.
    pub(crate) fn prune(&self, processes: &[Pid], listed_at: Instant) -> BTreeMap<FileId, String> {
        self.started.store(0, Relaxed);
        let (mut open, mut used) = (BTreeMap::new(), BTreeSet::new());
        for &pid in processes {
            for link in procfs::descriptors(pid) {
                let id = fs::metadata(link.path()).ok().map(|it| FileId::of(&it));
                if let Some(id) = id.filter(|it| lock(&self.directories).contains_key(it)) {
                    let number = link.file_name().to_string_lossy().into_owned();
                    let info = procfs::read_text(pid, &format!("fdinfo/{number}"));
                    let offset = procfs::field(&info.unwrap_or_default(), "pos", 10);
                    used.extend(offset.map(|it| (id, it % SLOTS)));
                    open.insert(id, format!("/proc/{pid}/fd/{number}"));
                }
            }
        }
        lock(&self.directories).retain(|id, listings| {
            // Another thread is reading the directory, or has read it meanwhile.
            let idle = Arc::get_mut(listings).and_then(|it| it.get_mut().ok());
            let Some(listings) = idle.filter(|all| all.iter().all(|it| it.used_at < listed_at))
            else {
                return true;
            };
            let older = listings.split_off(RETAINED.min(listings.len())).into_iter();
            listings.extend(older.filter(|it| used.contains(&(*id, it.slot))));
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
        assert_eq!(entry.encode(2, false)[16..], *b"\x18\0\x08abc\0\0");
        assert_eq!(entry.encode(2, true)[16..], *b"\x18\0abc\0\0\x08");
    }
}
