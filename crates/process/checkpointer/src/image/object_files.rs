//! Provides the files from which a restored job maps its *objects*: code and shared memory.
//!
//! A code file is the host's own if that is identical to the stored one. Every other object becomes
//! a memfd with the stored pages.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};

use super::{Image, Mapping};
use crate::error::{Context as _, Result};
use crate::memory::{self, CodeFiles, IdenticalCode, ObjectId, PageIndex, PageSource, whole_pages};
use crate::{RangeSet, procfs};

/// Maximum number of objects that are loaded together. Each needs a descriptor until it is mapped.
const OBJECTS_PER_LOAD: usize = 64;
const ACTION: &str = "restore the program's code and shared memory";

/// The files of a job's objects during its restore.
pub(super) struct ObjectFiles<'a> {
    index: &'a PageIndex,
    identical_code: IdenticalCode,
    /// Number of mappings of each object that remain to be created.
    remaining_mappings: BTreeMap<&'a ObjectId, usize>,
    /// The objects that have no file yet, in the order of their first mappings.
    unloaded: VecDeque<&'a ObjectId>,
    /// The files of the loaded objects that have remaining mappings.
    files: BTreeMap<&'a ObjectId, Arc<File>>,
    /// The addresses of the loaded objects in the checkpoint, by the ids of their files.
    addresses: BTreeMap<ObjectId, Range<u64>>,
}

impl<'a> ObjectFiles<'a> {
    /// Lists the objects that `image` maps. `index` locates their stored pages.
    pub(super) fn new(
        image: &'a Image,
        index: &'a PageIndex,
        identical_code: IdenticalCode,
    ) -> Self {
        let (mut remaining_mappings, mut unloaded) = (BTreeMap::new(), VecDeque::new());
        for id in image.mappings().filter_map(object_with_file) {
            let count = remaining_mappings.entry(id);
            if let Entry::Vacant(_) = count {
                unloaded.push_back(id);
            }
            *count.or_default() += 1;
        }
        Self {
            index,
            identical_code,
            remaining_mappings,
            unloaded,
            files: BTreeMap::new(),
            addresses: BTreeMap::new(),
        }
    }

    /// Returns the file for one more mapping of object `id`, and loads it from `source` if
    /// necessary. New code files are added to `code`, from where checkpoints read them.
    ///
    /// Other files are retained only until their last mapping, because a job may have more objects
    /// than the limit on open files permits.
    pub(super) fn open(
        &mut self,
        id: &'a ObjectId,
        source: &mut dyn PageSource,
        code: &mut CodeFiles,
    ) -> Result<Arc<File>> {
        while !self.files.contains_key(id) && !self.unloaded.is_empty() {
            self.load_next(source, code)?;
        }
        let file = Arc::clone(&self.files[id]);
        let remaining = self.remaining_mappings.entry(id).or_default();
        *remaining -= 1;
        if *remaining == 0 {
            self.files.remove(id);
        }
        Ok(file)
    }

    /// Returns the addresses of the objects in the checkpoint, by the ids that the next checkpoint
    /// finds in `/proc/PID/maps`.
    pub(super) fn into_addresses(self) -> BTreeMap<ObjectId, Range<u64>> {
        self.addresses
    }

    /// Provides the files of the objects that are mapped next.
    fn load_next(&mut self, source: &mut dyn PageSource, code: &mut CodeFiles) -> Result<()> {
        let count = self.unloaded.len().min(OBJECTS_PER_LOAD);
        let mut copies = Vec::new();
        for id in self.unloaded.drain(..count) {
            let addresses = self.index.objects[id].clone();
            let file = match self.identical_code.take(id) {
                Some(file) => Arc::new(file),
                None => {
                    let size = addresses.end - addresses.start;
                    let file = Arc::new(create_memory_file(id, size).context(ACTION)?);
                    copies.push((addresses.start, Arc::clone(&file)));
                    file
                }
            };
            let new_id = id.of_replacement(&file).context(ACTION)?;
            self.addresses.insert(new_id.clone(), addresses);
            // Shared memory, whose id has no name, is read through its mappings instead.
            if !new_id.name.is_empty() {
                code.insert(new_id, Arc::clone(&file));
            }
            self.files.insert(id, file);
        }
        let copies = copies.iter().map(|(base, file)| (*base, &**file));
        load_files(self.index, source, copies)
    }
}

/// Returns the object of `mapping` if a restore maps it from a file. A System V segment is attached
/// instead.
pub(super) fn object_with_file(mapping: &Mapping) -> Option<&ObjectId> {
    mapping.object().filter(|_| mapping.segment().is_none())
}

/// Writes the stored contents into `files`, which already have their final sizes. Each comes
/// with a base: the checkpoint stores its byte at offset `n` at the address `base + n`.
///
/// All files share one pipeline of requests, since most are too small to fill it.
pub(super) fn load_files<'f>(
    index: &PageIndex,
    source: &mut dyn PageSource,
    files: impl Iterator<Item = (u64, &'f File)>,
) -> Result<()> {
    let mut pages = RangeSet::default();
    // Each file with the addresses of its bytes, by the first of those.
    let mut by_address = BTreeMap::new();
    for (base, file) in files {
        let addresses = base..base + file.metadata().context(ACTION)?.len();
        if !addresses.is_empty() {
            pages.extend(index.pages.within(whole_pages(addresses.clone())));
            by_address.insert(base, (file, addresses));
        }
    }
    memory::load(source, &pages, |range, bytes| {
        // The pages may belong to several adjacent files, and extend beyond the end of each.
        let end = range.start + bytes.len() as u64;
        let starting_earlier = by_address.range(..end).rev().map(|(_, it)| it);
        for (file, addresses) in starting_earlier.take_while(|(_, it)| it.end > range.start) {
            let part = addresses.start.max(range.start)..addresses.end.min(end);
            let bytes = &bytes[(part.start - range.start) as usize..];
            let length = (part.end - part.start) as usize;
            file.write_all_at(&bytes[..length], part.start - addresses.start)?;
        }
        Ok(())
    })
}

/// Creates the memfd that replaces object `id`, with `size` bytes of zeros.
fn create_memory_file(id: &ObjectId, size: u64) -> std::io::Result<File> {
    let file = File::from(memfd_create(memfd_name(id), MemfdFlags::CLOEXEC)?);
    file.set_len(size)?;
    Ok(file)
}

/// Returns the name for the memfd that replaces a mapped code file or shared memory in a restore.
/// It is the original's file name, if any, so that `/proc/PID/maps` still shows what is mapped.
fn memfd_name(id: &ObjectId) -> &[u8] {
    const NAME_BYTES_MAX: usize = 200;
    let path = Path::new(&id.name);
    let Some(name) = procfs::strip_deleted(path).unwrap_or(path).file_name() else {
        return b"plurix-shared";
    };
    let name = name.as_encoded_bytes();
    // After an earlier restore, the original is already a memfd. Do not repeat the prefix.
    let name = name.strip_prefix(b"memfd:").unwrap_or(name);
    &name[..name.len().min(NAME_BYTES_MAX)]
}
