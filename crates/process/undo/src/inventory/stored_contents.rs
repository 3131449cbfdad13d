//! The contents of files in a checkpoint. They have addresses, and are stored like memory.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Entry, Inventory, Role, Usage, open, read_padded, staged};
use crate::pages::{NAMED_FILES, data_pages, whole_pages};
use crate::{FileId, Host, Location, OUTPUT_BYTES_MAX, PAGE_BYTES, RangeSet};

/// Maximum size of an open file that is stored wherever it is.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of an open system file that is stored.
const SYSTEM_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of all stored files.
const TOTAL_BYTES_MAX: u64 = 16 << 30;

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
    fn allocate(allocated: &mut u64, size: u64) -> Self {
        // Small files are packed, because sparse addresses waste space in the heap.
        let least = if size > SMALL_BYTES_MAX {
            TOTAL_BYTES_MAX
        } else {
            PAGE_BYTES
        };
        let start = NAMED_FILES + *allocated;
        *allocated += size.next_power_of_two().max(least);
        Self {
            addresses: start..NAMED_FILES + *allocated,
            data: RangeSet::default(),
            dirty: (0..u64::MAX).into(),
        }
    }

    pub(super) fn invalidate(&mut self, bytes: &RangeSet) {
        self.dirty = self.dirty.union(bytes);
    }

    /// Returns the addresses of the stored pages.
    pub(super) fn pages(&self) -> RangeSet {
        self.locate(&self.data)
    }

    fn locate(&self, offsets: &RangeSet) -> RangeSet {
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
    is_paused: bool,
    /// A scratch file that exceeds the limit, and whether the user knows about such a file.
    omitted: (Option<String>, bool),
}

impl Pages {
    pub(super) fn warn_if_incomplete(&mut self, host: &dyn Host) {
        if let (Some(name), false) = &self.omitted {
            host.warn(format!(
                "the node-local file {name} is not in the checkpoint, because it is unreadable or \
                 such files exceed {} GiB; the job can only continue on this host while the file \
                 exists, so put it on a file system that all hosts share",
                TOTAL_BYTES_MAX >> 30
            ));
            self.omitted.1 = true;
        }
    }

    /// Reads the pages from `address` on into `buffer`, up to the next file. Returns the number of
    /// bytes, and whether the file is mapped.
    fn read(&self, address: u64, buffer: &mut [u8]) -> io::Result<(usize, bool)> {
        let source = self.sources.range(..=address).next_back();
        let (base, source) = source.ok_or(io::ErrorKind::NotFound)?;
        let next = self.sources.range(address + 1..).next();
        let distance = next.map_or(u64::MAX, |it| it.0 - address);
        let count = buffer.len().min(distance as usize);
        let file = open(&source.path, source.id, false)?;
        read_padded(&file, address - base, &mut buffer[..count])?;
        Ok((count, source.is_mapped))
    }

    /// Returns those `pages` of one file that are known to equal their stored copies.
    fn unchanged(&self, pages: Range<u64>) -> RangeSet {
        let mut unchanged = RangeSet::default();
        for start in pages.clone().step_by(SMALL_BYTES_MAX as usize) {
            let end = pages.end.min(start + SMALL_BYTES_MAX);
            let mut hashes = self.hashes.range(start..end).peekable();
            let mut bytes = vec![0; hashes.peek().map_or(0, |_| (end - start) as usize)];
            if !bytes.is_empty() && self.read(start, &mut bytes).is_ok() {
                let page = |at: u64| &bytes[(at - start) as usize..][..PAGE_BYTES as usize];
                let equal = hashes.filter(|(at, hash)| self.hasher.hash_one(page(**at)) == **hash);
                unchanged.extend(equal.map(|(at, _)| *at..at + PAGE_BYTES));
            }
        }
        unchanged
    }
}

