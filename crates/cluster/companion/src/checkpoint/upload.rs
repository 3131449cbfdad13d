//! Moves the pages of one checkpoint from the program to the shard stores.
//!
//! ```text
//!   program   ───────────╴                      ╶──────────────────────────────────
//!   thread      pre-copy   capture, fork, buffer   upload the buffer and the snapshot
//! ```
//!
//! A process with many modified pages is forked. The other pages are copied to a buffer during the
//! pause. Pages that fit into neither are uploaded before the program continues.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix::checkpoint::{CheckpointTicket, MemoryBudget};
use plurix_checkpointer::{
    Error, MappingFlags, PAGE_BYTES, RangeSet, Result, Snapshot, Tracker, resident_buffer,
};
use tracing::debug;

use super::node_shards::RemotePages;
use super::{BATCH_BYTES, Checkpointer, memory_throttle};
use crate::error::CheckpointError;
use crate::lock;
use crate::process_stats::JobMemory;

/// Fewer dirty bytes than this are copied during the pause without trying to reduce them.
const PRECOPY_BYTES_MIN: u64 = 4 << 20;
/// Copying fewer bytes than this is not worth another thread.
const THREAD_BYTES_MIN: u64 = PRECOPY_BYTES_MIN;
const PRECOPY_ROUNDS_MAX: usize = 5;
/// Time that the program gets to reveal the pages that it writes constantly.
const PRECOPY_DELAY: Duration = Duration::from_millis(20);
/// Minimum number of dirty bytes for which a process is forked.
const FORK_BYTES_MIN: u64 = 16 << 20;
/// Number of uploaded bytes that a snapshot frees together.
const RELEASE_BYTES: u64 = 16 << 20;
/// A fork needs at most one byte of page tables for this many bytes of dense memory.
const BYTES_PER_TABLE_BYTE: u64 = 256;

/// A number of uploaded bytes.
type Uploaded = Result<u64, CheckpointError>;

/// The pages that were uploaded before the pause.
#[derive(Default)]
struct Precopied {
    /// Includes the pages that were skipped because the program kept writing to them.
    pages: RangeSet,
    sent_bytes: u64,
}

/// The pages that were copied during the pause.
struct Buffered {
    pages: RangeSet,
    /// Their concatenated contents. A shortage of memory empties the buffer.
    contents: Mutex<Vec<u8>>,
}

impl Checkpointer {
    /// Uploads and commits one checkpoint, and returns the number of uploaded bytes.
    ///
    /// To keep the program's pause short, modified pages are uploaded before it (*pre-copy*), or
    /// are only copied during it, and uploaded afterwards. The program's threads have last run on
    /// `expected_stations`, each of which uploads the pages that it caches.
    pub(super) fn upload_and_commit(&mut self, expected_stations: usize) -> Uploaded {
        // 1. While the program runs, do as much as possible to shorten the pause.
        let ticket = self.store.begin(expected_stations as u16);
        let start = Instant::now();
        if let Some(tracker) = &mut self.tracker {
            tracker.survey_files();
        }
        let precopied = if self.is_blocking() || expected_stations > 1 {
            Precopied::default()
        } else {
            self.precopy()?
        };
        let mapping_flags = self.read_mapping_flags()?;
        let budget = self.memory_budget();
        let buffer_limit = self.buffer_limit(budget);
        let buffer = self.allocate_buffer(buffer_limit, budget);

        // 2. Pause the program, and preserve its dirty pages: the `remote` ones in snapshots of the
        // stations' caches, and the others in copy-on-write forks or else in the buffer.
        let paused_at = Instant::now();
        let mut state = self.capture(mapping_flags)?;
        let pages_by_node = self.tracer.call(|tree, _| Ok(tree.pages_by_node()))?;
        let stations = pages_by_node.len().max(1);
        let ticket = if stations == expected_stations {
            ticket
        } else {
            self.begin_again(stations, &precopied)
        };
        let (index, dirty) = self.tracker()?.scan()?;
        self.tracker()?.mark_clean(&dirty);
        let remote = self.begin_shards(ticket, &pages_by_node, &dirty)?;
        let fork_threshold = self.fork_threshold(index.pages.len(), buffer_limit);
        let (snapshot, unforked) = self.fork(dirty.difference(&remote.pages), fork_threshold)?;
        state.index = index;
        let copy_result = self.copy_and_resume(&unforked, buffer, buffer_limit);
        let pause = paused_at.elapsed();

        // 3. Upload the copies, and commit. An error is returned only by `end_snapshots`, so that
        // the snapshots are freed in any case.
        let send_result = copy_result.and_then(|(sent_in_pause, buffered)| {
            Ok(sent_in_pause + self.send_copies(&buffered, &snapshot, &remote, budget)?)
        });
        let forked = snapshot.pages().len();
        let sent_since_pause = self.end_snapshots(snapshot, stations - 1, send_result)?;
        let uploaded = precopied.sent_bytes + sent_since_pause;
        self.commit(state)?;
        debug!(
            target: "plurix::jobs",
            number = self.store.count(),
            precopied = precopied.sent_bytes,
            copied = unforked.len(),
            forked,
            remote_bytes = remote.pages.len(),
            uploaded,
            ?pause,
            elapsed = ?start.elapsed(),
            "checkpoint"
        );
        Ok(uploaded)
    }

