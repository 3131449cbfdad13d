//! The contents of files in a checkpoint. They have addresses, and are stored like memory.
//!
//! Each stored file gets a range of *addresses*, at which the checkpoint holds its pages. A page is
//! *dirty* if it may have changed since it was last stored.
//!
//! The *catalog* lists the files that the job depends on. A *scratch* file is local to one host, so
//! it must move with the job. A *system* file is part of the operating system, and is only read. An
//! *output* file is on standard output or standard error. A *staged* file was in `TMPDIR` at the
//! job's start, and is *unused* if the program has not changed it and does not have it open.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{Entry, Inventory, Role, Status, Usage, open, read_padded, staged_files};
use crate::pages::{NAMED_FILES, data_pages, whole_pages};
use crate::warnings::WarnOnce;
use crate::{FileId, Host, Location, OUTPUT_BYTES_MAX, PAGE_BYTES, RangeSet};

/// Maximum size of an open file that is stored wherever it is.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of an open system file that is stored.
const SYSTEM_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of all stored files.
const TOTAL_BYTES_MAX: u64 = 16 << 30;
/// Maximum number of bytes that one read fetches to compare the hashes of pages.
const COMPARED_BYTES_MAX: u64 = 1 << 20;

/// The contents of one file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Stored {
    /// The reserved addresses. A file that outgrows them gets new ones.
    pub(super) addresses: Range<u64>,
    /// The offsets of the pages that are not holes.
    data: RangeSet,
    /// The offsets of the bytes that may have changed since `data` was determined.
    dirty: RangeSet,
}

impl Stored {
    /// Reserves addresses for a file of `size` bytes in the checkpoint, which stores files like
    /// memory. `allocated` counts the bytes reserved so far, and is advanced. The whole file starts
    /// out dirty, so that it is stored completely.
    fn allocate(allocated: &mut u64, size: u64) -> Self {
        // A file that outgrows its range must be stored again in full, so a large file reserves the
        // size limit of all stored files. Small files are packed, because sparse addresses waste
        // space in the checkpoint's storage.
        let minimum_reservation = if size > SMALL_BYTES_MAX {
            TOTAL_BYTES_MAX
        } else {
            PAGE_BYTES
        };
        // `NAMED_FILES` is the first address for files, far above the program's memory.
        let start = NAMED_FILES + *allocated;
        *allocated += size.next_power_of_two().max(minimum_reservation);
        Self {
            addresses: start..NAMED_FILES + *allocated,
            data: RangeSet::default(),
            dirty: (0..u64::MAX).into(),
        }
    }

    /// Returns the size up to which the file can grow without new addresses.
    fn capacity(&self) -> u64 {
        self.addresses.end - self.addresses.start
    }

    pub(super) fn invalidate(&mut self, bytes: &RangeSet) {
        self.dirty = self.dirty.union(bytes);
    }

    /// Updates `data`, the pages that are not holes, for the file at `path` whose metadata is
    /// `status`. Returns whether the file is readable, so that a checkpoint can store it.
    fn update_data_pages(&mut self, path: &Path, status: Status) -> bool {
        if status.size == 0 {
            self.data = RangeSet::default();
            return true;
        }
        if self.dirty.is_empty() {
            // The contents are unchanged, so `data` is still valid. Avoid opening the file, and
            // infer from its mode whether it is readable.
            return status.mode & libc::S_IRUSR != 0;
        }
        let Ok(file) = open(path, status.id, OFlags::RDONLY) else {
            return false;
        };
        self.data = data_pages(&file, 0..status.size);
        true
    }

    /// Returns the addresses of the stored pages.
    pub(super) fn pages(&self) -> RangeSet {
        self.addresses_of(&self.data)
    }

    /// Returns the addresses of the pages that contain the bytes at `offsets`.
    fn addresses_of(&self, offsets: &RangeSet) -> RangeSet {
        let base = self.addresses.start;
        let pages = |it: Range<u64>| whole_pages(base + it.start..base + it.end);
        offsets.iter().map(pages).collect()
    }
}

/// The file from which some pages are read.
#[derive(Debug)]
struct Source {
    path: PathBuf,
    id: FileId,
    is_mapped: bool,
    pages: RangeSet,
}

