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

use plurix::checkpoint::MemoryBudget;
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
    /// are only secured during it, by a copy-on-write fork or in a buffer, and uploaded afterwards.
    /// `expected_stations` is the number of stations that have last run the program's threads. Each
    /// station uploads the pages that it caches as its own *shard*.
    pub(super) fn upload(&mut self, expected_stations: usize) -> Uploaded {
        // While the program runs, do as much as possible to shorten the pause.
        let mut ticket = self.store.begin(expected_stations as u16);
        let start = Instant::now();
        if let Some(tracker) = &mut self.tracker {
            tracker.survey_files();
        }
        let precopied = if self.is_blocking() || expected_stations > 1 {
            Precopied::default()
        } else {
            self.precopy()?
        };
        let flags = self.read_mapping_flags()?;
        let budget = self.budget();
        let buffer_limit = self.buffer_limit(budget);
        let buffer = self.allocate_buffer(buffer_limit, budget);

        // During the pause, capture the state, and secure the contents of all dirty pages.
        let paused_at = Instant::now();
        let mut state = self.capture(flags)?;
        let pages_by_node = self.tracer.call(|tree, _| Ok(tree.pages_by_node()))?;
        let shards = pages_by_node.len().max(1);
        if shards != expected_stations {
            // The program has spread to other stations or left them meanwhile. Beginning again with
            // the right number of shards discards the pre-copied pages, so they count as modified.
            ticket = self.store.begin(shards as u16);
            self.store_again(&precopied.pages);
        }
        let (index, dirty) = self.tracker()?.scan()?;
        self.tracker()?.mark_clean(&dirty);
        let remote = self.begin_shards(ticket, &pages_by_node, &dirty)?;
        // A fork needs memory for page tables, and a shortage may have failed the last attempt.
        let can_fork = !self.has_failed && buffer_limit > index.pages.len() / BYTES_PER_TABLE_BYTE;
        let fork_threshold = can_fork.then_some(FORK_BYTES_MIN);
        let (snapshot, unforked) = self.fork(dirty.difference(&remote.pages), fork_threshold)?;
        state.index = index;
        let copied = self.end_pause(&unforked, buffer, buffer_limit);
        let pause = paused_at.elapsed();

        // After the pause, upload the copies. An error stays in `sent` until `end_snapshots` has
        // freed them.
        let sent = copied.and_then(|(sent_in_pause, buffered)| {
            Ok(sent_in_pause + self.send_copies(&buffered, &snapshot, &remote, budget)?)
        });
        let forked = snapshot.pages().len();
        let uploaded = precopied.sent_bytes + self.end_snapshots(snapshot, shards - 1, sent)?;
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
        let room = if self.has_failed {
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
        let expected = shared_bytes.max(self.buffered_bytes) * 9 / 8;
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
    /// `sent` is the outcome of this station's upload; the snapshots are freed even if it is an
    /// error. Returns the bytes that all stations have uploaded.
    fn end_snapshots(
        &mut self,
        snapshot: Arc<Snapshot>,
        other_nodes: usize,
        sent: Uploaded,
    ) -> Uploaded {
        // Free the forks before waiting, because nothing limits their memory during the wait.
        let discarded = self.tracer.call(move |tree, _| {
            snapshot.discard(tree);
            Ok(())
        });
        let total = sent.and_then(|sent| Ok(sent + self.await_shards(other_nodes)?));
        let ended = self.tracer.call(|tree, _| tree.end_remote_snapshot());
        // The loss of a station also ends the program. Report that cause, and not the `Gone` that
        // follows from it.
        if total.is_err() && matches!(ended, Err(Error::Gone)) {
            return total;
        }
        discarded?;
        ended?;
        total
    }

    /// Measures how much memory the copies of a checkpoint may use now.
    fn budget(&self) -> MemoryBudget {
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
        let budget = self.budget();
        // The memory for copies of pages. The last checkpoint may have failed for lack of it.
        let room = if self.has_failed { 0 } else { budget.bytes };
        let mut precopied = Precopied::default();
        let mut previous = RangeSet::default();
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let mut dirty = self.tracker()?.scan_running()?;
            if dirty.len() < room {
                // The copies fit into memory, so skip the processes that the pause will fork.
                dirty = self.tracker()?.without_forkable(&dirty, FORK_BYTES_MIN);
            }
            // Stop if little is left, or if the program has rewritten most of the previous round.
            if dirty.len() < PRECOPY_BYTES_MIN
                || dirty.intersection(&previous).len() > previous.len() / 2
            {
                if dirty.len() < room {
                    // The pause will copy about this much, so size its buffer accordingly.
                    self.buffered_bytes = self.buffered_bytes.max(dirty.len());
                }
                break;
            }

            // Give the program time to rewrite its hot pages, which the round then skips.
            std::thread::sleep(PRECOPY_DELAY);
            precopied.sent_bytes += self.precopy_round(&dirty)?;
            precopied.pages = precopied.pages.union(&dirty);
            previous = dirty;
        }
        Ok(precopied)
    }

    /// Uploads `dirty` pages while the program runs, and marks them as clean, so that the
    /// checkpoint's pause need not copy them. Skips the pages that the program has written again
    /// since they were found, because those must be copied later anyway. Returns the bytes sent.
    fn precopy_round(&mut self, dirty: &RangeSet) -> Uploaded {
        let mut sent = 0;
        let mut copied = RangeSet::default();
        for batch in dirty.chunks(BATCH_BYTES) {
            let pages = self.tracker()?.without_written(&batch);
            let mut bytes = vec![0; pages.len() as usize];
            let unreadable = self.tracker()?.read(&pages, &mut bytes)?;
            sent += self.send(&pages, bytes.into())?;
            // Pages that could not be read stay dirty, so that they are read again.
            copied.extend(pages.difference(&unreadable).iter());
        }
        self.tracker()?.mark_clean(&copied);
        Ok(sent)
    }

    /// Secures the contents of the paused program's `pages`: copies up to `limit` bytes to `buffer`
    /// for a later upload, and uploads the rest now. Then resumes the program, unless it must stay
    /// paused for the whole checkpoint. Returns the number of uploaded bytes, and the copies.
    fn end_pause(
        &mut self,
        pages: &RangeSet,
        mut buffer: Vec<u8>,
        limit: u64,
    ) -> Result<(u64, Buffered), CheckpointError> {
        let to_buffer = if limit > 0 {
            pages.chunks(limit).into_iter().next().unwrap_or_default()
        } else {
            RangeSet::default()
        };
        self.buffered_bytes = to_buffer.len();
        if (buffer.len() as u64) < to_buffer.len() {
            // The preallocated buffer is too small. Free it first, because there may not be memory
            // for both.
            drop(buffer);
            buffer = resident_buffer(to_buffer.len() as usize);
        }
        buffer.truncate(to_buffer.len() as usize);
        read_in_parallel(self.tracker()?, &to_buffer, &mut buffer)?;

        let mut sent = 0;
        for batch in pages.difference(&to_buffer).chunks(BATCH_BYTES) {
            let mut bytes = vec![0; batch.len() as usize];
            self.tracker()?.read(&batch, &mut bytes)?;
            sent += self.send(&batch, bytes.into())?;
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
        Ok((sent, buffered))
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
        memory_throttle::during(&tracer, discard, budget, send)?
    }

    /// Uploads the pages that were `buffered` during a checkpoint's pause, and frees the buffer.
    /// Returns the number of sent bytes. Fails if another thread empties the buffer meanwhile,
    /// which happens when memory runs out.
    fn send_buffer(&mut self, buffered: &Buffered) -> Uploaded {
        let discarded = || Error::Unsupported("has left no memory for a checkpoint".to_owned());
        let mut sent = 0;
        let offsets = (0..).step_by(BATCH_BYTES as usize);
        for (batch, offset) in buffered.pages.chunks(BATCH_BYTES).into_iter().zip(offsets) {
            let range = offset..offset + batch.len() as usize;
            // Lock for one batch only, so that the other thread need not wait for the upload.
            let bytes = lock(&buffered.contents).get(range).map(<[u8]>::to_vec);
            sent += self.send(&batch, bytes.ok_or_else(discarded)?.into())?;
        }
        *lock(&buffered.contents) = Vec::new();
        Ok(sent)
    }

    /// Uploads the pages of the copy-on-write forks in `snapshot`, and returns the number of sent
    /// bytes. The forks release each part as soon as it has been sent, so that their copies are
    /// freed, and the program's later writes to that part cause no more.
    fn send_snapshot(&mut self, snapshot: &Arc<Snapshot>) -> Uploaded {
        let mut sent = 0;
        let mut released_end = 0;
        for part in snapshot.pages().chunks(RELEASE_BYTES) {
            for batch in part.chunks(BATCH_BYTES) {
                let mut bytes = vec![0; batch.len() as usize];
                snapshot.read(&batch, &mut bytes);
                sent += self.send(&batch, bytes.into())?;
            }
            let part_end = part.iter().last().map_or(0, |range| range.end);
            let snapshot = Arc::clone(snapshot);
            self.tracer
                .call(move |tree, _| snapshot.release(tree, released_end..part_end))?;
            released_end = part_end;
        }
        Ok(sent)
    }
}

/// Copies `pages` of the paused program to `buffer`, with up to four threads. This shortens the
/// pause, during which the program's cores are idle anyway.
fn read_in_parallel(tracker: &Tracker, pages: &RangeSet, buffer: &mut [u8]) -> Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(4) as u64);
    // The bytes per thread. A small share would not be worth a thread.
    let share = pages.len().div_ceil(cores).max(PRECOPY_BYTES_MIN);
    let share = share.next_multiple_of(PAGE_BYTES);
    let buffers = buffer.chunks_mut(share as usize);
    let mut parts = pages.chunks(share).into_iter().zip(buffers);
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