    /// Begins the checkpoint in progress again, because the number of `stations` that run the
    /// program has changed. That discards the `precopied` pages, so they must be uploaded again.
    fn begin_again(&mut self, stations: usize, precopied: &Precopied) -> CheckpointTicket {
        let ticket = self.store.begin(stations as u16);
        self.include_in_next_checkpoint(&precopied.pages);
        ticket
    }

    /// Returns the number of dirty bytes from which on a process is forked, or `None` if there may
    /// be too little memory to fork a program that has `program_bytes` of pages.
    fn fork_threshold(&self, program_bytes: u64, buffer_limit: u64) -> Option<u64> {
        let page_table_bytes = program_bytes / BYTES_PER_TABLE_BYTE;
        // The last upload may have failed for lack of memory.
        let can_fork = !self.has_last_upload_failed && buffer_limit > page_table_bytes;
        can_fork.then_some(FORK_BYTES_MIN)
    }

    /// Returns the flags of the mappings of each process that still exists, with its id.
    fn read_mapping_flags(&self) -> Result<Vec<(i32, MappingFlags)>> {
        let ids = self.tracer.call(|tree, _| Ok(tree.ids()))?;
        let read = |pid| Some((pid, MappingFlags::read(pid).ok()?));
        Ok(ids.into_iter().filter_map(read).collect())
    }

    /// Returns the maximum number of bytes of the program's pages to copy to a buffer while it is
    /// paused for a checkpoint: half of the memory `budget`, rounded down to whole pages.
    fn buffer_limit(&self, budget: MemoryBudget) -> u64 {
        if self.is_blocking() {
            // The program stays paused throughout the upload, so nothing needs to be copied.
            return 0;
        }
        // The last checkpoint may have failed for lack of memory, so use little this time.
        let room = if self.has_last_upload_failed {
            budget.bytes.min(FORK_BYTES_MIN)
        } else {
            budget.bytes
        };
        room / 2 / PAGE_BYTES * PAGE_BYTES
    }

    /// Allocates a buffer of the size that the pause probably needs, which saves the pause its page
    /// faults.
    fn allocate_buffer(&self, limit: u64, budget: MemoryBudget) -> Vec<u8> {
        let shared_bytes = self.tracker.as_ref().map_or(0, Tracker::shared_bytes);
        let expected = shared_bytes.max(self.expected_buffer_bytes) * 9 / 8;
        // The program is still running, and the memory is not watched yet.
        resident_buffer(expected.min(limit).min(budget.reserve / 2) as usize)
    }

    /// Forks each paused process that has at least `threshold_bytes` of the `dirty` pages, so that
    /// the fork preserves them by copy-on-write while the program continues. `None` disables
    /// forking. Returns the forks, and the dirty pages that they lack, which the caller must copy.
    fn fork(
        &mut self,
        dirty: RangeSet,
        threshold_bytes: Option<u64>,
    ) -> Result<(Arc<Snapshot>, RangeSet)> {
        // The tracker of modified pages moves to the tracer thread and back.
        let tracker = self.tracker.take().ok_or(Error::Gone)?;
        let (snapshot, unforked, tracker) = self.tracer.call(move |tree, _| {
            let snapshot = if let Some(threshold_bytes) = threshold_bytes {
                tracker.snapshot(tree, &dirty, threshold_bytes)
            } else {
                Snapshot::default()
            };
            let unforked = dirty.difference(snapshot.pages());
            Ok((Arc::new(snapshot), unforked, tracker))
        })?;
        self.tracker = Some(tracker);
        Ok((snapshot, unforked))
    }

