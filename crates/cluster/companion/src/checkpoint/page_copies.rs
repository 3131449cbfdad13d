//! The copies of the program's modified pages that a checkpoint makes while the program is paused,
//! and uploads while it runs again.
//!
//! A page is in one of three places: in a *buffer*, in a copy-on-write *fork* of its process, or,
//! if the program's threads are distributed, in a snapshot of a station's cache (a *remote* page).
//!
//! A *station* is a compute node's process. The *tracker* finds and reads the program's modified
//! pages. Sets of pages are sets of addresses, so their `len` is in bytes.

use std::sync::{Arc, PoisonError, RwLock};

use plurix::checkpoint::MemoryBudget;
use plurix_checkpointer::{
    Error, PAGE_BYTES, RangeSet, Result, Snapshot, Tracker, resident_buffer,
};

use super::last_upload::FORK_BYTES_MIN;
use super::node_shards::RemotePages;
use super::page_writer::{Batch, PageWriter};
use super::{Uploaded, memory_throttle};
use crate::tracer_thread::TracerThread;

/// Copying fewer bytes than this is not worth another thread.
const THREAD_BYTES_MIN: u64 = 4 << 20;
/// Number of bytes that each thread uploads before the forks free them.
const RELEASE_BYTES: u64 = 16 << 20;

/// The pages that were copied to the buffer.
pub(super) struct Buffered {
    pub(super) pages: RangeSet,
    /// Their concatenated contents. A shortage of memory empties the buffer.
    contents: RwLock<Vec<u8>>,
}

impl Buffered {
    /// Copies `pages` of the paused program to the preallocated `buffer`, or to a new one if that
    /// is too small.
    pub(super) fn copy(tracker: &Tracker, pages: RangeSet, mut buffer: Vec<u8>) -> Result<Self> {
        let length = pages.len() as usize;
        if buffer.len() < length {
            // Free the old buffer first, because there may not be memory for both.
            drop(buffer);
            // The pages of this buffer are faulted in already, so the copy causes no page faults.
            buffer = resident_buffer(length);
        }
        buffer.truncate(length);
        read_in_parallel(tracker, &pages, &mut buffer)?;
        let contents = RwLock::new(buffer);
        Ok(Self { pages, contents })
    }

    /// Uploads the pages, frees the buffer, and returns the number of sent bytes. Fails if another
    /// thread frees the buffer meanwhile, which happens when memory runs out.
    fn send(&self, writer: &mut PageWriter) -> Uploaded {
        let discarded = || Error::Unsupported("has left no memory for a checkpoint".to_owned());
        let sent_bytes = writer.send_from(&self.pages, |Batch { pages, offset }| {
            let range = offset as usize..(offset + pages.len()) as usize;
            // Lock for one batch only, so that the other thread need not wait for the upload.
            let contents = self.contents.read().unwrap_or_else(PoisonError::into_inner);
            Ok((pages, contents.get(range).ok_or_else(discarded)?.to_vec()))
        })?;
        self.free();
        Ok(sent_bytes)
    }

    fn free(&self) {
        *self
            .contents
            .write()
            .unwrap_or_else(PoisonError::into_inner) = Vec::new();
    }
}

/// The pages that were preserved without copying them to the buffer.
pub(super) struct Snapshots {
    pub(super) remote: RemotePages,
    pub(super) forks: Arc<Snapshot>,
}

impl Snapshots {
    /// Uploads all copies that are on this station: its share of the remote pages, the `buffered`
    /// pages, and those in the forks. Returns the number of sent bytes.
    ///
    /// If the copies are large, the available memory is watched meanwhile, according to `budget`.
    pub(super) fn send_with_buffer(
        &self,
        buffered: &Buffered,
        budget: MemoryBudget,
        writer: &mut PageWriter,
        tracer: &TracerThread,
    ) -> Uploaded {
        let mut send_all = || -> Uploaded {
            let mut sent_bytes = self.remote.send_home_share(writer, tracer)?;
            sent_bytes += buffered.send(writer)?;
            sent_bytes += self.send_forks(writer, tracer)?;
            Ok(sent_bytes)
        };

        // Copies that are too small to be worth a fork cannot exhaust the memory either.
        let copied_bytes = self.forks.pages().len() + buffered.pages.len();
        if copied_bytes < FORK_BYTES_MIN {
            return send_all();
        }

        // Pause the program while memory is short, and as a last resort discard the copies.
        let discard = || {
            self.forks.kill();
            buffered.free();
        };
        // `?` returns an error of the monitoring, and leaves the result of `send_all`.
        memory_throttle::upload_with_memory_guard(tracer, discard, budget, send_all)?
    }

