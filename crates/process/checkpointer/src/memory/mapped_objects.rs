//! Mapped objects that a checkpoint stores once for all processes: code and shared memory.
//!
//! A checkpoint puts all pages into one 64-bit address space, in which each object has a range. A
//! *source* is the file from which a part of that range is read: the code file itself, or the
//! `/proc/PID/mem` of a process that maps the shared memory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rangemap::RangeMap;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::{FIRST_OBJECT, PAGE_BYTES, extend_shifted, shift, whole_pages};
use crate::RangeSet;
use crate::image::Mapping;
use crate::procfs::{self, Vma};

/// A file whose status has changed within this time may change again without getting a new time.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(2);

/// Identifies a mapped object by its entry in `/proc/PID/maps`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectId {
    pub(super) device: u64,
    inode: u64,
    /// The path of a code file. Inode numbers repeat in the subvolumes of one Btrfs device.
    pub(crate) name: OsString,
}

impl ObjectId {
    /// Identifies a code file or a System V segment, for which the name matters.
    pub(crate) fn with_name(vma: &Vma) -> Self {
        let name = vma.name.clone().into();
        Self {
            name,
            ..Self::without_name(vma)
        }
    }

    /// Returns the id of the `file` with which a restore replaces this mapped object, so that later
    /// checkpoints recognize it in `/proc/PID/maps`.
    pub(crate) fn of_replacement(&self, file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let path = fs::read_link(procfs::path_of(file))?;
        // The id of a code file includes its path, but that of most shared memory has an empty
        // name. The copy's id must be of the same kind.
        let has_name = !self.name.is_empty();
        Ok(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            name: if has_name {
                path.into()
            } else {
                OsString::new()
            },
        })
    }

    /// Identifies an object without its name, because shared memory may be mapped under several.
    pub(crate) fn without_name(vma: &Vma) -> Self {
        Self {
            device: vma.device,
            inode: vma.inode,
            name: OsString::new(),
        }
    }
}

/// The open files from which the job has mapped code or system data.
#[derive(Debug, Default)]
pub(crate) struct CodeFiles(BTreeMap<ObjectId, Arc<File>>);

impl CodeFiles {
    pub(crate) fn contains(&self, id: &ObjectId) -> bool {
        self.0.contains_key(id)
    }

    /// Opens the code file `id` at `path` and keeps it open, so that checkpoints can read it.
    /// Returns `false` if the path no longer leads to the mapped inode, or too many files are open.
    pub(crate) fn try_open(&mut self, id: &ObjectId, path: &Path) -> bool {
        // Use at most a quarter of this process's descriptors for code files.
        let open_files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
        let Ok(file) = File::open(path) else {
            return false;
        };
        let is_same = file
            .metadata()
            .is_ok_and(|it| it.is_file() && it.ino() == id.inode);
        if !is_same || self.0.len() as u64 >= open_files_max {
            return false;
        }
        self.0.insert(id.clone(), file.into());
        true
    }

    /// Adds the `file` with which a restore has replaced a code file.
    pub(crate) fn insert(&mut self, id: ObjectId, file: Arc<File>) {
        self.0.insert(id, file);
    }
}

/// The addresses and the sources of the objects' pages.
#[derive(Debug, Default)]
pub(super) struct Objects {
    allocations: BTreeMap<ObjectId, Allocation>,
    /// Number of addresses that have been assigned.
    allocated_bytes: u64,
    sources: RangeMap<u64, Source>,
    /// The files that the `sources` refer to: code files, and `/proc/PID/mem` for shared memory.
    files: Vec<Arc<File>>,
    /// The pages that some process maps.
    pub(super) needed: RangeSet,
    /// The pages of shared memory, whose changes are not tracked.
    pub(super) shared: RangeSet,
    /// The pages of code files that may have been rewritten, until the tracker takes them.
    pub(super) possibly_rewritten: RangeSet,
}

/// The addresses of an object in the checkpoint.
#[derive(Debug, Default)]
struct Allocation {
    addresses: Range<u64>,
    /// When a code file was modified. A modified file gets new addresses.
    modified: Option<SystemTime>,
    /// The [settled status change time](settled_status_time) of a code file at the last update.
    status_changed: Option<SystemTime>,
}

/// From where the pages at some addresses are read.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    /// An index into [`Objects::files`].
    file_index: usize,
    /// An address minus its offset in that file.
    address_of_offset_zero: u64,
}