impl Entry {
    fn should_be_stored(&self, file: &Location, is_resumable: bool) -> bool {
        let limit = if self.output.is_some() {
            return is_resumable && self.role > Role::Input && self.status.size <= OUTPUT_BYTES_MAX;
        } else if self.is_system(file) {
            SYSTEM_BYTES_MAX
        } else {
            SMALL_BYTES_MAX
        };
        self.status.kind() == libc::S_IFREG
            && (self.is_scratch || (self.usage > Usage::Closed && self.status.size <= limit))
    }
}

impl Inventory {
    /// Decides which files are stored, and collects their changed pages.
    pub(super) fn update_pages(&mut self, is_paused: bool) {
        let (pages, mut room) = (&mut self.pages, TOTAL_BYTES_MAX);
        (pages.sources, pages.omitted.0, pages.is_paused) = (BTreeMap::new(), None, is_paused);
        let mut staged_room = staged_files::BYTES_MAX;
        for (file, entry) in &mut self.catalog.entries {
            let (id, size) = (entry.status.id, entry.status.size);
            let fits = |it: &Stored| size <= it.addresses.end - it.addresses.start;
            let old = entry.stored.take().filter(fits);
            let staged_size = if entry.is_only_staged() { size } else { 0 };
            if !entry.should_be_stored(file, self.is_resumable) || staged_size > staged_room {
                continue;
            }
            staged_room -= staged_size;
            let mut stored =
                old.unwrap_or_else(|| Stored::allocate(&mut self.catalog.allocated, size));
            let (path, dirty) = (self.root.resolve(file), std::mem::take(&mut stored.dirty));
            let is_readable = match dirty.is_empty() {
                _ if size == 0 => {
                    stored.data = RangeSet::default();
                    true
                }
                true => entry.status.mode & libc::S_IRUSR != 0,
                false => open(&path, id, false)
                    .map(|it| stored.data = data_pages(&it, 0..size))
                    .is_ok(),
            };
            if !is_readable || stored.data.len() > room {
                if entry.is_scratch && !entry.is_system(file) {
                    pages.omitted.0 = Some(self.root.describe(file));
                }
                continue;
            }
            room -= stored.data.len();
            let changed = stored.locate(&dirty.intersection(&stored.data));
            pages.dirty.extend(changed.iter());
            let source = Source {
                path,
                id,
                is_mapped: entry.usage == Usage::MappedForWriting,
                pages: stored.pages(),
            };
            pages.sources.insert(stored.addresses.start, source);
            entry.stored = Some(stored);
        }
    }

    /// Returns the pages that a checkpoint needs, and those that have changed since the last call.
    pub fn take_pages(&mut self) -> (RangeSet, RangeSet) {
        let pages = &mut self.pages;
        let needed = RangeSet::from_iter(pages.sources.values().flat_map(|it| it.pages.iter()));
        let is_needed = |at: u64| needed.within(at..at + 1).next().is_some();
        pages.hashes.retain(|at, _| is_needed(*at));
        let (mut dirty, mut changed) = (std::mem::take(&mut pages.dirty), RangeSet::default());
        dirty.sort_by_key(|it| it.start);
        for range in dirty {
            let unchanged = pages.unchanged(range.clone());
            changed.extend(RangeSet::from(range).difference(&unchanged).iter());
        }
        (needed, changed)
    }

    /// Reads some pages from `address` on in order to store them. Returns the number of bytes,
    /// which is zero if the running program has moved the file.
    pub fn read(&mut self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let pages = &mut self.pages;
        let (count, is_mapped) = match pages.read(address, buffer) {
            Err(_) if !pages.is_paused => return Ok(0),
            result => result?,
        };
        let addresses = (address..).step_by(PAGE_BYTES as usize);
        for (at, page) in addresses.zip(buffer[..count].chunks(PAGE_BYTES as usize)) {
            match is_mapped {
                true => pages.hashes.insert(at, pages.hasher.hash_one(page)),
                false => pages.hashes.remove(&at),
            };
        }
        Ok(count)
    }
}
