//! Reads pages from shard files, for a [`ShardStore`](crate::ShardStore) or for another process on
//! its host.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use plurix_wire::PAGE_BYTES;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::shards::{ShardId, ShardRef};

use crate::checkpoint_file::format::{Codec, Entry};
use crate::checkpoint_file::reader::read_pages;
use crate::disk::{Directory, ReadFiles};
use crate::error::StoreError;
use crate::read_buffers::{Buffer, BufferPool};
use crate::shard_directory;
use crate::shards::{file_name, open_file};

/// Read-only access to the shard files of a store that runs in another process. All methods may be
/// called concurrently.
///
/// This needs no lock, because a shard file never changes, and every page is verified. The value
/// keeps files open, which delays their deletion, so it should not outlive a series of reads.
pub struct LocalShards {
    directory: Arc<dyn Directory>,
    indexes: Mutex<BTreeMap<ShardRef, Arc<Vec<Entry>>>>,
    buffers: BufferPool,
}

impl LocalShards {
    /// Prepares to read the shards in the data directory at `path`.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self {
            directory: shard_directory(path, false),
            indexes: Mutex::default(),
            buffers: BufferPool::default(),
        }
    }

    /// Like [`ShardStore::read`](crate::ShardStore::read), except that the store does not learn of
    /// a corrupt file. After an error, the caller should therefore repeat the read at the store.
    pub fn read(&self, shard: ShardRef, ranges: &[PageRange]) -> Result<Vec<Pages>, StoreError> {
        let entries = select_entries(shard.id, &self.index(shard)?, ranges)?;
        let buffer = self.buffers.take(entries.len());
        let contents = read_entries(&*self.directory, shard.id, &entries, buffer)?;
        Ok(split_by_range(contents, &entries, ranges))
    }

    fn index(&self, shard: ShardRef) -> Result<Arc<Vec<Entry>>, StoreError> {
        // Concurrent reads wait here instead of loading the same index.
        let mut indexes = self.indexes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = indexes.get(&shard) {
            return Ok(Arc::clone(index));
        }
        let (file, checksum) = open_file(&*self.directory, shard.id)?;
        if checksum != shard.checksum {
            return Err(file.damaged("the shard has another checksum than its checkpoint"));
        }
        let index = Arc::new(file.entries()?);
        indexes.insert(shard, Arc::clone(&index));
        Ok(index)
    }
}

/// Returns the entries of all `ranges` in the sorted `index` of shard `id`. Fails if a page is
/// missing, or if there are more than [`SERVED_PAGES_MAX`].
pub(crate) fn select_entries(
    id: ShardId,
    index: &[Entry],
    ranges: &[PageRange],
) -> Result<Vec<Entry>, StoreError> {
    let mut entries = Vec::new();
    for &range in ranges {
        let room = SERVED_PAGES_MAX as usize - entries.len();
        let found = entries_of(index, range).filter(|found| found.len() <= room);
        entries.extend_from_slice(found.ok_or_else(|| {
            let reason = "the request is too long or not in the shard";
            StoreError::Refused(format!("cannot read {range} from shard {id}: {reason}"))
        })?);
    }
    Ok(entries)
}

/// Reads and verifies the pages of `entries` in shard `id`. `buffer` must have their total size.
pub(crate) fn read_entries(
    directory: &dyn ReadFiles,
    id: ShardId,
    entries: &[Entry],
    mut buffer: Buffer,
) -> Result<Bytes, StoreError> {
    read_pages(directory, file_name(id), entries, buffer.pages_mut())?;
    Ok(Bytes::from_owner(buffer))
}

/// Divides the concatenated `contents` of `entries` into the `ranges` that they were selected for.
pub(crate) fn split_by_range(
    mut contents: Bytes,
    mut entries: &[Entry],
    ranges: &[PageRange],
) -> Vec<Pages> {
    let mut results = Vec::new();
    for &range in ranges {
        let own_entries;
        (own_entries, entries) = entries.split_at(range.count as usize);
        let mut bytes = contents.split_to(own_entries.len() * PAGE_BYTES);
        if own_entries.iter().all(|it| it.blob.codec == Codec::Zero) {
            bytes = Bytes::new();
        }
        results.push(Pages { range, bytes });
    }
    results
}

/// Returns the entries of `range` in the sorted `index`, or `None` if a page is missing.
fn entries_of(index: &[Entry], range: PageRange) -> Option<&[Entry]> {
    let first = index.partition_point(|entry| entry.page < range.first);
    let entries = index[first..].get(..range.count as usize)?;
    let is_complete = u64::from(entries.last()?.page.0) + 1 == range.end();
    is_complete.then_some(entries)
}
