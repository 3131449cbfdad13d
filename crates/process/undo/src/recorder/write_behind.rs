//! Write-behind: starts to write growing files to disk while the job computes.
//!
//! Each checkpoint, and the end of the job, waits until the job's files are on disk. The kernel
//! begins to write them only after 30 seconds, or when they fill a tenth of the memory. Bytes that
//! extend a large file are rarely written again, so writing them earlier shortens that wait without
//! adding I/O.

use std::fs::File;
use std::ops::Range;

use rustc_hash::FxHashMap;
use rustix::fs::OFlags;

use super::change_log::ChangeLog;
use super::needs_sync;
use crate::access::open;
use crate::inventory::ScratchSpace;
use crate::nfs::FileSystem;
use crate::{FileId, Host, Root, Stat, sys};

/// Files are written in multiples of this size. The incomplete last chunk is left to the program,
/// whose writes could otherwise have to wait for the disk.
const CHUNK_BYTES: u64 = 32 << 20;

/// The large files that the job has extended since the last checkpoint.
#[derive(Debug, Default)]
pub(super) struct GrowingFiles {
    /// For each file, the complete chunks whose writeback has not been started.
    unwritten: FxHashMap<FileId, Range<u64>>,
}

impl GrowingFiles {
    /// Notes that the job has extended the file `id` to `size` bytes.
    pub(super) fn on_extended(&mut self, id: FileId, size: u64) {
        let end = size - size % CHUNK_BYTES;
        if end > 0 {
            let range = self.unwritten.entry(id).or_default();
            // The file may have been truncated in between.
            *range = range.start.min(end)..end;
        }
    }

    /// Returns each file's byte range of complete chunks that await writeback. Leaves an empty
    /// range at their end, so that the next call continues from there.
    fn take_chunks(&mut self) -> Vec<(FileId, Range<u64>)> {
        let mut chunks = Vec::new();
        for (id, range) in &mut self.unwritten {
            if !range.is_empty() {
                chunks.push((*id, range.clone()));
                range.start = range.end;
            }
        }
        chunks
    }
}

/// Writes the [`GrowingFiles`] to disk before a checkpoint has to wait for them.
pub(super) struct EarlyWriteback<'a> {
    pub(super) root: &'a Root,
    pub(super) host: &'a dyn Host,
    pub(super) log: &'a ChangeLog,
    pub(super) scratch_space: &'a ScratchSpace,
}

impl EarlyWriteback<'_> {
    /// Starts the writeback of all complete chunks. Blocks while the disk's queue is full.
    pub(super) fn start(&self) {
        let chunks = self.log.state().growing_files.take_chunks();
        for (id, range) in chunks {
            if let Some(file) = self.open_if_worth_writing(id) {
                sys::start_writeback(&file, range);
            }
        }
    }

    /// Opens the file `id`, provided that an early writeback is likely to shorten a later sync.
    fn open_if_worth_writing(&self, id: FileId) -> Option<File> {
        let state = self.log.state();
        let file_system = state.file_systems.get(&id.device).copied();
        let location = state.changes.location_of_file(id);
        drop(state);

        // The client of a file server has its own write-behind.
        if file_system != Some(FileSystem::Local) {
            return None;
        }
        if !needs_sync(self.host, file_system) {
            return None;
        }
        let location = location?;
        // A temporary file is usually deleted before it needs a sync.
        if self.scratch_space.is_temporary(&location) {
            return None;
        }

        // The path may refer to another object by now, even a FIFO, whose `open` would block.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = open(&self.root.resolve(&location), flags).ok()?;
        let is_same_file = Stat::identify(&file).is_ok_and(|stat| stat.id == id);
        is_same_file.then_some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_complete_chunk_is_written_once() {
        let id = FileId::default();
        let mut files = GrowingFiles::default();
        for (size, chunks) in [
            (CHUNK_BYTES - 1, None),
            (2 * CHUNK_BYTES + 1, Some(0..2)),
            (3 * CHUNK_BYTES - 1, None),
            (3 * CHUNK_BYTES, Some(2..3)),
            // The job has truncated the file.
            (CHUNK_BYTES, None),
            (2 * CHUNK_BYTES, Some(1..2)),
        ] {
            files.on_extended(id, size);
            let expected = chunks.map(|it| (id, it.start * CHUNK_BYTES..it.end * CHUNK_BYTES));
            assert_eq!(files.take_chunks(), Vec::from_iter(expected), "{size}");
        }
    }
}