/// The pages of all stored files.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// The files by their first address.
    sources: BTreeMap<u64, Source>,
    /// The pages that may have changed since they were last reported.
    dirty: Vec<Range<u64>>,
    /// Hashes of the stored pages of mapped files, because stores to a mapping are not observed.
    hashes: BTreeMap<u64, u64>,
    hasher: RandomState,
    /// Whether the program is paused, so that it cannot move a file while that is read.
    pub(super) is_paused: bool,
    /// The name of a scratch file that is unreadable or exceeds the limit.
    omitted: Option<String>,
    omission_warning: WarnOnce,
}

impl Pages {
    /// Registers the file at `path`, which `entry` describes, as the source of the addresses in
    /// `stored`. Moves `stored.dirty` to `self.dirty`, converting file offsets to addresses.
    fn add_file(&mut self, path: PathBuf, entry: &Entry, stored: &mut Stored) {
        let dirty_offsets = std::mem::take(&mut stored.dirty);
        // Holes are not stored.
        let dirty_addresses = stored.addresses_of(&dirty_offsets.intersection(&stored.data));
        self.dirty.extend(dirty_addresses.iter());
        let source = Source {
            path,
            id: entry.status.id,
            is_mapped: entry.usage == Usage::MappedForWriting,
            pages: stored.pages(),
        };
        self.sources.insert(stored.addresses.start, source);
    }

    /// Warns once if checkpoints omit a scratch file.
    pub(super) fn warn_if_incomplete(&mut self, host: &dyn Host) {
        if let Some(name) = &self.omitted
            && self.omission_warning.is_first()
        {
            host.warn(format!(
                "the node-local file {name} is not in the checkpoint, because it is unreadable or \
                 such files exceed {} GiB; the job can only continue on this host while the file \
                 exists, so put it on a file system that all hosts share",
                TOTAL_BYTES_MAX >> 30
            ));
        }
    }

    /// Fills `buffer` from the file on disk that the checkpoint `address` belongs to. Pads with
    /// zeros after the end of that file, and stops at the next file's first address. Returns the
    /// number of bytes filled, and the file.
    fn read(&self, address: u64, buffer: &mut [u8]) -> io::Result<(usize, &Source)> {
        let containing_file = self.sources.range(..=address).next_back();
        let (file_start, source) = containing_file.ok_or(io::ErrorKind::NotFound)?;
        let mut count = buffer.len();
        if let Some((next_file_start, _)) = self.sources.range(address + 1..).next() {
            count = count.min((next_file_start - address) as usize);
        }
        let file = open(&source.path, source.id, OFlags::RDONLY)?;
        read_padded(&file, address - file_start, &mut buffer[..count])?;
        Ok((count, source))
    }

    /// Returns the addresses among `pages`, all of one file, whose contents still have the hash
    /// from when they were last stored. Only files that are mapped for writing have hashes, because
    /// the program's stores to them are not intercepted. Pages that cannot be read count as
    /// changed.
    fn find_unchanged(&self, pages: Range<u64>) -> RangeSet {
        let mut unchanged = RangeSet::default();
        for start in pages.clone().step_by(COMPARED_BYTES_MAX as usize) {
            let end = pages.end.min(start + COMPARED_BYTES_MAX);
            let mut hashes = self.hashes.range(start..end).peekable();
            if hashes.peek().is_none() {
                continue;
            }
            let mut bytes = vec![0; (end - start) as usize];
            if self.read(start, &mut bytes).is_err() {
                continue;
            }
            for (&address, &hash) in hashes {
                let page = &bytes[(address - start) as usize..][..PAGE_BYTES as usize];
                if self.hasher.hash_one(page) == hash {
                    unchanged.insert(address..address + PAGE_BYTES);
                }
            }
        }
        unchanged
    }

    /// Notes that `bytes` are being stored at `address`, so that `find_unchanged` can recognize
    /// them. Only the pages of a file that `is_mapped` for writing get a hash.
    fn update_hashes(&mut self, address: u64, bytes: &[u8], is_mapped: bool) {
        let addresses = (address..).step_by(PAGE_BYTES as usize);
        for (at, page) in addresses.zip(bytes.chunks(PAGE_BYTES as usize)) {
            if is_mapped {
                self.hashes.insert(at, self.hasher.hash_one(page));
            } else {
                self.hashes.remove(&at);
            }
        }
    }
}

