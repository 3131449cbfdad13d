//! Builds a checkpoint from the WAL records since the previous checkpoint, so that the leader does
//! not have to supply any pages.
//!
//! The WAL is read in chunks, and its writes are grouped by page. The pages are then loaded,
//! updated and written one at a time, so they do not accumulate in memory.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use plurix_wire::redo::{RedoBuffer, RedoChain};
use plurix_wire::team_checkpoint_pages::StagedTeamCheckpoint;
use plurix_wire::wal_record::{self, Body, Decoded, RECORD_BYTES_MAX};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber, WriteSet};
use rustc_hash::FxHashMap;

use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::read_page;
use crate::checkpoint_file::writer::CheckpointFileWriter;
use crate::disk::{Directory, Files};
use crate::error::StoreError;
use crate::manifest::LogPosition;
use crate::preamble::u32_at;
use crate::segment::{self, SEGMENT_HEADER_BYTES};

/// Number of WAL bytes per read.
const CHUNK_BYTES: u64 = 1 << 20;
/// Read size used when a single record exceeds `CHUNK_BYTES`.
const LONG_CHUNK_BYTES: u64 = CHUNK_BYTES + RECORD_BYTES_MAX as u64;
/// Maximum bytes of buffered writes. Beyond this limit, the affected pages are materialized in
/// memory instead.
const REDO_BYTES_MAX: usize = 64 << 20;

/// Writes the pages that the WAL changes between `from` and `to`. Returns their number.
pub(super) fn write_changed_pages(
    files: &mut dyn Files,
    writer: &mut CheckpointFileWriter,
    from: LogPosition,
    to: LogPosition,
    locations: &RwLock<Locations>,
) -> Result<u64, StoreError> {
    let directory = files.directory();
    let mut pages = PageBuilder {
        directory: &*directory,
        locations,
        redo: RedoBuffer::new(REDO_BYTES_MAX),
        changed: FxHashMap::default(),
        staged: StagedTeamCheckpoint::default(),
    };
    for index in from.segment..=to.segment {
        let begin = if index == from.segment {
            from.offset
        } else {
            SEGMENT_HEADER_BYTES as u64
        };
        let end = (index == to.segment).then_some(to.offset);
        pages.apply_segment(index, begin, end)?;
    }
    // Sort by page number, the order in which checkpoint files are read.
    let changed: BTreeMap<_, _> = std::mem::take(&mut pages.changed).into_iter().collect();
    for (page, changed) in &changed {
        let bytes = pages.materialize(*page, changed)?;
        writer.write_page(files, *page, &bytes)?;
    }
    Ok(changed.len() as u64)
}

/// Accumulates WAL changes on top of the existing checkpoint files.
struct PageBuilder<'a> {
    directory: &'a dyn Directory,
    locations: &'a RwLock<Locations>,
    redo: RedoBuffer,
    changed: FxHashMap<PageNumber, ChangedPage>,
    /// Published pages of a team checkpoint whose final record has not been read yet.
    staged: StagedTeamCheckpoint,
}

/// Accumulated changes to one page.
#[derive(Default)]
struct ChangedPage {
    /// Contents of the page, if it was materialized early.
    bytes: Option<Arc<PageBytes>>,
    /// Writes still to apply on top of `bytes`, or on top of the stored page if `bytes` is `None`.
    chain: RedoChain,
}

