//! Moves the pages of one checkpoint from the program to the shard stores.
//!
//! ```text
//!   program   ───────────╴                      ╶──────────────────────────────────
//!   thread      pre-copy   capture, fork, buffer   upload the buffer and the snapshot
//! ```
//!
//! *Dirty* pages are those that the program has modified since the previous checkpoint, as the
//! *tracker* reports them. *Pre-copy* uploads some of them before the pause. During the pause, a
//! process with many dirty pages is forked, and the other pages are copied to a buffer. Pages that
//! fit into neither are uploaded before the program continues.
//!
//! - A *blocking* checkpoint keeps the program paused for the whole upload.
//! - A *station* is a compute node's process. If the program's threads run on several, each caches
//!   some pages, and uploads them itself. A *ticket* identifies the checkpoint for those uploads.
//! - The memory *budget* has the room for copies (`bytes`), and a safety `reserve` against an OOM
//!   kill. `last_upload` derives limits and estimates from it and from the previous checkpoint.
//! - Sets of pages are sets of addresses, so their `len` is in bytes.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix::checkpoint::{CheckpointTicket, MemoryBudget};
use plurix_checkpointer::{
    Error, MappingFlags, PageIndex, RangeSet, Result, Snapshot, Tracker, resident_buffer,
};
use tracing::debug;

use super::last_upload::FORK_BYTES_MIN;
use super::node_shards::RemotePages;
use super::page_copies::{Buffered, Snapshots};
use super::page_writer::Batch;
use super::state::State;
use super::{Checkpointer, Uploaded};
use crate::error::CheckpointError;
use crate::lock;
use crate::process_stats::JobMemory;

/// Fewer dirty bytes than this are copied during the pause without trying to reduce them.
const PRECOPY_BYTES_MIN: u64 = 4 << 20;
const PRECOPY_ROUNDS_MAX: usize = 5;
/// Time that the program gets to reveal the pages that it writes constantly.
const PRECOPY_DELAY: Duration = Duration::from_millis(20);

/// A checkpoint whose program pages have been uploaded, and which remains to be committed.
pub(super) struct Upload {
    pub(super) state: State,
    pub(super) summary: Summary,
}

/// How the pages of a checkpoint were uploaded, in bytes.
pub(super) struct Summary {
    precopied: u64,
    copied: u64,
    forked: u64,
    remote_bytes: u64,
    /// The total, without the pages whose contents were stored already.
    pub(super) uploaded: u64,
    /// Number of stations that have uploaded pages.
    pub(super) stations: usize,
    pause: Duration,
    start: Instant,
}

impl Summary {
    /// Logs the commit of the checkpoint with this `number`.
    pub(super) fn log(&self, number: u64) {
        debug!(
            target: "plurix::jobs",
            number,
            precopied = self.precopied,
            copied = self.copied,
            forked = self.forked,
            remote_bytes = self.remote_bytes,
            uploaded = self.uploaded,
            pause = ?self.pause,
            elapsed = ?self.start.elapsed(),
            "checkpoint"
        );
    }
}

/// The dirty pages that no snapshot preserves, after the pause has dealt with them.
struct Copied {
    buffered: Buffered,
    /// Number of bytes that were uploaded during the pause, because the buffer was full.
    sent_bytes: u64,
}

