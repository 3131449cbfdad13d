//! Writes pages into the checkpoint in progress, and omits those that are stored already.
//!
//! Callers name pages by *address*. The page servers store them by *page number*, and the page map
//! translates between the two. Empty contents stand for pages of zeros, which take no space.

use std::sync::Mutex;

use bytes::Bytes;
use plurix::checkpoint::{CheckpointStore, CheckpointTicket};
use plurix_checkpointer::RangeSet;

use super::page_map::{MAP_ADDRESS, PageMap, STATE_ADDRESS};
use super::state::State;
use super::{BATCH_BYTES, Uploaded, page_source};
use crate::error::CheckpointError;
use crate::{host_error, lock};

/// A checkpoint gets a further thread, and a further shard, for this many expected bytes.
const BYTES_PER_THREAD: u64 = 512 << 20;
/// Maximum number of threads that upload a checkpoint. Each manages about 1 GB/s.
const THREADS_MAX: u64 = 16;
/// Number of consecutive bytes that one thread uploads. They mostly belong to one shard.
const TASK_BYTES: u64 = 2 << 20;

/// Some of the pages that [`PageWriter::send_from`] uploads.
pub(super) struct Batch {
    pub(super) pages: RangeSet,
    /// The size in bytes of all pages at lower addresses.
    pub(super) offset: u64,
}

/// Pages with their concatenated contents.
pub(super) type Contents = (RangeSet, Vec<u8>);

/// The connection to the page servers, with the knowledge of what they already store.
pub(super) struct PageWriter {
    pub(super) store: CheckpointStore,
    pub(super) map: PageMap,
    /// The addresses of the latest checkpoint. The next one zeros those that it no longer has.
    stored_pages: RangeSet,
    /// Number of threads that upload the checkpoint in progress.
    threads: u64,
}

impl PageWriter {
    /// Creates the writer of a job that has no checkpoint yet.
    pub(super) fn new(store: CheckpointStore) -> Self {
        Self {
            store,
            map: PageMap::default(),
            stored_pages: RangeSet::default(),
            threads: 1,
        }
    }

    /// Continues after a restored checkpoint, which has this `map` and these `stored_pages`.
    pub(super) fn on_restore(&mut self, map: PageMap, stored_pages: RangeSet) {
        self.map = map;
        self.stored_pages = stored_pages;
    }

    /// Begins a checkpoint of about `expected_bytes`, to which this many `stations` contribute. One
    /// that is in progress starts again without its pages.
    pub(super) fn begin(&mut self, stations: usize, expected_bytes: u64) -> CheckpointTicket {
        let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
        let own_bytes = expected_bytes / stations as u64;
        self.threads = (own_bytes / BYTES_PER_THREAD).clamp(1, cores.min(THREADS_MAX));
        self.store.begin(stations as u16, self.threads as u16)
    }

    /// Returns the number of threads that upload the checkpoint in progress.
    pub(super) fn threads(&self) -> u64 {
        self.threads
    }

    /// Like [`send`](Self::send), but gets the contents of `pages` from `read`, which may omit some
    /// pages of a batch. In a large checkpoint, several threads read, hash and send concurrently.
    pub(super) fn send_from(
        &mut self,
        pages: &RangeSet,
        read: impl Fn(Batch) -> Result<Contents, CheckpointError> + Sync,
    ) -> Uploaded {
        let (capacity, hasher) = (self.store.capacity(), self.map.digests.hasher());
        let map = Mutex::new(&mut self.map);
        self.store.with_sender(|sender| {
            for_each_batch(pages, sender.threads(), |batch| {
                let (pages, bytes) = read(batch)?;
                let digests = hasher.digests(&bytes);
                let extents = lock(&map).changed_extents_by_digest(
                    &pages,
                    bytes.into(),
                    &digests,
                    capacity,
                )?;
                let changed_bytes = extents.iter().map(|(_, bytes)| bytes.len() as u64).sum();
                match sender.send(extents).map_err(host_error)? {
                    true => Ok(changed_bytes),
                    false => Err(CheckpointError::NotStored),
                }
            })
        })
    }

    /// Uploads those `pages` whose contents have changed, and returns their size in bytes. `bytes`
    /// are the concatenated contents of all `pages`. Fails with `NotStored` if the checkpoint has
    /// been abandoned.
    pub(super) fn send(&mut self, pages: &RangeSet, bytes: Bytes) -> Result<u64, CheckpointError> {
        let capacity = self.store.capacity();
        let extents = self.map.changed_extents(pages, bytes, capacity)?;
        let changed_bytes = extents.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let is_sent = self.store.send(extents).map_err(host_error)?;
        if !is_sent {
            return Err(CheckpointError::NotStored);
        }
        Ok(changed_bytes)
    }