impl PageBuilder<'_> {
    /// Applies the records of WAL segment `index` from offset `begin` up to `end`, or up to the
    /// last record if `end` is `None`.
    fn apply_segment(
        &mut self,
        index: u64,
        begin: u64,
        end: Option<u64>,
    ) -> Result<(), StoreError> {
        let name = segment::name(index);
        let stop = end.unwrap_or(self.directory.length(&name)?);
        let (mut from, mut read_bytes) = (begin, CHUNK_BYTES);
        let mut buffer = vec![0; CHUNK_BYTES as usize];
        loop {
            buffer.resize(read_bytes.min(stop.saturating_sub(from)) as usize, 0);
            self.directory.read_at(&name, from, &mut buffer)?;
            let chunk = Bytes::from(std::mem::take(&mut buffer));
            let is_last = from + chunk.len() as u64 >= stop;
            let damaged = |offset: usize, reason: &str| {
                StoreError::damaged(self.directory.path(&name), from + offset as u64, reason)
            };
            let mut offset = 0;
            let is_long = chunk.len() as u64 > CHUNK_BYTES;
            while is_last || contains_record(&chunk, offset) || is_long && offset == 0 {
                let found = wal_record::decode(&chunk, index, offset);
                match found.map_err(|error| damaged(offset, &error.to_string()))? {
                    Decoded::Record { record, next, .. } => {
                        if !self.apply_record(&record.body)? {
                            let reason = "the record refers to pages that are not in the log";
                            return Err(damaged(offset, reason));
                        }
                        offset = next;
                    }
                    // The records end as expected: at the end of a full segment, or at the WAL
                    // position of the checkpoint.
                    Decoded::End if end.is_none_or(|end| end == from + offset as u64) => {
                        return Ok(());
                    }
                    Decoded::End => return Err(damaged(offset, "a record is missing")),
                }
            }
            read_bytes = match offset {
                0 => LONG_CHUNK_BYTES,
                _ => CHUNK_BYTES,
            };
            from += offset as u64;
            buffer = Vec::from(chunk);
        }
    }

    /// Applies a record. Returns `false` if data that the record refers to is not in the WAL.
    fn apply_record(&mut self, body: &Body) -> Result<bool, StoreError> {
        match body {
            Body::Commit { writes, .. } => self.apply_writes(writes)?,
            // In invalidate mode, the data of a commit stays on the station and is not in the WAL.
            Body::RetainedCommit { .. } => return Ok(false),
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => self.staged.add(*team, *chunk, writes),
            Body::TeamCheckpoint { team, chunks, .. } => {
                let Some(pages) = self.staged.take(*team, *chunks) else {
                    return Ok(false);
                };
                for (page, bytes) in pages.iter() {
                    let changed = self.changed.entry(page).or_default();
                    self.redo.release(&mut changed.chain);
                    changed.bytes = Some(Arc::new(bytes));
                }
            }
            _ => {}
        }
        Ok(true)
    }

    fn apply_writes(&mut self, writes: &WriteSet) -> Result<(), StoreError> {
        for section in writes.sections() {
            let page = section.page();
            let changed = self.changed.entry(page).or_default();
            if changed.bytes.is_none() && self.redo.push(&mut changed.chain, &section) {
                continue;
            }
            let mut changed = std::mem::take(changed);
            let mut bytes = self.materialize(page, &changed)?;
            self.redo.release(&mut changed.chain);
            section.apply(Arc::make_mut(&mut bytes));
            changed.bytes = Some(bytes);
            self.changed.insert(page, changed);
        }
        Ok(())
    }

    /// Returns the contents of `page` with all accumulated writes applied.
    fn materialize(
        &self,
        page: PageNumber,
        changed: &ChangedPage,
    ) -> Result<Arc<PageBytes>, StoreError> {
        let mut bytes = match &changed.bytes {
            Some(bytes) => Arc::clone(bytes),
            None => self.load(page)?,
        };
        if !changed.chain.is_empty() {
            self.redo.apply(changed.chain, Arc::make_mut(&mut bytes));
        }
        Ok(bytes)
    }

    fn load(&self, page: PageNumber) -> Result<Arc<PageBytes>, StoreError> {
        let location = super::read_lock(self.locations).get(page);
        match location {
            Some((file_id, entry)) => Ok(read_page(self.directory, file_id, &entry)?),
            None => Ok(Arc::new([0; PAGE_BYTES])),
        }
    }
}

/// Returns whether `chunk` contains the entire record at `offset`.
fn contains_record(chunk: &[u8], offset: usize) -> bool {
    offset + wal_record::ALIGN <= chunk.len() && {
        let length = u32_at(chunk, offset) as usize;
        offset + length <= chunk.len()
    }
}