impl Checkpointer {
    /// Begins a checkpoint, and uploads the program's pages. Adds those to `self.uncommitted`, also
    /// if it fails.
    ///
    /// To keep the program's pause short, modified pages are uploaded before it (*pre-copy*), or
    /// are only copied during it, and uploaded afterwards. `expected_stations` is the number of
    /// stations on which the program's threads have last run. Each uploads the pages it caches.
    /// `expected_bytes` estimates the size of the checkpoint.
    pub(super) fn upload(
        &mut self,
        expected_stations: usize,
        expected_bytes: u64,
    ) -> Result<Upload, CheckpointError> {
        // 1. While the program runs, do as much as possible to shorten the pause.
        let mut ticket = self.writer.begin(expected_stations, expected_bytes);
        let start = Instant::now();
        let precopied = self.survey_files_and_precopy(expected_stations)?;
        let mapping_flags = self.read_mapping_flags()?;
        let budget = self.memory_budget();
        let buffer_limit = self.buffer_limit(budget);
        let buffer = self.preallocate_buffer(budget, buffer_limit);

        // 2. Pause the program, and preserve its dirty pages in snapshots, or else in the buffer.
        let paused_at = Instant::now();
        let mut state = self.pause_and_capture(mapping_flags)?;
        let pages_by_node = self.tracer.call(|tree, _| Ok(tree.pages_by_node()))?;
        // The list is empty unless the threads are distributed.
        let stations = pages_by_node.len().max(1);
        if stations != expected_stations {
            // The threads have moved meanwhile, but the checkpoint expects one upload per station.
            ticket = self.begin_again(stations, expected_bytes);
        }
        let (index, snapshots, to_copy) =
            self.snapshot_dirty_pages(ticket, &pages_by_node, buffer_limit)?;
        state.index = index;
        let copy_result = self.copy_and_resume(&to_copy, buffer, buffer_limit);
        let pause = paused_at.elapsed();

        // 3. Upload the preserved pages.
        let forked = snapshots.forks.pages().len();
        let remote_bytes = snapshots.remote.pages.len();
        let sent_since_pause = self.upload_and_free(snapshots, copy_result, budget);
        if let Err(CheckpointError::Process(Error::Unsupported(_))) = sent_since_pause {
            self.last_upload.record_lost_copies();
        }
        let summary = Summary {
            precopied,
            copied: to_copy.len(),
            forked,
            remote_bytes,
            uploaded: precopied + sent_since_pause?,
            stations,
            pause,
            start,
        };
        Ok(Upload { state, summary })
    }

    /// Uploads the pages in `snapshots` and in the buffer, and returns the bytes that were sent
    /// since the start of the pause. Frees the snapshots even if the copying or the upload fails.
    fn upload_and_free(
        &mut self,
        snapshots: Snapshots,
        copy_result: Result<Copied, CheckpointError>,
        budget: MemoryBudget,
    ) -> Uploaded {
        let (writer, tracer) = (&mut self.writer, &self.tracer);
        let local_result = copy_result.and_then(|copied| {
            let sent_later =
                snapshots.send_with_buffer(&copied.buffered, budget, writer, tracer)?;
            Ok(copied.sent_bytes + sent_later)
        });
        snapshots.await_and_free(local_result, writer, tracer)
    }

    /// Does work in advance that would otherwise lengthen the pause: examines the program's files,
    /// and pre-copies dirty pages if possible. The program runs on `stations` stations. Returns the
    /// number of sent bytes.
    fn survey_files_and_precopy(&mut self, stations: usize) -> Uploaded {
        if let Some(tracker) = &mut self.tracker {
            tracker.survey_files();
        }
        // Pre-copy needs a program that keeps running, and has all its pages on this host.
        if self.is_blocking() || stations > 1 {
            Ok(0)
        } else {
            self.precopy()
        }
    }

    /// Begins the checkpoint in progress again, because the number of `stations` that run the
    /// program has changed. That discards the pre-copied pages, so they must be uploaded again.
    fn begin_again(&mut self, stations: usize, expected_bytes: u64) -> CheckpointTicket {
        let ticket = self.writer.begin(stations, expected_bytes);
        let precopied = std::mem::take(&mut self.uncommitted);
        self.include_in_next_checkpoint(&precopied);
        ticket
    }

    /// Returns the flags of the mappings of each process that still exists, with its id.
    fn read_mapping_flags(&self) -> Result<Vec<(i32, MappingFlags)>> {
        let ids = self.tracer.call(|tree, _| Ok(tree.ids()))?;
        let read = |pid| Some((pid, MappingFlags::read(pid).ok()?));
        Ok(ids.into_iter().filter_map(read).collect())
    }

    /// Returns the maximum number of bytes that the pause may copy to the buffer.
    fn buffer_limit(&self, budget: MemoryBudget) -> u64 {
        if self.is_blocking() {
            // The program stays paused throughout the upload, so nothing needs to be copied.
            0
        } else {
            self.last_upload.buffer_limit(budget)
        }
    }

    /// Allocates a buffer of the size that the pause probably needs, up to `limit` bytes, which
    /// saves the pause its page faults.
    fn preallocate_buffer(&self, budget: MemoryBudget, limit: u64) -> Vec<u8> {
        // Forks cannot preserve shared memory, so it needs the buffer. Add an eighth for growth.
        let shared_bytes = self.tracker.as_ref().map_or(0, Tracker::shared_bytes);
        let expected = shared_bytes.max(self.last_upload.expected_buffer_bytes) * 9 / 8;
        // Nothing watches the available memory yet, so take at most half of the safety reserve.
        let size = expected.min(limit).min(budget.reserve / 2);
        resident_buffer(size as usize)
    }