    /// Frees the copy-on-write forks in `snapshot`, waits until the `other_nodes` stations have
    /// uploaded their parts of the checkpoint, and frees their snapshots too.
    ///
    /// `local_result` is the outcome of this station's upload. All errors are deferred until the
    /// snapshots are freed. Returns the bytes that all stations have uploaded.
    fn end_snapshots(
        &mut self,
        snapshot: Arc<Snapshot>,
        other_nodes: usize,
        local_result: Uploaded,
    ) -> Uploaded {
        // Free the forks before waiting, because nothing limits their memory during the wait.
        let free_local_result = self.tracer.call(move |tree, _| {
            snapshot.discard(tree);
            Ok(())
        });
        let upload_result =
            local_result.and_then(|local_bytes| Ok(local_bytes + self.await_shards(other_nodes)?));
        let free_remote_result = self.tracer.call(|tree, _| tree.end_remote_snapshot());

        // The loss of a station fails the upload, and also ends the program. Report the upload's
        // error then, because `Gone` is only its consequence.
        let has_program_ended = matches!(free_remote_result, Err(Error::Gone));
        if upload_result.is_err() && has_program_ended {
            return upload_result;
        }
        free_local_result?;
        free_remote_result?;
        upload_result
    }

    /// Measures how much memory the copies of a checkpoint may use now.
    fn memory_budget(&self) -> MemoryBudget {
        let memory = JobMemory::measure();
        MemoryBudget::measure(self.policy, memory.resident_bytes, memory.peak_bytes)
    }

    /// Returns the tracker of modified pages, which is missing only if the program has ended.
    pub(super) fn tracker(&mut self) -> Result<&mut Tracker> {
        self.tracker.as_mut().ok_or(Error::Gone)
    }

