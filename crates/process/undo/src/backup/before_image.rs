//! The contents that a file had at the start of an epoch, as far as they are saved.
//!
//! An *epoch* is the time between two checkpoints. Old bytes are *saved*, in the undo log or in a
//! hidden *backup* file, before the job first overwrites them, so that a rollback can restore them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::access::Inode;
use crate::{Location, PAGE_BYTES, RangeSet, Root, data_pages};

/// The sizes of the smallest and the largest block that is saved ahead of a write.
const BLOCK_BYTES_MIN: u64 = 32 << 10;
const BLOCK_BYTES_MAX: u64 = 64 << 20;
/// Copying this many bytes takes about as long as the syncs for one extent.
const EXTENT_COST_BYTES: u64 = 1 << 20;
/// Files are compared in parts of this size.
const COMPARED_BYTES: u64 = 256 << 10;

/// A saved range of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) range: Range<u64>,
    pub(crate) source: Source,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Source {
    Hole,
    /// The bytes are in the log.
    Inline(Bytes),
    /// The bytes are in this backup, from the given offset on.
    Backup(Arc<Location>, u64),
}

impl Extent {
    /// Returns the number of bytes.
    pub(crate) fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Returns the offsets at which the current contents of `file` can differ from this extent.
    fn possibly_changed_in(&self, file: &File) -> RangeSet {
        let range = self.range.clone();
        match self.source {
            // Where the file had a hole, only the pages that have data by now can differ.
            Source::Hole => data_pages(file, range.clone()).within(range).collect(),
            Source::Inline(_) | Source::Backup(..) => range.into(),
        }
    }

