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

use super::shards::shift_all;
use super::{BATCH_BYTES, Checkpointer, job_memory, throttle};
use crate::error::CheckpointError;
use crate::lock;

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

impl Checkpointer {
    /// Uploads and commits a checkpoint of a program that probably runs on this many `nodes`.
    pub(super) fn upload(&mut self, nodes: usize) -> Uploaded {
        let mut ticket = self.store.begin(nodes as u16);
        let (start, is_blocking) = (Instant::now(), self.is_blocking());
        self.tracker.iter_mut().for_each(Tracker::survey_files);
        let mut early = RangeSet::default();
        let precopied = match is_blocking || nodes > 1 {
            true => 0,
            false => self.precopy(&mut early)?,
        };
        let ids = self.main.call(|process, _| Ok(process.ids()))?.into_iter();
        let flags = Vec::from_iter(ids.filter_map(|it| Some((it, MappingFlags::read(it).ok()?))));
        let budget = self.budget();
        let room = if self.has_failed {
            budget.bytes.min(FORK_BYTES_MIN)
        } else {
            budget.bytes
        };
        let limit = u64::from(!is_blocking) * (room / 2 / PAGE_BYTES * PAGE_BYTES);
        let expected = self.tracker.as_ref().map_or(0, Tracker::shared_bytes);
        let expected = expected.max(self.buffered_bytes) * 9 / 8;
        // The program is still running, and the memory is not watched yet.
        let buffer = resident_buffer(expected.min(limit).min(budget.reserve / 2) as usize);

        let paused = Instant::now();
        let mut state = self.capture(flags)?;
        let owned = self.main.call(|process, _| Ok(process.pages_by_node()))?;
        let shards = owned.len().max(1);
        if shards != nodes {
            // The threads have been distributed or gathered meanwhile.
            ticket = self.store.begin(shards as u16);
            self.store_again(&early);
        }
        let (index, dirty) = self.tracker()?.scan()?;
        self.tracker()?.mark_clean(&dirty);
        let (remote, base) = self.tracker()?.remote(&dirty);
        let (dirty, remote_bytes) = (dirty.difference(&shift_all(&remote, base)), remote.len());
        let own_bytes = self.begin_shards(ticket, &owned, (&remote, base))?;
        let tracker = self.tracker.take().ok_or(Error::Gone)?;
        let can_fork = !self.has_failed && limit > index.pages.len() / BYTES_PER_TABLE_BYTE;
        let (rest, snapshot, tracker) = self.main.call(move |process, _| {
            let snapshot = can_fork.then(|| tracker.snapshot(process, &dirty, FORK_BYTES_MIN));
            let snapshot = Arc::new(snapshot.unwrap_or_default());
            Ok((dirty.difference(snapshot.pages()), snapshot, tracker))
        })?;
        (state.index, self.tracker) = (index, Some(tracker));
        let copied = self.end_pause(&rest, buffer, limit);
        let pause = paused.elapsed();

        let sent = copied.and_then(|(sent, pages, buffer)| {
            Ok(sent + self.send_copies((&pages, buffer), &snapshot, (base, own_bytes), budget)?)
        });
        let (copied, forked) = (rest.len(), snapshot.pages().len());
        // Nothing limits the memory of the fork while the other stations finish their uploads.
        let discarded = self.main.call(move |process, _| {
            snapshot.discard(process);
            Ok(())
        });
        let sent = sent.and_then(|it| Ok(it + self.await_shards(shards - 1)?));
        let ended = self.main.call(|process, _| process.end_remote_snapshot());
        // The loss of a node ends the job, and must be reported instead of that end.
        if !matches!((&ended, &sent), (Err(Error::Gone), Err(_))) {
            discarded.and(ended)?;
        }
        let uploaded = precopied + sent?;
        self.commit(state)?;
        let (number, elapsed) = (self.store.count(), start.elapsed());
        debug!(
            target: "plurix::jobs",
            number, precopied, copied, forked, remote_bytes, uploaded, ?pause, ?elapsed, "checkpoint"
        );
        Ok(uploaded)
    }

    fn budget(&self) -> MemoryBudget {
        let [resident, peak] = job_memory();
        MemoryBudget::measure(self.policy, resident, peak)
    }

    fn tracker(&mut self) -> Result<&mut Tracker> {
        self.tracker.as_mut().ok_or(Error::Gone)
    }

