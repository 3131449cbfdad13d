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
    /// Uploads and commits a checkpoint of a program that probably runs on this many `nodes`.
    pub(super) fn upload(&mut self, nodes: usize) -> Uploaded {
        // While the program runs, do as much as possible to shorten the pause.
        let mut ticket = self.store.begin(nodes as u16);
        let start = Instant::now();
        if let Some(tracker) = &mut self.tracker {
            tracker.survey_files();
        }
        let precopied = if self.is_blocking() || nodes > 1 {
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
        if shards != nodes {
            // The threads have been distributed or gathered meanwhile, so start the upload again.
            ticket = self.store.begin(shards as u16);
            self.store_again(&precopied.pages);
        }
        let (index, dirty) = self.tracker()?.scan()?;
        self.tracker()?.mark_clean(&dirty);
        let remote = self.begin_shards(ticket, &pages_by_node, &dirty)?;
        let can_fork = !self.has_failed && buffer_limit > index.pages.len() / BYTES_PER_TABLE_BYTE;
        let (snapshot, unforked) = self.fork(dirty.difference(&remote.pages), can_fork)?;
        state.index = index;
        let copied = self.end_pause(&unforked, buffer, buffer_limit);
        let pause = paused_at.elapsed();

        // After the pause, upload the copies. They must be freed even if something has failed.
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

    /// Returns the maximum number of bytes to copy during the pause, in whole pages.
    fn buffer_limit(&self, budget: MemoryBudget) -> u64 {
        if self.is_blocking() {
            return 0;
        }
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

    /// If it `can_fork`, forks the paused processes that have many of the `dirty` pages. Returns
    /// the forks, and the dirty pages that they lack.
    fn fork(&mut self, dirty: RangeSet, can_fork: bool) -> Result<(Arc<Snapshot>, RangeSet)> {
        let tracker = self.tracker.take().ok_or(Error::Gone)?;
        let (snapshot, unforked, tracker) = self.tracer.call(move |tree, _| {
            let snapshot = if can_fork {
                tracker.snapshot(tree, &dirty, FORK_BYTES_MIN)
            } else {
                Snapshot::default()
            };
            let unforked = dirty.difference(snapshot.pages());
            Ok((Arc::new(snapshot), unforked, tracker))
        })?;
        self.tracker = Some(tracker);
        Ok((snapshot, unforked))
    }

    /// Frees the forks, waits for the shards of the `other_nodes`, and frees their snapshots too.
    /// `sent` is the outcome of this station's upload. Returns the total of all stations.
    fn end_snapshots(
        &mut self,
        snapshot: Arc<Snapshot>,
        other_nodes: usize,
        sent: Uploaded,
    ) -> Uploaded {
        // Nothing limits the memory of the forks while the other stations finish their uploads.
        let discarded = self.tracer.call(move |tree, _| {
            snapshot.discard(tree);
            Ok(())
        });
        let total = sent.and_then(|sent| Ok(sent + self.await_shards(other_nodes)?));
        let ended = self.tracer.call(|tree, _| tree.end_remote_snapshot());
        // The loss of a node ends the program, and must be reported instead of that end.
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

    /// Uploads dirty pages in rounds while the program runs, as a live migration does. Leaves out
    /// the pages of processes that will be forked, if they fit into the memory budget.
    fn precopy(&mut self) -> Result<Precopied, CheckpointError> {
        let budget = self.budget();
        let room = if self.has_failed { 0 } else { budget.bytes };
        let mut precopied = Precopied::default();
        let mut previous = RangeSet::default();
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let mut dirty = self.tracker()?.scan_running()?;
            if dirty.len() < room {
                dirty = self.tracker()?.without_forkable(&dirty, FORK_BYTES_MIN);
            }
            // Stop if the program writes to the same pages faster than they are copied.
            if dirty.len() < PRECOPY_BYTES_MIN
                || dirty.intersection(&previous).len() > previous.len() / 2
            {
                if dirty.len() < room {
                    // The pause will have to copy about this much.
                    self.buffered_bytes = self.buffered_bytes.max(dirty.len());
                }
                break;
            }
            std::thread::sleep(PRECOPY_DELAY);
            precopied.sent_bytes += self.precopy_round(&dirty)?;
            precopied.pages = precopied.pages.union(&dirty);
            previous = dirty;
        }
        Ok(precopied)
    }

    /// Uploads the `dirty` pages that the running program has not written again, and marks them as
    /// clean.
    fn precopy_round(&mut self, dirty: &RangeSet) -> Uploaded {
        let mut sent = 0;
        let mut copied = RangeSet::default();
        for batch in dirty.chunks(BATCH_BYTES) {
            let pages = self.tracker()?.without_written(&batch);
            let mut bytes = vec![0; pages.len() as usize];
            let unreadable = self.tracker()?.read(&pages, &mut bytes)?;
            sent += self.send(&pages, bytes.into())?;
            copied.extend(pages.difference(&unreadable).iter());
        }
        self.tracker()?.mark_clean(&copied);
        Ok(sent)
    }

    /// Copies up to `limit` bytes of `pages` to `buffer`, uploads the others, and resumes the
    /// program unless the checkpoint blocks. Returns the number of uploaded bytes, and the copies.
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
            // The budget does not cover both buffers.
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
            tree.check_paused()?;
            if is_blocking { Ok(()) } else { tree.resume() }
        })?;
        let buffered = Buffered {
            pages: to_buffer,
            contents: Mutex::new(buffer),
        };
        Ok((sent, buffered))
    }

    /// Uploads and frees this station's share of the `remote` pages, the `buffered` pages, and
    /// those of `snapshot`. The program is throttled if large copies make memory short.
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
        if snapshot.pages().len() + buffered.pages.len() < FORK_BYTES_MIN {
            return send();
        }
        let discard = || {
            snapshot.kill();
            *lock(&buffered.contents) = Vec::new();
        };
        memory_throttle::during(&tracer, discard, budget, send)?
    }

    /// Uploads and frees the `buffered` pages. Fails if their contents are discarded meanwhile.
    fn send_buffer(&mut self, buffered: &Buffered) -> Uploaded {
        let discarded = || Error::Unsupported("has left no memory for a checkpoint".to_owned());
        let mut sent = 0;
        let offsets = (0..).step_by(BATCH_BYTES as usize);
        for (batch, offset) in buffered.pages.chunks(BATCH_BYTES).into_iter().zip(offsets) {
            let range = offset..offset + batch.len() as usize;
            let bytes = lock(&buffered.contents).get(range).map(<[u8]>::to_vec);
            sent += self.send(&batch, bytes.ok_or_else(discarded)?.into())?;
        }
        *lock(&buffered.contents) = Vec::new();
        Ok(sent)
    }

    /// Uploads the pages of the forks, and frees each part as soon as it has been sent.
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

/// Copies `pages` of the paused program, using the cores that it has vacated.
fn read_in_parallel(tracker: &Tracker, pages: &RangeSet, buffer: &mut [u8]) -> Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, |it| it.get().min(4) as u64);
    let share = pages.len().div_ceil(cores).max(PRECOPY_BYTES_MIN);
    let share = share.next_multiple_of(PAGE_BYTES);
    let buffers = buffer.chunks_mut(share as usize);
    let mut parts = pages.chunks(share).into_iter().zip(buffers);
    let read = |(pages, buffer): (RangeSet, &mut [u8])| tracker.read(&pages, buffer).map(drop);
    std::thread::scope(|scope| {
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