impl Entry {
    /// Returns whether checkpoints should contain `file`, as far as their size limits permit.
    /// `is_resumable` tells whether a later command can resume the job.
    fn is_worth_storing(&self, file: &Location, is_resumable: bool) -> bool {
        if self.output.is_some() {
            // An output file is stored because a command that resumes the job may truncate it.
            let is_written = self.role != Role::Input;
            return is_resumable && is_written && self.status.size <= OUTPUT_BYTES_MAX;
        }
        let limit = if self.is_system(file) {
            SYSTEM_BYTES_MAX
        } else {
            SMALL_BYTES_MAX
        };
        let is_small_and_open = self.usage != Usage::Closed && self.status.size <= limit;
        self.status.kind() == libc::S_IFREG && (self.is_scratch || is_small_and_open)
    }
}

impl Inventory {
    /// Decides which files of the catalog the checkpoint stores, within its size limits, and gives
    /// each a range of addresses. Collects their dirty pages, which `take_pages` reports. Notes a
    /// scratch file that could not be stored, for `warn_if_incomplete`.
    pub(super) fn update_pages(&mut self) {
        let pages = &mut self.pages;
        pages.sources.clear();
        pages.omitted = None;
        let mut remaining_bytes = TOTAL_BYTES_MAX;
        // Unused staged files may belong to other jobs, so they also have a smaller limit.
        let mut remaining_staged_bytes = staged_files::BYTES_MAX;
        for (file, entry) in &mut self.catalog.entries {
            let size = entry.status.size;
            // The file counts as not stored unless it passes all checks below.
            let previous = entry.stored.take();

            if !entry.is_worth_storing(file, self.is_resumable) {
                continue;
            }
            if entry.is_unused_staged_file() {
                if size > remaining_staged_bytes {
                    continue;
                }
                remaining_staged_bytes -= size;
            }

            // The file keeps its addresses, unless it has outgrown them.
            let mut stored = match previous {
                Some(old) if size <= old.capacity() => old,
                _ => Stored::allocate(&mut self.catalog.allocated, size),
            };

            // Skip files that cannot be stored. Only `data`, the pages that are not holes, counts
            // toward the total size.
            let path = self.root.resolve(file);
            let is_readable = stored.update_data_pages(&path, entry.status);
            if !is_readable || stored.data.len() > remaining_bytes {
                // The job needs such a file on another host, so remember it for a warning.
                if entry.is_scratch && !entry.is_system(file) {
                    pages.omitted = Some(self.root.describe(file));
                }
                continue;
            }
            remaining_bytes -= stored.data.len();

            pages.add_file(path, entry, &mut stored);
            entry.stored = Some(stored);
        }
    }

    /// Returns two sets of addresses of stored files: all pages that the checkpoint must contain,
    /// and those that have changed since the last call, which the caller must `read` and store
    /// again.
    pub fn take_pages(&mut self) -> (RangeSet, RangeSet) {
        let pages = &mut self.pages;
        let needed = RangeSet::from_iter(pages.sources.values().flat_map(|file| file.pages.iter()));
        // Forget the hashes of pages that are no longer stored.
        pages
            .hashes
            .retain(|&address, _| needed.overlaps(address..address + 1));
        let mut changed = RangeSet::default();
        let mut dirty = std::mem::take(&mut pages.dirty);
        // A `RangeSet` such as `changed` is fastest to build in ascending order.
        dirty.sort_by_key(|range| range.start);
        // Dirty pages are only suspected of a change. Omit those that still have their stored hash.
        for range in dirty {
            let unchanged = pages.find_unchanged(range.clone());
            changed.extend(RangeSet::from(range).difference(&unchanged).iter());
        }
        (needed, changed)
    }

    /// Reads the contents of a stored file into `buffer`, from its `address` in the checkpoint on,
    /// so that the caller can store them. Returns the number of bytes. That is zero if the read
    /// fails while the program runs, since the program may just have moved the file.
    pub fn read(&mut self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let pages = &mut self.pages;
        let (count, source) = match pages.read(address, buffer) {
            Err(_) if !pages.is_paused => return Ok(0),
            result => result?,
        };
        let is_mapped = source.is_mapped;
        pages.update_hashes(address, &buffer[..count], is_mapped);
        Ok(count)
    }
}