    /// Uploads what a checkpoint has besides the program's pages: its `state` and the page map.
    pub(super) fn send_metadata(&mut self, state: &State) -> Result<(), CheckpointError> {
        self.send_encoded(page_source::encode(state, STATE_ADDRESS)?)?;
        // The map comes last, because uploading the state may have added page numbers to it.
        self.send_encoded(page_source::encode(&self.map, MAP_ADDRESS)?)
    }

    /// Uploads a result of [`page_source::encode`] in batches.
    fn send_encoded(&mut self, encoded: (RangeSet, Bytes)) -> Result<(), CheckpointError> {
        let (pages, mut bytes) = encoded;
        for batch in pages.chunks(BATCH_BYTES) {
            self.send(&batch, bytes.split_to(batch.len() as usize))?;
        }
        Ok(())
    }

    /// Overwrites the stored pages that the checkpoint in progress does not need with zeros, so
    /// that the page servers can delete their old contents, and frees their page numbers. `used`
    /// has the addresses that the program still has.
    pub(super) fn free_unused_pages(&mut self, used: &RangeSet) -> Result<(), CheckpointError> {
        // A withdrawn checkpoint may have ended before it has assigned numbers to all its pages.
        let freed_by_program = self.map.with_numbers(&self.stored_pages.difference(used));
        // Zeros are sent without any bytes, so their batches can be larger.
        for pages in freed_by_program.chunks(64 * BATCH_BYTES) {
            self.send(&pages, Bytes::new())?;
        }

        // The map has also queued page numbers that no address uses any more, such as those of
        // an overlay that it has freed. These must be zeroed by number.
        for zeros in self.map.pending_zero_extents() {
            // If this returns `false` for an abandoned checkpoint, the commit fails too.
            self.store.send(zeros).map_err(host_error)?;
        }

        // Free the page numbers last, because `send` above still needed them.
        self.map.free_unused_chunks(used);
        Ok(())
    }

    /// Makes the checkpoint that has just been committed, which has `pages`, the base of the next.
    pub(super) fn on_commit(&mut self, pages: RangeSet) {
        self.stored_pages = pages;
        self.map.clear_pending_zeros();
    }

    /// Abandons the checkpoint in progress. No page counts as stored already after this.
    pub(super) fn abandon(&mut self) {
        self.map.digests = Default::default();
        self.store.abandon();
    }

    /// Forgets the stored contents of `pages`, so that `send` does not omit them. The next
    /// checkpoint overwrites those that the program no longer has with zeros.
    pub(super) fn forget_contents(&mut self, pages: &RangeSet) {
        self.map.digests.remove(pages);
        self.stored_pages = self.stored_pages.union(pages);
    }

    /// Returns whether the page map is too full to store more changes to a pinned checkpoint.
    pub(super) fn is_map_full(&self) -> bool {
        self.map.is_full(self.store.capacity())
    }
}

/// Calls `upload` for all batches of `pages`, on up to this many `threads` including the calling
/// one, and returns the sum of the results. All threads stop soon after an error.
fn for_each_batch(
    pages: &RangeSet,
    threads: usize,
    upload: impl Fn(Batch) -> Uploaded + Sync,
) -> Uploaded {
    let tasks = pages.chunks(TASK_BYTES);
    let threads = threads.min(tasks.len());
    let remaining = Mutex::new(Some((0..).step_by(TASK_BYTES as usize).zip(tasks)));
    let next_task = || lock(&remaining).as_mut()?.next();
    let work = || -> Uploaded {
        let mut sent_bytes = 0;
        while let Some((start, task)) = next_task() {
            let offsets = (start..).step_by(BATCH_BYTES as usize);
            for (offset, pages) in offsets.zip(task.chunks(BATCH_BYTES)) {
                let sent = upload(Batch { pages, offset });
                sent_bytes += sent.inspect_err(|_| *lock(&remaining) = None)?;
            }
        }
        Ok(sent_bytes)
    };
    std::thread::scope(|scope| {
        // This thread works too, so it needs no other that fails to start.
        let spawn = |_| {
            let builder = std::thread::Builder::new().name("plurix-upload".to_owned());
            builder.spawn_scoped(scope, work).ok()
        };
        let others = Vec::from_iter((1..threads).filter_map(spawn));
        let own = work();
        let others = others.into_iter().map(|thread| {
            let result = thread.join();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        std::iter::once(own).chain(others).sum()
    })
}