    /// Uploads dirty pages in rounds while the program runs, as a live migration does, so that few
    /// remain for the checkpoint's pause. Stops when further rounds would not help.
    fn precopy(&mut self) -> Result<Precopied, CheckpointError> {
        let budget = self.memory_budget();
        // The last upload may have failed for lack of memory, so count on none in that case.
        let spare_memory = if self.has_last_upload_failed {
            0
        } else {
            budget.bytes
        };
        let mut precopied = Precopied::default();
        let mut previous_round = RangeSet::default();
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let mut dirty = self.tracker()?.scan_running()?;
            if dirty.len() < spare_memory {
                // There is room for copy-on-write forks, which the pause makes of processes with
                // many dirty pages. Those processes need no upload in advance.
                dirty = self.tracker()?.without_forkable(&dirty, FORK_BYTES_MIN);
            }

            let is_little_left = dirty.len() < PRECOPY_BYTES_MIN;
            let was_mostly_rewritten =
                || dirty.intersection(&previous_round).len() > previous_round.len() / 2;
            if is_little_left || was_mostly_rewritten() {
                if dirty.len() < spare_memory {
                    // The pause will copy about this much, so size its buffer accordingly.
                    self.expected_buffer_bytes = self.expected_buffer_bytes.max(dirty.len());
                }
                break;
            }

            // Give the program time to rewrite its hot pages, which the round then skips.
            std::thread::sleep(PRECOPY_DELAY);
            precopied.sent_bytes += self.precopy_round(&dirty)?;
            precopied.pages = precopied.pages.union(&dirty);
            previous_round = dirty;
        }
        Ok(precopied)
    }

    /// Uploads `dirty` pages while the program runs, and marks them as clean, so that the
    /// checkpoint's pause need not copy them. Skips the pages that the program has written again
    /// since they were found, because those must be copied later anyway. Returns the bytes sent.
    fn precopy_round(&mut self, dirty: &RangeSet) -> Uploaded {
        let mut sent_bytes = 0;
        let mut copied = RangeSet::default();
        for batch in dirty.chunks(BATCH_BYTES) {
            let pages = self.tracker()?.without_written(&batch);
            let mut bytes = vec![0; pages.len() as usize];
            let unreadable = self.tracker()?.read(&pages, &mut bytes)?;
            sent_bytes += self.send(&pages, bytes.into())?;
            // Pages that could not be read stay dirty, so that they are read again.
            copied.extend(pages.difference(&unreadable).iter());
        }
        self.tracker()?.mark_clean(&copied);
        Ok(sent_bytes)
    }

    /// Copies up to `limit` bytes of the paused program's `pages` to `buffer` for a later upload,
    /// and uploads the rest now. Then resumes the program, unless it must stay paused for the whole
    /// checkpoint. Returns the number of uploaded bytes, and the copies.
    fn copy_and_resume(
        &mut self,
        pages: &RangeSet,
        mut buffer: Vec<u8>,
        limit: u64,
    ) -> Result<(u64, Buffered), CheckpointError> {
        let to_buffer = first_bytes(pages, limit);
        // The next checkpoint preallocates its buffer accordingly.
        self.expected_buffer_bytes = to_buffer.len();
        if (buffer.len() as u64) < to_buffer.len() {
            // The preallocated buffer is too small. Free it first, because there may not be memory
            // for both.
            drop(buffer);
            buffer = resident_buffer(to_buffer.len() as usize);
        }
        buffer.truncate(to_buffer.len() as usize);
        read_in_parallel(self.tracker()?, &to_buffer, &mut buffer)?;

        let mut sent_bytes = 0;
        for batch in pages.difference(&to_buffer).chunks(BATCH_BYTES) {
            let mut bytes = vec![0; batch.len() as usize];
            self.tracker()?.read(&batch, &mut bytes)?;
            sent_bytes += self.send(&batch, bytes.into())?;
        }

        let is_blocking = self.is_blocking();
        self.tracer.call(move |tree, _| {
            // If a process was killed meanwhile, the pages that were read may be incomplete.
            tree.check_paused()?;
            if is_blocking { Ok(()) } else { tree.resume() }
        })?;
        let buffered = Buffered {
            pages: to_buffer,
            contents: Mutex::new(buffer),
        };
        Ok((sent_bytes, buffered))
    }

    /// Uploads and frees the copies of pages that were made during a checkpoint's pause: this
    /// station's share of the `remote` pages of distributed threads, the `buffered` pages, and
    /// those in the forks of `snapshot`. Returns the number of sent bytes.
    fn send_copies(
        &mut self,
        buffered: &Buffered,
        snapshot: &Arc<Snapshot>,
        remote: &RemotePages,
        budget: MemoryBudget,
    ) -> Uploaded {
        let tracer = self.tracer.clone();
        let mut send = || {
            let sent = self.send_home_share(remote)? + self.send_buffer(buffered)?;
            Ok(sent + self.send_snapshot(snapshot)?)
        };
        // Small copies cannot exhaust the memory, so they need no monitoring.
        if snapshot.pages().len() + buffered.pages.len() < FORK_BYTES_MIN {
            return send();
        }

        // Pause the program while memory is short, and as a last resort discard the copies.
        let discard = || {
            snapshot.kill();
            *lock(&buffered.contents) = Vec::new();
        };
        memory_throttle::upload_with_memory_guard(&tracer, discard, budget, send)?
    }

    /// Uploads the pages that were `buffered` during a checkpoint's pause, and frees the buffer.
    /// Returns the number of sent bytes. Fails if another thread empties the buffer meanwhile,
    /// which happens when memory runs out.
    fn send_buffer(&mut self, buffered: &Buffered) -> Uploaded {
        let discarded = || Error::Unsupported("has left no memory for a checkpoint".to_owned());
        let mut sent_bytes = 0;
        let mut offset = 0;
        for batch in buffered.pages.chunks(BATCH_BYTES) {
            let range = offset..offset + batch.len() as usize;
            offset = range.end;
            // Lock for one batch only, so that the other thread need not wait for the upload.
            let bytes = lock(&buffered.contents).get(range).map(<[u8]>::to_vec);
            sent_bytes += self.send(&batch, bytes.ok_or_else(discarded)?.into())?;
        }
        *lock(&buffered.contents) = Vec::new();
        Ok(sent_bytes)
    }

    /// Uploads the pages of the copy-on-write forks in `snapshot`, and returns the number of sent
    /// bytes. The forks release each part as soon as it has been sent. That frees their memory, and
    /// the program's later writes to that part no longer copy pages.
    fn send_snapshot(&mut self, snapshot: &Arc<Snapshot>) -> Uploaded {
        let mut sent_bytes = 0;
        let mut released_end = 0;
        for part in snapshot.pages().chunks(RELEASE_BYTES) {
            for batch in part.chunks(BATCH_BYTES) {
                let mut bytes = vec![0; batch.len() as usize];
                snapshot.read(&batch, &mut bytes);
                sent_bytes += self.send(&batch, bytes.into())?;
            }
            let part_end = part.iter().last().map_or(0, |range| range.end);
            let snapshot = Arc::clone(snapshot);
            self.tracer
                .call(move |tree, _| snapshot.release(tree, released_end..part_end))?;
            released_end = part_end;
        }
        Ok(sent_bytes)
    }
}

/// Returns the lowest addresses in `pages`, up to `limit` bytes in total.
fn first_bytes(pages: &RangeSet, limit: u64) -> RangeSet {
    if limit == 0 {
        return RangeSet::default();
    }
    pages.chunks(limit).into_iter().next().unwrap_or_default()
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

    // The set of unreadable pages that `read` returns is not needed here.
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
