//! Compacts the chain of incremental checkpoint files. Live pages of an old file are copied into
//! the file being written, until the old file is unused and can be removed.
//!
//! Like the cleaner of a log-structured file system (Rosenblum and Ousterhout 1992), compaction
//! picks the file with the lowest fraction of live pages. It starts when the chain holds twice as
//! many pages as the heap, so it never copies more than it frees, or when the chain has too many
//! files.
//!
//! A large file that is mostly dead is always compacted: discarded pages remain live as entries
//! without data, so page counts alone would never free their old contents. Each checkpoint copies a
//! bounded number of pages, so compacting a large file does not delay it.

use std::sync::RwLock;

use plurix_wire::PageNumber;

use crate::checkpoint_file::format::Entry;
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::CheckpointFile;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::Files;
use crate::error::CheckpointError;
use crate::manifest::{FileRecord, Manifest};

/// Chain length at which the smallest files are merged.
const FILES_MAX: usize = 32;
/// Number of pages by which the chain may exceed twice its live pages.
const SLACK_PAGES: u64 = 4096;
/// Number of bytes by which a file may exceed four times its live bytes.
const SLACK_BYTES: u64 = 16 << 20;
/// One checkpoint may relocate this many pages plus twice the number of changed pages.
const BUDGET_PAGES: u64 = 1024;

/// Copies live pages from old files into `writer`. Returns the number of pages copied.
pub(super) fn compact(
    files: &mut dyn Files,
    writer: &mut CheckpointFileWriter,
    manifest: &Manifest,
    locations: &RwLock<Locations>,
) -> Result<u64, CheckpointError> {
    let directory = &*files.directory();
    let Some(newest) = manifest.checkpoints.last() else {
        return Ok(0);
    };
    let mut chain: Vec<FileUsage<'_>> = {
        let locations = locations.read().expect("the lock is not poisoned");
        let records = newest.files.iter().filter_map(|id| manifest.file(*id));
        records
            .map(|file| FileUsage {
                file,
                live_pages: locations.live_pages_in(file.id),
                live_bytes: locations.live_bytes_in(file.id),
            })
            .collect()
    };
    let changed: Vec<PageNumber> = writer
        .sorted_entries()
        .iter()
        .map(|entry| entry.page)
        .collect();
    let mut budget = 2 * changed.len() as u64 + BUDGET_PAGES;
    let mut compacted = 0;
    while let Some(victim) = pick_victim(&chain) {
        let usage = chain.remove(victim);
        let file = CheckpointFile::open(directory, manifest.cluster, usage.file)?;
        let entries = live_entries(&file, locations, &changed)?;
        for entry in entries.iter().take(budget as usize) {
            writer.write_blob(files, entry.page, entry.blob.codec, &file.blob(entry)?)?;
        }
        compacted += budget.min(entries.len() as u64);
        let Some(rest) = budget.checked_sub(entries.len() as u64) else {
            break;
        };
        budget = rest;
    }
    Ok(compacted)
}

/// A file of the chain and the amount of live data in it.
struct FileUsage<'a> {
    file: &'a FileRecord,
    live_pages: u64,
    live_bytes: u64,
}

/// Returns the index in `chain` of the next file to compact, if compaction is due.
fn pick_victim(chain: &[FileUsage<'_>]) -> Option<usize> {
    let total_pages: u64 = chain.iter().map(|usage| usage.file.entries).sum();
    let live_pages: u64 = chain.iter().map(|usage| usage.live_pages).sum();
    let indices = 0..chain.len();
    if total_pages > 2 * live_pages + SLACK_PAGES {
        // Pick the lowest fraction of live pages. Cross-multiply to avoid division.
        let by_live_ratio = |a: &usize, b: &usize| {
            let (a, b) = (&chain[*a], &chain[*b]);
            (a.live_pages * b.file.entries).cmp(&(b.live_pages * a.file.entries))
        };
        return indices.min_by(by_live_ratio);
    }
    let is_mostly_dead =
        |usage: &FileUsage<'_>| usage.file.bytes > 4 * usage.live_bytes + SLACK_BYTES;
    if let Some(index) = chain.iter().position(is_mostly_dead) {
        return Some(index);
    }
    // The file being written will add one to the chain.
    (chain.len() >= FILES_MAX)
        .then(|| indices.min_by_key(|index| chain[*index].live_pages))
        .flatten()
}

/// Returns the live entries of `file`, excluding the pages in `changed`.
fn live_entries(
    file: &CheckpointFile<'_>,
    locations: &RwLock<Locations>,
    changed: &[PageNumber],
) -> Result<Vec<Entry>, CheckpointError> {
    let mut entries = file.entries()?;
    let locations = locations.read().expect("the lock is not poisoned");
    entries.retain(|entry| {
        let served_by = locations.get(entry.page).map(|(id, _)| id);
        served_by == Some(file.footer.id) && changed.binary_search(&entry.page).is_err()
    });
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use plurix_wire::CheckpointId;

    use super::*;

    fn record(id: u32, entries: u64) -> FileRecord {
        FileRecord {
            id: CheckpointId(id),
            bytes: 0,
            entries,
            footer_crc: 0,
            damaged: false,
        }
    }

    #[test]
    fn picks_emptiest_file_once_half_the_chain_is_dead() {
        let records = [record(1, 20_000), record(2, 10_000), record(3, 100)];
        let chain = |live_pages: [u64; 3]| -> Vec<FileUsage<'_>> {
            let usages = records.iter().zip(live_pages);
            usages
                .map(|(file, live_pages)| FileUsage {
                    file,
                    live_pages,
                    live_bytes: 0,
                })
                .collect()
        };
        assert_eq!(pick_victim(&chain([20_000, 10_000, 100])), None);
        assert_eq!(pick_victim(&chain([12_000, 1_000, 50])), None);
        assert_eq!(pick_victim(&chain([9_000, 1_000, 50])), Some(1));
        assert_eq!(pick_victim(&chain([0, 1_000, 50])), Some(0));
    }

    #[test]
    fn picks_file_whose_pages_were_discarded() {
        let (mut old, mut zeros) = (record(1, 100_000), record(2, 100_000));
        (old.bytes, zeros.bytes) = (400 << 20, 2 << 20);
        let usage = |file, live_pages, live_bytes| FileUsage {
            file,
            live_pages,
            live_bytes,
        };
        let chain = [usage(&old, 10, 40 << 10), usage(&zeros, 100_000, 2 << 20)];
        assert_eq!(pick_victim(&chain), Some(0));
        assert_eq!(pick_victim(&chain[1..]), None);
    }

    #[test]
    fn picks_smallest_file_when_chain_is_too_long() {
        let records: Vec<_> = (1..=FILES_MAX as u32).map(|id| record(id, 50)).collect();
        let chain: Vec<_> = records
            .iter()
            .map(|file| FileUsage {
                file,
                live_pages: if file.id.0 == 9 { 3 } else { 50 },
                live_bytes: 0,
            })
            .collect();
        assert_eq!(pick_victim(&chain), Some(8));
        assert_eq!(pick_victim(&chain[1..]), None);
    }
}