    /// Finds the dirty pages of the paused program, marks them as clean, and preserves as many as
    /// possible in snapshots. `pages_by_node` has the pages that each station owns if the program's
    /// threads are distributed, and `ticket` lets those stations upload to this checkpoint. Forks
    /// are used only if their page tables would take less memory than `buffer_limit`.
    ///
    /// Returns the index of all the program's pages, the snapshots, and the dirty pages that they
    /// lack, which the caller must copy.
    fn snapshot_dirty_pages(
        &mut self,
        ticket: CheckpointTicket,
        pages_by_node: &[RangeSet],
        buffer_limit: u64,
    ) -> Result<(PageIndex, Snapshots, RangeSet)> {
        let (index, dirty) = self.tracker()?.scan()?;
        self.tracker()?.mark_clean(&dirty);
        self.uncommitted = self.uncommitted.union(&dirty);

        // Pages that the stations cache go into snapshots of those caches. `cached` has addresses
        // of the process, and adding `base` gives those in the checkpoint.
        let (cached, base) = self.tracker()?.remote(&dirty);
        let (writer, tracer) = (&mut self.writer, &self.tracer);
        let remote = RemotePages::snapshot(ticket, pages_by_node, &cached, base, writer, tracer)?;

        let local = dirty.difference(&remote.pages);
        let program_bytes = index.pages.len();
        let (forks, unforked) = self.fork_if_affordable(local, program_bytes, buffer_limit)?;
        Ok((index, Snapshots { remote, forks }, unforked))
    }

    /// Makes copy-on-write forks of the processes that have many of the `dirty` pages, if there is
    /// memory to fork a program of `program_bytes`. Also returns the pages that the forks lack.
    fn fork_if_affordable(
        &mut self,
        dirty: RangeSet,
        program_bytes: u64,
        buffer_limit: u64,
    ) -> Result<(Arc<Snapshot>, RangeSet)> {
        // A blocking checkpoint has a `buffer_limit` of zero, and so never forks.
        let can_fork = self.last_upload.allows_fork(program_bytes, buffer_limit);
        self.call_with_tracker(move |tree, _, tracker| {
            let tracker = tracker.as_ref().ok_or(Error::Gone)?;
            let forks = if can_fork {
                tracker.snapshot(tree, &dirty, FORK_BYTES_MIN)
            } else {
                Snapshot::default()
            };
            let unforked = dirty.difference(forks.pages());
            Ok((Arc::new(forks), unforked))
        })
    }

    /// Measures how much memory the copies of a checkpoint may use now.
    fn memory_budget(&self) -> MemoryBudget {
        let memory = JobMemory::measure();
        MemoryBudget::measure(self.policy, memory.resident_bytes, memory.peak_bytes)
    }

    /// Returns the tracker of modified pages, which is missing only if the program has ended.
    fn tracker(&mut self) -> Result<&mut Tracker> {
        self.tracker.as_mut().ok_or(Error::Gone)
    }

    /// Uploads dirty pages in rounds while the program runs, as a live migration does, so that few
    /// remain for the checkpoint's pause. Stops when further rounds would not help, and then raises
    /// the estimate of the buffer's size to the pages that remain, if those fit into memory.
    fn precopy(&mut self) -> Uploaded {
        let budget = self.memory_budget();
        let spare_memory = self.last_upload.spare_bytes(budget);
        let mut sent_bytes = 0;
        let mut previous_round = RangeSet::default();
        for _ in 0..PRECOPY_ROUNDS_MAX {
            let dirty = self.scan_for_precopy(spare_memory)?;
            if !is_worth_another_round(&dirty, &previous_round) {
                self.expect_in_buffer(dirty.len(), spare_memory);
                break;
            }

            // Give the program time to rewrite its hot pages, which the round then skips.
            std::thread::sleep(PRECOPY_DELAY);
            self.uncommitted = self.uncommitted.union(&dirty);
            sent_bytes += self.precopy_round(&dirty)?;
            previous_round = dirty;
        }
        Ok(sent_bytes)
    }

    /// Returns the dirty pages of the running program that pre-copy should upload. If all dirty
    /// pages fit into `spare_memory`, omits those of the processes that the pause will fork.
    fn scan_for_precopy(&mut self, spare_memory: u64) -> Result<RangeSet, CheckpointError> {
        let dirty = self.tracker()?.scan_running()?;
        if dirty.len() < spare_memory {
            Ok(self.tracker()?.without_forkable(&dirty, FORK_BYTES_MIN))
        } else {
            Ok(dirty)
        }
    }