/// Returns the time of the last status change of `file`, which no program can set. Returns `None`
/// if that is so recent that another write might leave it unchanged.
fn settled_status_time(file: &fs::Metadata) -> Option<SystemTime> {
    let since_epoch = Duration::new(file.ctime().try_into().ok()?, file.ctime_nsec() as u32);
    let time = SystemTime::UNIX_EPOCH + since_epoch;
    // The clock of a file server may be ahead.
    let distance = time.elapsed().unwrap_or_else(|error| error.duration());
    // The copies that a restore makes have no name, and never change.
    (distance > TIMESTAMP_GRANULARITY || file.nlink() == 0).then_some(time)
}

impl Objects {
    /// Creates the table that assigns addresses in the checkpoint to mapped objects (code files and
    /// shared memory).
    ///
    /// The `restored` objects keep the addresses that they had in the checkpoint from which the job
    /// was restored, so that their unchanged pages need not be stored again.
    pub(super) fn new(restored: &BTreeMap<ObjectId, Range<u64>>, code: &CodeFiles) -> Self {
        // A code file's modification time later reveals whether the file has changed.
        let modified = |id| code.0.get(id)?.metadata().ok()?.modified().ok();
        let mut allocations = BTreeMap::new();
        let mut end = FIRST_OBJECT;
        for (id, addresses) in restored {
            let allocation = Allocation {
                addresses: addresses.clone(),
                modified: modified(id),
                status_changed: None,
            };
            allocations.insert(id.clone(), allocation);
            end = end.max(addresses.end);
        }
        Self {
            allocations,
            // New objects get addresses after all restored ones.
            allocated_bytes: end.next_multiple_of(PAGE_BYTES) - FIRST_OBJECT,
            ..Self::default()
        }
    }