    /// Uploads dirty pages while the program runs, except those for which a snapshot has room.
    /// Adds them to `all`.
    fn precopy(&mut self, all: &mut RangeSet) -> Uploaded {
        let room = u64::from(!self.has_failed) * self.budget().bytes;
        let (mut sent, mut previous) = (0, RangeSet::default());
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
                    self.buffered_bytes = self.buffered_bytes.max(dirty.len());
                }
                break;
            }
            std::thread::sleep(PRECOPY_DELAY);
            let mut copied = RangeSet::default();
            for pages in dirty.chunks(BATCH_BYTES) {
                let pages = self.tracker()?.without_written(&pages);
                let mut bytes = vec![0; pages.len() as usize];
                let unreadable = self.tracker()?.read(&pages, &mut bytes)?;
                sent += self.send(&pages, bytes.into())?;
                copied.extend(pages.difference(&unreadable).iter());
            }
            self.tracker()?.mark_clean(&copied);
            *all = all.union(&dirty);
            previous = dirty;
        }
        Ok(sent)
    }

    /// Copies up to `limit` bytes of `pages` to `buffer`, uploads the others, and resumes the
    /// program. Returns the number of uploaded bytes, and the copied pages with their contents.
    fn end_pause(
        &mut self,
        pages: &RangeSet,
        mut buffer: Vec<u8>,
        limit: u64,
    ) -> Result<(u64, RangeSet, Vec<u8>), CheckpointError> {
        let buffered = (limit > 0).then(|| pages.chunks(limit).into_iter().next());
        let buffered = buffered.flatten().unwrap_or_default();
        self.buffered_bytes = buffered.len();
        if (buffer.len() as u64) < buffered.len() {
            drop(buffer);
            buffer = resident_buffer(buffered.len() as usize);
        }
        buffer.truncate(buffered.len() as usize);
        read_in_parallel(self.tracker()?, &buffered, &mut buffer)?;
        let mut sent = 0;
        for pages in pages.difference(&buffered).chunks(BATCH_BYTES) {
            let mut bytes = vec![0; pages.len() as usize];
            self.tracker()?.read(&pages, &mut bytes)?;
            sent += self.send(&pages, bytes.into())?;
        }
        let is_blocking = self.is_blocking();
        self.main.call(move |process, _| {
            process.check_paused()?;
            if is_blocking {
                Ok(())
            } else {
                process.resume()
            }
        })?;
        Ok((sent, buffered, buffer))
    }

    /// Uploads and frees the `remote` pages of node 0, the `buffered` pages, and those of
    /// `snapshot`.
    fn send_copies(
        &mut self,
        (buffered, buffer): (&RangeSet, Vec<u8>),
        snapshot: &Arc<Snapshot>,
        remote: (u64, u64),
        budget: MemoryBudget,
    ) -> Uploaded {
        let (main, buffer) = (self.main.clone(), Mutex::new(buffer));
        let mut send = || {
            let sent = self.send_own_share(remote)? + self.send_buffer(buffered, &buffer)?;
            Ok(sent + self.send_snapshot(snapshot)?)
        };
        if snapshot.pages().len() + buffered.len() < FORK_BYTES_MIN {
            return send();
        }
        let discard = || {
            snapshot.kill();
            *lock(&buffer) = Vec::new();
        };
        throttle::during(&main, discard, budget, send)?
    }

    fn send_buffer(&mut self, buffered: &RangeSet, buffer: &Mutex<Vec<u8>>) -> Uploaded {
        let (mut sent, offsets) = (0, (0..).step_by(BATCH_BYTES as usize));
        for (pages, offset) in buffered.chunks(BATCH_BYTES).into_iter().zip(offsets) {
            let bytes = lock(buffer)
                .get(offset..offset + pages.len() as usize)
                .map(<[u8]>::to_vec);
            let discarded = || Error::Unsupported("has left no memory for a checkpoint".to_owned());
            sent += self.send(&pages, bytes.ok_or_else(discarded)?.into())?;
        }
        *lock(buffer) = Vec::new();
        Ok(sent)
    }

    fn send_snapshot(&mut self, snapshot: &Arc<Snapshot>) -> Uploaded {
        let (mut sent, mut released) = (0, 0);
        for part in snapshot.pages().chunks(RELEASE_BYTES) {
            for pages in part.chunks(BATCH_BYTES) {
                let mut bytes = vec![0; pages.len() as usize];
                snapshot.read(&pages, &mut bytes);
                sent += self.send(&pages, bytes.into())?;
            }
            let (snapshot, end) = (
                Arc::clone(snapshot),
                part.iter().last().map_or(0, |it| it.end),
            );
            self.main
                .call(move |process, _| snapshot.release(process, released..end))?;
            released = end;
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
        let own = parts.next();
        let helpers: Vec<_> = parts.map(|part| scope.spawn(move || read(part))).collect();
        own.map_or(Ok(()), read)?;
        helpers.into_iter().try_for_each(|it| {
            it.join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}