    /// Raises the estimate of the buffer's size to the `remaining_bytes` that pre-copy leaves for
    /// the pause to copy, unless those do not fit into `spare_memory`.
    fn expect_in_buffer(&mut self, remaining_bytes: u64, spare_memory: u64) {
        if remaining_bytes < spare_memory {
            let expected = &mut self.last_upload.expected_buffer_bytes;
            *expected = remaining_bytes.max(*expected);
        }
    }

    /// Uploads `dirty` pages while the program runs, and marks them as clean, so that the
    /// checkpoint's pause need not copy them. Skips the pages that the program has written again
    /// since they were found, because those must be copied later anyway. Returns the bytes sent.
    fn precopy_round(&mut self, dirty: &RangeSet) -> Uploaded {
        let tracker = self.tracker.as_ref().ok_or(Error::Gone)?;
        let copied = Mutex::new(Vec::new());
        let sent_bytes = self.writer.send_from(dirty, |batch| {
            let pages = tracker.without_written(&batch.pages);
            let mut bytes = vec![0; pages.len() as usize];
            let unreadable = tracker.read(&pages, &mut bytes)?;
            // Pages that could not be read stay dirty, so that they are read again.
            lock(&copied).extend(pages.difference(&unreadable).iter());
            Ok((pages, bytes))
        })?;
        let mut copied = std::mem::take(&mut *lock(&copied));
        // A `RangeSet` is built fastest from ascending ranges.
        copied.sort_unstable_by_key(|range| range.start);
        // If the program has written a page since the scan, the next scan makes it dirty again.
        self.tracker()?.mark_clean(&copied.into_iter().collect());
        Ok(sent_bytes)
    }

    /// Copies up to `limit` bytes of the paused program's `pages` to `buffer` for a later upload,
    /// and uploads the rest now. Then resumes the program, unless it must stay paused for the whole
    /// checkpoint.
    fn copy_and_resume(
        &mut self,
        pages: &RangeSet,
        buffer: Vec<u8>,
        limit: u64,
    ) -> Result<Copied, CheckpointError> {
        let to_buffer = first_bytes(pages, limit);
        // The next checkpoint preallocates its buffer accordingly.
        self.last_upload.expected_buffer_bytes = to_buffer.len();
        let buffered = Buffered::copy(self.tracker()?, to_buffer, buffer)?;
        let sent_bytes = self.send_while_paused(&pages.difference(&buffered.pages))?;
        self.resume_unless_blocking()?;
        Ok(Copied {
            buffered,
            sent_bytes,
        })
    }

    /// Uploads `pages` directly from the paused program.
    fn send_while_paused(&mut self, pages: &RangeSet) -> Uploaded {
        let tracker = self.tracker.as_ref().ok_or(Error::Gone)?;
        self.writer.send_from(pages, |Batch { pages, .. }| {
            let mut bytes = vec![0; pages.len() as usize];
            tracker.read(&pages, &mut bytes)?;
            Ok((pages, bytes))
        })
    }

    /// Verifies that the program is still paused, and resumes it unless the checkpoint is blocking.
    fn resume_unless_blocking(&self) -> Result<()> {
        let is_blocking = self.is_blocking();
        self.tracer.call(move |tree, _| {
            // If a process was killed meanwhile, the pages that were read may be incomplete.
            tree.check_paused()?;
            if is_blocking { Ok(()) } else { tree.resume() }
        })?;
        if !is_blocking {
            self.tracer.pause_clock().stop();
        }
        Ok(())
    }
}

/// Returns whether pre-copy should upload the `dirty` pages, after those of the `previous_round`.
fn is_worth_another_round(dirty: &RangeSet, previous_round: &RangeSet) -> bool {
    if dirty.len() < PRECOPY_BYTES_MIN {
        return false;
    }
    // Another round is futile if the program has dirtied most of the previous one again.
    let rewritten_bytes = dirty.intersection(previous_round).len();
    rewritten_bytes <= previous_round.len() / 2
}

/// Returns the lowest addresses in `pages`, up to `limit` bytes in total.
fn first_bytes(pages: &RangeSet, limit: u64) -> RangeSet {
    if limit == 0 {
        return RangeSet::default();
    }
    pages.chunks(limit).into_iter().next().unwrap_or_default()
}
