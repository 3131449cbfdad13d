//! Compacts the chain of incremental checkpoint files. Live pages of an old file are copied into
//! the file being written, until the old file is unused and can be removed.
//!
//! Like the cleaner of a log-structured file system (Rosenblum and Ousterhout 1992), compaction
//! picks the file with the lowest fraction of live data. It starts when the chain is twice as large
//! as its live data, so it never copies more than it frees, or when the chain has too many files.
//!
//! Data is measured in bytes, because a discarded page remains live as an entry without contents.
//! Each checkpoint copies a bounded number of pages, so compacting a large file does not delay it.

use std::sync::RwLock;

use plurix_wire::{PAGE_BYTES, PageNumber};

use super::read_lock;
use crate::checkpoint_file::format::{Codec, ENTRY_BYTES, Entry};
use crate::checkpoint_file::locations::{LiveData, Locations};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::Files;
use crate::error::StoreError;
use crate::manifest::{CheckpointFileInfo, Manifest};

/// Number of files in a chain of incremental checkpoints at which the smallest ones are merged.
const FILES_MAX: usize = 32;
/// Compaction starts when the checkpoint files have twice the size of their live data plus this.
const SLACK_BYTES: u64 = 2 << 20;
/// During one checkpoint, compaction copies at most this many pages plus twice the number of
/// changed pages. A zero page counts only with its index entry, because discards leave millions.
const BUDGET_PAGES: usize = 1024;

/// Copies live pages from old files into `writer`. Returns the number of pages copied.
pub(super) fn compact(
    files: &mut dyn Files,
    writer: &mut CheckpointFileWriter,
    manifest: &Manifest,
    locations: &RwLock<Locations>,
) -> Result<u64, StoreError> {
    let directory = &*files.directory();
    let Some(newest) = manifest.checkpoints.last() else {
        return Ok(0);
    };
    let live = read_lock(locations);
    let records = manifest.files_of(newest);
    let mut chain: Vec<_> = records.map(|file| (file, live.live_in(file.id))).collect();
    drop(live);
    let changed = writer.sorted_entries().iter();
    let changed: Vec<PageNumber> = changed.map(|entry| entry.page).collect();
    let mut budget = (2 * changed.len() + BUDGET_PAGES) * PAGE_BYTES;
    let mut compacted = 0;
    while let Some(victim) = pick_victim(&chain) {
        let (record, _) = chain.remove(victim);
        let file = CheckpointFile::open(directory, manifest.cluster, record)?;
        for entry in live_entries(&file, locations, &changed)? {
            let is_zero = entry.blob.codec == Codec::Zero;
            let cost = if is_zero { ENTRY_BYTES } else { PAGE_BYTES };
            if cost > budget {
                return Ok(compacted);
            }
            writer.write_blob(files, entry.page, entry.blob.codec, &file.blob(&entry)?)?;
            (budget, compacted) = (budget - cost, compacted + 1);
        }
    }
    Ok(compacted)
}

/// Returns the index in `chain` of the next file to compact, if compaction is due.
fn pick_victim(chain: &[(&CheckpointFileInfo, LiveData)]) -> Option<usize> {
    let total_bytes: u64 = chain.iter().map(|(file, _)| file.bytes).sum();
    let live_bytes: u64 = chain.iter().map(|(_, live)| live.bytes).sum();
    let indices = 0..chain.len();
    if total_bytes > 2 * live_bytes + SLACK_BYTES {
        let live_fraction = |index: usize| {
            let (file, live) = chain[index];
            live.bytes as f64 / file.bytes as f64
        };
        indices.min_by(|&a, &b| live_fraction(a).total_cmp(&live_fraction(b)))
    } else if chain.len() >= FILES_MAX {
        // The file being written will be added to the chain.
        indices.min_by_key(|&index| chain[index].1.pages)
    } else {
        None
    }
}

/// Returns the live entries of `file`, excluding the pages in `changed`.
fn live_entries(
    file: &CheckpointFile<'_>,
    locations: &RwLock<Locations>,
    changed: &[PageNumber],
) -> Result<Vec<Entry>, StoreError> {
    let mut entries = file.entries()?;
    let locations = read_lock(locations);
    entries.retain(|entry| {
        let served_by = locations.get(entry.page).map(|(id, _)| id);
        served_by == Some(file.footer.header.id) && changed.binary_search(&entry.page).is_err()
    });
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use plurix_wire::CheckpointId;

    use super::*;

    fn record(id: u32, pages: u64) -> CheckpointFileInfo {
        CheckpointFileInfo {
            id: CheckpointId(id),
            bytes: pages * PAGE_BYTES as u64,
            pages,
            checksum: 0,
            is_marked_damaged: false,
        }
    }

    fn live(pages: u64, bytes: u64) -> LiveData {
        LiveData { pages, bytes }
    }

    fn uncompressed(pages: u64) -> LiveData {
        live(pages, pages * PAGE_BYTES as u64)
    }

    #[test]
    fn picks_emptiest_file_once_half_the_chain_is_dead() {
        let records = [record(1, 20_000), record(2, 10_000), record(3, 100)];
        let chain = |pages: [u64; 3]| [0, 1, 2].map(|i| (&records[i], uncompressed(pages[i])));
        assert_eq!(pick_victim(&chain([20_000, 10_000, 100])), None);
        assert_eq!(pick_victim(&chain([14_000, 1_000, 50])), None);
        assert_eq!(pick_victim(&chain([9_000, 1_000, 50])), Some(1));
        assert_eq!(pick_victim(&chain([0, 1_000, 50])), Some(0));
    }

    #[test]
    fn picks_file_whose_pages_were_discarded() {
        let (mut old, mut zeros) = (record(1, 100_000), record(2, 100_000));
        (old.bytes, zeros.bytes) = (400 << 20, 2 << 20);
        let chain = [(&old, live(10, 40 << 10)), (&zeros, live(100_000, 2 << 20))];
        assert_eq!(pick_victim(&chain), Some(0));
        assert_eq!(pick_victim(&chain[1..]), None);
    }

    #[test]
    fn picks_one_of_many_small_files_whose_pages_were_discarded() {
        let (old, mut zeros) = (record(1, 250), record(2, 2500));
        zeros.bytes = 60 << 10;
        let mut chain = vec![(&old, uncompressed(1)); 10];
        chain.push((&zeros, live(2500, 50 << 10)));
        assert_eq!(pick_victim(&chain), Some(0));
    }

    #[test]
    fn picks_smallest_file_when_chain_is_too_long() {
        let records: Vec<_> = (1..=FILES_MAX as u32).map(|id| record(id, 50)).collect();
        let mut chain: Vec<_> = records
            .iter()
            .map(|file| (file, uncompressed(50)))
            .collect();
        chain[8].1.pages = 3;
        assert_eq!(pick_victim(&chain), Some(8));
        assert_eq!(pick_victim(&chain[1..]), None);
    }
}