    /// Uploads the pages of the forks, and returns the number of sent bytes. The forks release each
    /// part as soon as it has been sent. That frees their memory, and the program's later writes to
    /// that part no longer copy pages.
    fn send_forks(&self, writer: &mut PageWriter, tracer: &TracerThread) -> Uploaded {
        let mut sent_bytes = 0;
        let mut released_end = 0;
        for part in self.forks.pages().chunks(RELEASE_BYTES * writer.threads()) {
            sent_bytes += writer.send_from(&part, |Batch { pages, .. }| {
                let mut bytes = vec![0; pages.len() as usize];
                self.forks.read(&pages, &mut bytes);
                Ok((pages, bytes))
            })?;
            let part_end = part.iter().last().map_or(0, |range| range.end);
            let forks = Arc::clone(&self.forks);
            tracer.call(move |tree, _| forks.release(tree, released_end..part_end))?;
            released_end = part_end;
        }
        Ok(sent_bytes)
    }

    /// Frees the forks, waits until the other stations have uploaded their remote pages, and frees
    /// the snapshots of the caches too. Returns the bytes that all stations have uploaded.
    ///
    /// `local_result` is the outcome of this station's upload. If that has failed, this does not
    /// wait. All errors are deferred until everything is freed.
    pub(super) fn await_and_free(
        self,
        local_result: Uploaded,
        writer: &mut PageWriter,
        tracer: &TracerThread,
    ) -> Uploaded {
        let Self { remote, forks } = self;
        // Free the forks before waiting, because nothing limits their memory during the wait.
        let free_forks_result = tracer.call(move |tree, _| {
            forks.discard(tree);
            Ok(())
        });
        let upload_result = local_result
            .and_then(|local_bytes| Ok(local_bytes + remote.await_shards(writer, tracer)?));
        let free_remote_result = tracer.call(|tree, _| tree.end_remote_snapshot());

        // The loss of a station fails the upload, and also ends the program. Report the upload's
        // error then, because `Gone` is only its consequence.
        let has_program_ended = matches!(free_remote_result, Err(Error::Gone));
        if upload_result.is_err() && has_program_ended {
            return upload_result;
        }
        free_forks_result?;
        free_remote_result?;
        upload_result
    }
}

/// Copies `pages` of the paused program to `buffer`, with up to four threads. This shortens the
/// pause, during which the program's cores are idle anyway.
fn read_in_parallel(tracker: &Tracker, pages: &RangeSet, buffer: &mut [u8]) -> Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(4) as u64);
    let bytes_per_thread = pages
        .len()
        .div_ceil(cores)
        .max(THREAD_BYTES_MIN)
        .next_multiple_of(PAGE_BYTES);
    let buffers = buffer.chunks_mut(bytes_per_thread as usize);
    let mut parts = pages.chunks(bytes_per_thread).into_iter().zip(buffers);

    // `tracker.read` fills unreadable pages with zeros, such as those beyond the end of a mapped
    // file. They are stored like that, so the set of them that it returns is dropped.
    let read = |(pages, buffer): (RangeSet, &mut [u8])| tracker.read(&pages, buffer).map(drop);
    std::thread::scope(|scope| {
        // This thread copies the first part itself.
        let first = parts.next();
        let threads: Vec<_> = parts.map(|part| scope.spawn(move || read(part))).collect();
        if let Some(part) = first {
            read(part)?;
        }
        for thread in threads {
            let result = thread.join();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    })
}
