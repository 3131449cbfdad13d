//! Mapped objects that a checkpoint stores once for all processes: code and shared memory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::SystemTime;

use rangemap::RangeMap;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::{FIRST_OBJECT, PAGE_BYTES, shift, whole_pages};
use crate::RangeSet;
use crate::image::Mapping;
use crate::procfs::{self, Vma};

/// Identifies a mapped object by its entry in `/proc/PID/maps`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectId {
    device: u64,
    inode: u64,
    /// The path of a code file. Inode numbers repeat in the subvolumes of one Btrfs device.
    pub(crate) name: OsString,
}

impl ObjectId {
    pub(crate) fn of_code(vma: &Vma) -> Self {
        let name = vma.name.clone().into();
        Self {
            name,
            ..Self::of_shared(vma)
        }
    }

    /// Returns the id of the in-memory `file` that replaces this object after a restore.
    pub(crate) fn of_copy(&self, file: &File) -> io::Result<Self> {
        let (metadata, path) = (file.metadata()?, fs::read_link(procfs::path_of(file))?);
        Ok(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            name: match self.name.is_empty() {
                true => OsString::new(),
                false => path.into(),
            },
        })
    }

    /// Shared memory may have been mapped under several names.
    pub(crate) fn of_shared(vma: &Vma) -> Self {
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

    /// Opens a file, unless it has been replaced or descriptors are scarce.
    pub(crate) fn open(&mut self, id: &ObjectId) -> Option<()> {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
        let file = File::open(&id.name).ok()?;
        let metadata = file.metadata().ok()?;
        let is_same = metadata.is_file() && metadata.ino() == id.inode;
        (is_same && (self.0.len() as u64) < limit)
            .then(|| _ = self.0.insert(id.clone(), file.into()))
    }

    /// Adds the in-memory copy that a restore has made of a file.
    pub(crate) fn insert(&mut self, id: ObjectId, file: Arc<File>) {
        self.0.insert(id, file);
    }
}

/// The addresses and the sources of the objects' pages.
#[derive(Debug, Default)]
pub(super) struct Objects {
    /// The addresses of each object, and when it was modified. A modified file gets new addresses.
    places: BTreeMap<ObjectId, (Range<u64>, Option<SystemTime>)>,
    /// Number of addresses that have been assigned.
    allocated: u64,
    /// For each address, an index into `files`, and the distance to the offset in that file.
    sources: RangeMap<u64, (usize, u64)>,
    files: Vec<Arc<File>>,
    pub(super) needed: RangeSet,
    /// The pages of shared memory, whose changes are not tracked.
    pub(super) shared: RangeSet,
}

impl Objects {
    /// Starts with the `addresses` of a restored job.
    pub(super) fn new(addresses: &BTreeMap<ObjectId, Range<u64>>, code: &CodeFiles) -> Self {
        let modified = |id| code.0.get(id)?.metadata().ok()?.modified().ok();
        let place = |(id, it): (_, &Range<u64>)| (ObjectId::clone(id), (it.clone(), modified(id)));
        let ends = addresses.values().map(|it| it.end);
        let end = ends.fold(FIRST_OBJECT, u64::max);
        Self {
            places: addresses.iter().map(place).collect(),
            allocated: end.next_multiple_of(PAGE_BYTES) - FIRST_OBJECT,
            ..Self::default()
        }
    }

    /// Replaces the objects with those of `mappings`, each of which comes with the
    /// `/proc/PID/mem` of its process. Closes the `code` that is no longer mapped.
    pub(super) fn update<'a>(
        &mut self,
        code: &mut CodeFiles,
        mappings: impl Iterator<Item = (&'a Mapping, &'a Arc<File>)>,
    ) -> io::Result<()> {
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for (id, user) in mappings.filter_map(|it| Some((it.0.object()?, it))) {
            users.entry(id).or_default().push(user);
        }
        code.0.retain(|id, _| users.contains_key(id));
        self.places.retain(|id, _| users.contains_key(id));
        (self.sources, self.files, self.needed, self.shared) = Default::default();
        for (id, users) in users {
            let mapped = RangeSet::from_iter(users.iter().map(|it| it.0.offsets()));
            if let Some(file) = code.0.get(id) {
                let metadata = file.metadata()?;
                let base = self.place(id, metadata.len(), metadata.modified().ok());
                for offsets in mapped.within(whole_pages(0..metadata.len())) {
                    self.add_source(shift(offsets.clone(), base), file, offsets.start);
                }
                continue;
            }
            let base = self.place(id, mapped.iter().last().map_or(0, |it| it.end), None);
            self.shared.extend(mapped.iter().map(|it| shift(it, base)));
            for (it, memory) in users {
                self.add_source(shift(it.offsets(), base), memory, it.range.start);
            }
        }
        Ok(())
    }

    /// Returns the first address of an object with `size` bytes.
    fn place(&mut self, id: &ObjectId, size: u64, modified: Option<SystemTime>) -> u64 {
        let place = self.places.entry(id.clone()).or_default();
        if *place != (shift(0..size, place.0.start), modified) {
            *place = (shift(0..size, FIRST_OBJECT + self.allocated), modified);
            self.allocated += size.next_multiple_of(PAGE_BYTES);
        }
        place.0.start
    }

    fn add_source(&mut self, addresses: Range<u64>, file: &Arc<File>, offset: u64) {
        let source = (self.files.len(), addresses.start - offset);
        self.sources.insert(addresses.clone(), source);
        self.needed.insert(addresses);
        self.files.push(Arc::clone(file));
    }

    /// Reads some bytes from `address` on. Returns zero at the end of an object.
    pub(super) fn read(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let source = self.sources.get_key_value(&address);
        let (range, (index, distance)) = source.ok_or(io::ErrorKind::NotFound)?;
        let count = buffer.len().min((range.end - address) as usize);
        match self.files[*index].read_at(&mut buffer[..count], address - distance) {
            Err(_) if self.shared.within(address..address + 1).next().is_some() => Ok(0),
            result => result,
        }
    }

    pub(super) fn addresses(&self) -> BTreeMap<ObjectId, Range<u64>> {
        let places = self.places.iter();
        places.map(|(id, it)| (id.clone(), it.0.clone())).collect()
    }
}