    /// Returns the part of this saved extent that lies within the file offsets `range`. The two
    /// must overlap.
    fn slice(&self, range: &Range<u64>) -> Self {
        let overlap = range.start.max(self.range.start)..range.end.min(self.range.end);
        // These offsets are relative to the start of the extent, as its source needs them.
        let [start, end] = [overlap.start, overlap.end].map(|it| it - self.range.start);
        let source = match &self.source {
            Source::Hole => Source::Hole,
            Source::Inline(bytes) => Source::Inline(bytes.slice(start as usize..end as usize)),
            Source::Backup(file, offset) => Source::Backup(Arc::clone(file), offset + start),
        };
        Self {
            range: overlap,
            source,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct BeforeImage {
    /// Disjoint extents, by their ends.
    extents: BTreeMap<u64, Extent>,
    /// The bytes that may be written, because they are saved or follow the old end of the file.
    pub(crate) writable: RangeSet,
}

impl BeforeImage {
    /// Returns the image of a file with `size` bytes, none of which are saved yet.
    pub(crate) fn new(size: u64) -> Self {
        Self {
            extents: BTreeMap::new(),
            writable: (size..u64::MAX).into(),
        }
    }

    /// Adds the parts of `extent` that are not saved yet.
    pub(crate) fn insert(&mut self, extent: Extent) {
        for range in self.unsaved(extent.range.clone()).iter() {
            self.extents.insert(range.end, extent.slice(&range));
        }
        self.writable.insert(extent.range);
    }

    pub(crate) fn unsaved(&self, range: Range<u64>) -> RangeSet {
        RangeSet::from(range.clone()).difference(&self.writable.within(range).collect())
    }

    pub(crate) fn all_unsaved(&self) -> RangeSet {
        self.unsaved(0..u64::MAX)
    }

    /// Iterates over all saved ranges.
    pub(crate) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.extents.values().cloned()
    }

    /// Returns whether no old bytes are saved.
    pub(crate) fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// Iterates over the saved extents that overlap the file offsets `range`, each clipped to it.
    pub(crate) fn within(&self, range: Range<u64>) -> impl Iterator<Item = Extent> {
        // The map is keyed by the extents' ends, so this skips those that end before `range`
        // starts.
        let following = self
            .extents
            .range(range.start + 1..)
            .map(|(_end, extent)| extent);
        let end = range.end;
        following
            .take_while(move |it| it.range.start < end)
            .map(move |it| it.slice(&range))
    }

    /// Returns the unsaved bytes to save before `range` is overwritten. Each save costs a sync, so
    /// `range` is widened to aligned blocks, in the hope that later writes hit them.
    pub(crate) fn ranges_to_save(&self, range: Range<u64>) -> RangeSet {
        if self.unsaved(range.clone()).is_empty() {
            return RangeSet::default();
        }
        let block_size = self.block_size_for(&range);
        self.unsaved(whole_blocks(&range, block_size))
    }

    /// Chooses the size of the blocks that are saved before `range` is overwritten.
    ///
    /// It is the largest power of two for which the earlier saves nearby have cost as much as
    /// copying one block, as in the ski rental problem. The blocks of a sequential overwrite
    /// therefore double in size, while scattered writes copy little.
    fn block_size_for(&self, range: &Range<u64>) -> u64 {
        let is_worthwhile = |size: u64| {
            let blocks = whole_blocks(range, size);
            // Include the preceding block, which a sequential overwrite has just saved.
            let nearby = blocks.start.saturating_sub(size)..blocks.end;
            self.cost_of_saves(nearby) >= size
        };
        (BLOCK_BYTES_MIN.ilog2()..=BLOCK_BYTES_MAX.ilog2())
            .rev()
            .map(|bits| 1_u64 << bits)
            .find(|size| is_worthwhile(*size))
            .unwrap_or(BLOCK_BYTES_MIN)
    }

    /// Returns what the saves within `range` have cost, as a number of copied bytes.
    /// `EXTENT_COST_BYTES` stands for the syncs of one save.
    fn cost_of_saves(&self, range: Range<u64>) -> u64 {
        self.within(range)
            .map(|extent| extent.len() + EXTENT_COST_BYTES)
            .sum()
    }

    /// Compares the current contents of `file` with these saved ones, within the byte ranges
    /// `candidates`. Returns the pages that differ. Bytes that were never saved are not compared.
    pub(crate) fn differences(
        &self,
        root: &Root,
        file: &File,
        candidates: &RangeSet,
    ) -> io::Result<RangeSet> {
        let mut reader = Reader::new(root);
        let mut different = RangeSet::default();
        let mut current = Vec::new();
        for extent in candidates.iter().flat_map(|range| self.within(range)) {
            let compared = extent.possibly_changed_in(file);
            // Compare in parts, to bound the size of the buffers.
            let chunks = compared.chunks(COMPARED_BYTES);
            for part in chunks.iter().flat_map(RangeSet::iter) {
                let old = reader.read(&extent.slice(&part))?;
                current.resize(old.len(), 0);
                // If the file has shrunk, the read is short, and the missing pages differ.
                let count = file.read_at(&mut current, part.start)?;
                different.extend(different_pages(part.start, old, &current[..count]));
            }
        }
        Ok(different)
    }
}

/// Widens `range` to aligned blocks of `size` bytes.
fn whole_blocks(range: &Range<u64>, size: u64) -> Range<u64> {
    range.start / size * size..range.end.div_ceil(size).saturating_mul(size)
}

/// Iterates over the pages of the `old` bytes at `offset` that `current` lacks or has changed.
fn different_pages(offset: u64, old: &[u8], current: &[u8]) -> impl Iterator<Item = Range<u64>> {
    (0..old.len())
        .step_by(PAGE_BYTES as usize)
        .map(|start| start..old.len().min(start + PAGE_BYTES as usize))
        .filter(|page| current.get(page.clone()) != old.get(page.clone()))
        .map(move |page| offset + page.start as u64..offset + page.end as u64)
}

/// Reads extents, and keeps the latest backup open.
pub(crate) struct Reader<'a> {
    root: &'a Root,
    open: Option<(Arc<Location>, File)>,
    buffer: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(root: &'a Root) -> Self {
        Self {
            root,
            open: None,
            buffer: Vec::new(),
        }
    }

    /// Returns the saved bytes of `extent`, in a buffer that the next call reuses.
    pub(crate) fn read(&mut self, extent: &Extent) -> io::Result<&[u8]> {
        self.buffer.resize(extent.len() as usize, 0);
        match &extent.source {
            Source::Hole => self.buffer.fill(0),
            Source::Inline(bytes) => self.buffer.copy_from_slice(bytes),
            Source::Backup(location, offset) => {
                // Consecutive extents are usually in the same backup file, so keep it open.
                let file = match self.open.take() {
                    Some((open_location, file)) if open_location == *location => file,
                    _ => open_backup(self.root, location)?,
                };
                file.read_exact_at(&mut self.buffer, *offset)?;
                self.open = Some((Arc::clone(location), file));
            }
        }
        Ok(&self.buffer)
    }
}

/// Opens a backup for reading, unless another kind of object has taken its place.
fn open_backup(root: &Root, location: &Location) -> io::Result<File> {
    match Inode::at(&root.resolve(location))? {
        Some(inode) if inode.metadata.is_file() => inode.open(OFlags::RDONLY),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of syncs and the bytes that are saved for writes of one page each.
    fn cost(size: u64, pages: impl Iterator<Item = u64>) -> (u64, u64) {
        let (mut image, mut syncs, mut bytes) = (BeforeImage::new(size), 0, 0);
        for offset in pages.map(|it| it * PAGE_BYTES % size) {
            let ranges = image.ranges_to_save(offset..offset + PAGE_BYTES);
            (syncs, bytes) = (syncs + u64::from(!ranges.is_empty()), bytes + ranges.len());
            ranges.iter().for_each(|range| {
                image.insert(Extent {
                    range,
                    source: Source::Hole,
                })
            });
            assert!(image.unsaved(offset..offset + PAGE_BYTES).is_empty());
        }
        (syncs, bytes)
    }

    #[test]
    fn dense_overwrites_need_few_syncs_and_sparse_ones_few_bytes() {
        let scattered = || (0..).map(|it| it * 1_000_003);
        assert!(cost(256 << 20, 0..65_536).0 < 20);
        assert!(cost(256 << 20, scattered().take(65_536)).0 < 200);
        assert!(cost(1 << 40, scattered().take(1000)).1 < 64 << 20);
    }
}