    /// Rebuilds the table of mapped objects (code files and shared memory) from the job's current
    /// `mappings`. A checkpoint stores each object once, however many processes map it, so each
    /// gets a range of addresses in the checkpoint and a source from which its pages are read.
    ///
    /// Each mapping comes with the `/proc/PID/mem` of its process. `code` has the open code files,
    /// of which those that are no longer mapped are closed.
    pub(super) fn update<'a>(
        &mut self,
        code: &mut CodeFiles,
        mappings: impl Iterator<Item = (&'a Mapping, &'a Arc<File>)>,
    ) -> io::Result<()> {
        // Group the mappings by object. Other mappings, such as anonymous memory, have none.
        let mut mappings_by_object = BTreeMap::<_, Vec<_>>::new();
        for (mapping, proc_mem) in mappings {
            if let Some(id) = mapping.object() {
                mappings_by_object
                    .entry(id)
                    .or_default()
                    .push((mapping, proc_mem));
            }
        }

        // Objects that are still mapped keep their addresses. Everything else is recomputed.
        code.0.retain(|id, _| mappings_by_object.contains_key(id));
        self.allocations
            .retain(|id, _| mappings_by_object.contains_key(id));
        self.sources.clear();
        self.files.clear();
        self.needed = RangeSet::default();
        self.shared = RangeSet::default();

        for (id, mappings_of_id) in mappings_by_object {
            let mapped_offsets =
                RangeSet::from_iter(mappings_of_id.iter().map(|(mapping, _)| mapping.offsets()));
            // An object without a code file is shared memory.
            match code.0.get(id) {
                Some(file) => self.add_code(id, &mapped_offsets, file)?,
                None => self.add_shared_memory(id, &mapped_offsets, &mappings_of_id),
            }
        }
        Ok(())
    }

    /// Gives addresses to the code object `id`, and makes its `file` the source of those
    /// `mapped_offsets` that are within the file's size.
    fn add_code(
        &mut self,
        id: &ObjectId,
        mapped_offsets: &RangeSet,
        file: &Arc<File>,
    ) -> io::Result<()> {
        let metadata = file.metadata()?;
        let base = self.assign_addresses(id, metadata.len(), metadata.modified().ok());

        // `cp -p` can preserve the size and the modification time of a file that it overwrites.
        let status_changed = settled_status_time(&metadata);
        let allocation = self.allocations.entry(id.clone()).or_default();
        let earlier = std::mem::replace(&mut allocation.status_changed, status_changed);
        if earlier.is_none() || earlier != status_changed {
            let addresses = whole_pages(allocation.addresses.clone());
            self.possibly_rewritten.insert(addresses);
        }

        for offsets in mapped_offsets.within(whole_pages(0..metadata.len())) {
            self.add_source(shift(offsets.clone(), base), file, offsets.start);
        }
        Ok(())
    }

    /// Gives addresses to the shared memory `id`, and makes the processes that map it the sources.
    /// Each of `mappings` comes with its `/proc/PID/mem`, and together they cover `mapped_offsets`.
    fn add_shared_memory(
        &mut self,
        id: &ObjectId,
        mapped_offsets: &RangeSet,
        mappings: &[(&Mapping, &Arc<File>)],
    ) {
        // The object's size is taken to be the highest mapped offset.
        let size = mapped_offsets.iter().last().map_or(0, |it| it.end);
        let base = self.assign_addresses(id, size, None);
        extend_shifted(&mut self.shared, mapped_offsets, base);
        for &(mapping, proc_mem) in mappings {
            let addresses = shift(mapping.offsets(), base);
            // An offset in `/proc/PID/mem` is an address of the process.
            self.add_source(addresses, proc_mem, mapping.range.start);
        }
    }

    /// Leaves the pages at the offsets `holes` of the shared memory `id` out of the checkpoint,
    /// until the next [`update`](Self::update).
    pub(super) fn omit(&mut self, id: &ObjectId, holes: &RangeSet) {
        let mut addresses = RangeSet::default();
        extend_shifted(&mut addresses, holes, self.allocations[id].addresses.start);
        self.needed = self.needed.difference(&addresses);
        self.shared = self.shared.difference(&addresses);
    }

    /// Returns the address in the checkpoint at which the mapped object `id` (a code file or shared
    /// memory) starts, and allocates a range of `size` bytes for it if necessary.
    ///
    /// An object that is new, or whose size or modification time has changed, gets addresses that
    /// have never been used, so that none of its pages is mistaken for one that is already stored.
    fn assign_addresses(&mut self, id: &ObjectId, size: u64, modified: Option<SystemTime>) -> u64 {
        // A new entry has an empty range, and therefore counts as resized.
        let allocation = self.allocations.entry(id.clone()).or_default();
        let is_resized = allocation.addresses.end - allocation.addresses.start != size;
        if is_resized || allocation.modified != modified {
            let addresses = shift(0..size, FIRST_OBJECT + self.allocated_bytes);
            *allocation = Allocation {
                addresses,
                modified,
                status_changed: None,
            };
            self.allocated_bytes += size.next_multiple_of(PAGE_BYTES);
        }
        allocation.addresses.start
    }

    /// Records that the pages at `addresses` are needed, and are in `file` from `offset` on.
    fn add_source(&mut self, addresses: Range<u64>, file: &Arc<File>, offset: u64) {
        let source = Source {
            file_index: self.files.len(),
            address_of_offset_zero: addresses.start - offset,
        };
        self.sources.insert(addresses.clone(), source);
        self.needed.insert(addresses);
        self.files.push(Arc::clone(file));
    }

    /// Reads from the mapped object (a code file or shared memory) that has `address` in the
    /// checkpoint. Returns the number of bytes, which may be less than `buffer` holds, and is zero
    /// beyond the end of the object.
    pub(super) fn read(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let source = self.sources.get_key_value(&address);
        let (range, source) = source.ok_or(io::ErrorKind::NotFound)?;
        let count = buffer.len().min((range.end - address) as usize);
        let file_offset = address - source.address_of_offset_zero;
        match self.files[source.file_index].read_at(&mut buffer[..count], file_offset) {
            // A mapping of shared memory can extend beyond the end of its object. Reading fails
            // there, which is reported as the end instead of as an error.
            Err(_) if self.shared.overlaps(address..address + 1) => Ok(0),
            result => result,
        }
    }

    /// Returns whether an object has addresses.
    pub(super) fn contains(&self, id: &ObjectId) -> bool {
        self.allocations.contains_key(id)
    }

    /// Returns the addresses of each object in the checkpoint.
    pub(super) fn addresses(&self) -> BTreeMap<ObjectId, Range<u64>> {
        let allocations = self.allocations.iter();
        allocations
            .map(|(id, allocation)| (id.clone(), allocation.addresses.clone()))
            .collect()
    }
}
