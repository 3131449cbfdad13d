//! The worker's checkpoint thread, which decides when to take a checkpoint, and commits it.

mod shards;
mod throttle;
mod upload;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix::Ptr;
use plurix::checkpoint::{CheckpointPolicy, CheckpointStore};
use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix_checkpointer::{
    Error, Files, Image, Loader, MappingFlags, PAGE_BYTES, PageIndex, RangeSet, Result, Tracker,
    Unsynced,
};
use plurix_jobs::unmodified::{UnmodifiedState, final_request, tag};
use plurix_undo::Recorder;
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::error::CheckpointError::{self, NotStored, Process};
use crate::fallback::Fallback;
use crate::obstacles::{Obstacle, Obstacles};
use crate::output::Output;
use crate::page_map::{PageMap, STATE, Source, TABLE, encode};
use crate::worker::{MainThread, Shared};
use crate::{host_error, lock};
pub(crate) use shards::ShardUploader;

/// Interval between two checks whether a checkpoint is due, if one can become due quickly.
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// Growth of the journals between two checks from which on they may fill quickly.
const BUSY_JOURNAL_BYTES: u64 = 1 << 20;
/// Time after which the user is first told that a due checkpoint is not possible.
const WARN_AFTER: Duration = Duration::from_secs(1);
/// Minimum interval between two reports of the program's processes.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// Checkpoints that follow changes under a lock take at most one part in this many of the time,
/// averaged over the second value.
const OUTPUT_COMMIT_SHARE: u32 = 30;
const OUTPUT_COMMIT_WINDOW: Duration = Duration::from_secs(30);
/// Time for which the program stays paused after a final checkpoint. It continues if the command
/// that wanted to stop it has been killed.
const FINAL_PAUSE: Duration = Duration::from_secs(15);
/// Number of bytes that are read and sent together.
const BATCH_BYTES: u64 = 256 << 10;
/// A checkpoint is taken early if the journals have grown by this much, plus a tenth of the
/// program's memory. The second value applies if the streams are in files instead of the heap.
const JOURNAL_BYTES_BASE: [u64; 2] = [32 << 20, 96 << 20];
/// Printed output is freed once a temporary job, or a resumable one, has produced this much. The
/// latter prints it again if its output file is truncated.
const RETAINED_OUTPUT_BYTES: [u64; 2] = [64 << 20, 256 << 20];

/// What a checkpoint contains in addition to the program's pages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) image: Image,
    pub(crate) index: PageIndex,
    pub(crate) output: Output,
    pub(crate) positions: Positions,
    /// Counts the job's checkpoints from 1.
    pub(crate) number: u64,
    pub(crate) fallback: Option<Fallback>,
}

/// The positions in the job's journals before which a checkpoint needs no entries.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Positions {
    pub(crate) undo: u64,
    pub(crate) input: u64,
    output: u64,
}

impl Positions {
    /// Returns whether the journals of `job` still have all entries from these positions on.
    pub(crate) fn are_retained(self, job: &UnmodifiedState) -> bool {
        job.undo.start <= self.undo
            && job.input.start <= self.input
            && job.output.start <= self.output
    }

    pub(crate) fn total(self) -> u64 {
        self.undo + self.input + self.output
    }
}

/// The state of the checkpoint thread.
pub(crate) struct Checkpointer {
    shared: Arc<Shared>,
    main: MainThread,
    recorder: Arc<Recorder>,
    /// The time by which the checkpoints that have followed transactions are paid for.
    output_commit_at: Instant,
    store: CheckpointStore,
    policy: CheckpointPolicy,
    /// The job's counter of checkpoints.
    progress: Ptr<u64>,
    map: PageMap,
    tracker: Option<Tracker>,
    unsynced: Unsynced,
    /// The pages and positions of the latest checkpoint.
    stored: RangeSet,
    positions: Positions,
    /// The number of the checkpoint that the program was restored from.
    restored: Option<u64>,
    fallback: Option<Fallback>,
    /// The total length of the journals when the last checkpoint was captured.
    journal_bytes: u64,
    /// The program's resident pages at the last checkpoint, and the pages that it uploaded.
    previous_pages: (u64, u64),
    /// Number of bytes that were copied during the last pause.
    buffered_bytes: u64,
    /// Whether the last upload has failed, possibly because its copies ran out of memory.
    has_failed: bool,
    /// Whether the job is stopped after the next checkpoint.
    is_final: bool,
    /// How long the next obstacle must last to be reported.
    warn_after: Duration,
    obstacles: Obstacles,
    report_at: Instant,
}

impl Checkpointer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        main: MainThread,
        recorder: Arc<Recorder>,
        store: CheckpointStore,
        job: &plurix_jobs::Job,
        latest: Option<(PageMap, State)>,
        obstacles: Obstacles,
    ) -> Self {
        let restored = latest.as_ref().map(|(_, it)| it.number);
        let fallback = latest.as_ref().and_then(|(_, it)| it.fallback);
        let (map, stored, positions) = latest.map_or_else(Default::default, |(map, it)| {
            (map, it.index.pages, it.positions)
        });
        Self {
            shared,
            main,
            recorder,
            output_commit_at: Instant::now(),
            store,
            policy: job.checkpoint_policy.unwrap_or_default(),
            progress: job.progress,
            map,
            tracker: None,
            unsynced: Unsynced::default(),
            stored,
            positions,
            restored,
            fallback,
            journal_bytes: positions.total(),
            previous_pages: (0, 0),
            buffered_bytes: 0,
            has_failed: false,
            is_final: false,
            warn_after: WARN_AFTER,
            obstacles,
            report_at: Instant::now(),
        }
    }

    /// Loads the remaining pages of a restored program.
    pub(crate) fn load(&mut self, loader: &mut Loader) -> Result<()> {
        let (store, map, start) = (&mut self.store, &mut self.map, Instant::now());
        loader.run(&mut Source { store, map })?;
        debug!(target: "plurix::jobs", elapsed = ?start.elapsed(), "all pages are loaded");
        self.main.call(|_, _| Ok(()))
    }

    /// Makes the next checkpoints retain the one that was restored. All pages must be loaded.
    fn retain_fallback(&mut self) -> Result<()> {
        if let Some(number) = self.restored {
            let execution = self.shared.heap.state()?.starts;
            self.fallback = Fallback::retain(
                self.fallback,
                (number, self.positions),
                execution,
                &mut self.map,
            );
        }
        if self.fallback.is_none() {
            self.drop_fallback();
        }
        Ok(())
    }

    /// Lets the next checkpoint free the fallback, with its journal entries and backups.
    fn drop_fallback(&mut self) {
        self.fallback = None;
        let reverted = self.map.revert();
        self.store_again(&reverted);
    }

    /// Takes checkpoints until the program ends or the cluster fails.
    pub(crate) fn run(&mut self, is_enabled: bool) -> Result<()> {
        self.retain_fallback()?;
        let mut obstacle = None::<Obstacle>;
        let (mut resident, mut measure_at) = (0, Instant::now());
        let is_frequent = self.policy.schedule.interval(Duration::ZERO) < 10 * IDLE_PERIOD;
        let (mut period, mut polled_bytes) = (POLL_PERIOD, 0);
        let mut served_final = self.final_request()?;
        loop {
            self.store
                .idle(until_tick(period), &[])
                .map_err(host_error)?;
            if is_enabled {
                self.obstacles.poll(&self.main, &self.shared.heap)?;
            }
            let heap = &self.shared.heap;
            let state =
                heap.transaction(|tx, state| self.store.poll_requests(tx).map(|()| *state))?;
            let now = Instant::now();
            if now >= measure_at {
                resident = job_memory()[0] / PAGE_BYTES;
                // The cost grows with the number of processes.
                measure_at = now + (500 * now.elapsed()).min(Duration::from_secs(1));
            }
            self.report_program()?;
            let resident = resident.max(self.shared.modified_pages.load(Ordering::Relaxed));
            if self.shared.needs_space.swap(false, Ordering::Relaxed) {
                // An obstacle makes the checkpoint follow as soon as it is possible.
                if let Some(error) = self.free_space(resident, is_enabled)? {
                    self.on_obstacle(&mut obstacle, &error)?;
                }
                continue;
            }
            self.store
                .add_cost(std::mem::take(&mut lock(&self.shared.saving_time)));
            let expected = resident.saturating_sub(self.previous_pages.0) + self.previous_pages.1;
            let is_overdue = obstacle.as_ref().is_some_and(|it| it.is_reported);
            let journal_bytes = state.undo.end
                + state.input_fetched
                + state.output.end
                + lock(&self.shared.output).queued();
            let base = JOURNAL_BYTES_BASE[usize::from(state.output.is_spooling())];
            let is_full = journal_bytes > self.journal_bytes + base + resident * PAGE_BYTES / 10;
            let commits_output = self.output_commit_at < now + OUTPUT_COMMIT_WINDOW
                && self.recorder.has_published_changes();
            let is_urgent =
                is_enabled && (is_full || commits_output || self.shared.has_much_held_output());
            let is_retry = obstacle.as_ref().is_some_and(|it| it.is_retried);
            let growth =
                journal_bytes.abs_diff(std::mem::replace(&mut polled_bytes, journal_bytes));
            period = match is_frequent || growth >= BUSY_JOURNAL_BYTES {
                true => POLL_PERIOD,
                false => IDLE_PERIOD,
            };
            if !self.store.is_due(expected.min(resident), is_overdue) && !is_retry && !is_urgent {
                continue;
            }
            self.journal_bytes = journal_bytes;
            if self.fallback.is_some_and(|it| {
                it.has_expired(journal_bytes) || self.map.is_full(self.store.capacity())
            }) {
                self.drop_fallback();
            }
            self.is_final = self.final_request()? > served_final;
            let result = self.checkpoint(resident);
            if std::mem::take(&mut self.is_final) && result.is_ok() {
                self.await_stop()?;
                served_final = self.final_request()?;
            }
            if commits_output {
                self.output_commit_at =
                    self.output_commit_at.max(now) + now.elapsed() * OUTPUT_COMMIT_SHARE;
            }
            if !matches!(&result, Err(Process(error)) if error.is_fatal()) {
                self.main.call(|process, _| process.resume())?;
            }
            match result {
                Ok(()) => {
                    obstacle = None;
                    self.obstacles.on_checkpoint(&self.shared.heap)?;
                    self.store.report(|it| it.obstacle = None);
                }
                Err(Process(Error::Gone)) => {}
                Err(Process(error)) if error.is_fatal() => return Err(error),
                Err(error) => self.on_obstacle(&mut obstacle, &error)?,
            }
            period = POLL_PERIOD;
        }
    }

    fn final_request(&self) -> Result<u64> {
        self.shared.heap.transaction(|tx, _| final_request(tx))
    }

    /// Reports a final checkpoint, and waits for the end of this process.
    fn await_stop(&mut self) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < FINAL_PAUSE {
            self.store
                .report(|it| (it.transfer, it.obstacle) = (None, None));
            self.store.idle(POLL_PERIOD, &[]).map_err(host_error)?;
        }
        Ok(())
    }

    /// Returns whether the program stays paused while its checkpoint is uploaded.
    fn is_blocking(&self) -> bool {
        self.is_final || self.policy.is_blocking()
    }

    /// Publishes the obstacle and the processes for `plurix status` and `plurix top`.
    fn report_program(&mut self) -> Result<()> {
        let now = Instant::now();
        if now >= self.report_at {
            let ids = self.main.call(|process, _| Ok(process.ids()))?;
            let (start, processes) = (Instant::now(), crate::processes::largest(&ids));
            self.report_at = now
                + REPORT_PERIOD
                    .max(500 * start.elapsed())
                    .min(10 * REPORT_PERIOD);
            let obstacle = self.obstacles.reported.clone();
            let conflicts = self.recorder.find_conflicts();
            self.store.report(|it| {
                (it.obstacle, it.conflicts, it.processes) = (obstacle, conflicts, processes)
            });
        }
        Ok(())
    }

    /// Takes a checkpoint if that is possible soon, and deletes the backups of all but the latest.
    /// Returns the error that has prevented the checkpoint.
    fn free_space(&mut self, resident: u64, is_enabled: bool) -> Result<Option<CheckpointError>> {
        self.drop_fallback();
        let (start, mut has_checkpoint, mut failure) = (Instant::now(), false, None);
        while is_enabled && !has_checkpoint && start.elapsed() < WARN_AFTER {
            match self.checkpoint(resident) {
                Ok(()) => has_checkpoint = true,
                Err(Process(error)) if error.is_fatal() => return Err(error),
                Err(error) => {
                    failure = Some(error);
                    self.main.call(|process, _| process.resume())?;
                    self.store.idle(POLL_PERIOD, &[]).map_err(host_error)?;
                }
            }
        }
        self.retire(self.positions)?;
        self.recorder.end_reclaim(has_checkpoint)?;
        Ok(failure.filter(|_| !has_checkpoint))
    }

    fn on_obstacle(
        &mut self,
        obstacle: &mut Option<Obstacle>,
        cause: &CheckpointError,
    ) -> Result<()> {
        let since = Instant::now();
        let obstacle = obstacle.get_or_insert(Obstacle {
            is_retried: false,
            since,
            is_reported: false,
        });
        obstacle.is_retried = !matches!(cause, NotStored);
        if !obstacle.is_reported && obstacle.since.elapsed() >= self.warn_after {
            // An obstacle that recurs must not flood the output.
            self.warn_after *= 4;
            obstacle.is_reported = true;
            self.obstacles
                .report(&self.shared.heap, cause.to_string())?;
        }
        if self.shared.has_much_held_output() && obstacle.since.elapsed() >= WARN_AFTER {
            let text =
                "warning: releasing held output without a checkpoint, because there is too much";
            self.shared.heap.notify(tag::WARNING, text)?;
            let mut output = lock(&self.shared.output);
            let accepted = output.accepted();
            output.release(accepted);
        }
        // Retry less often the longer the obstacle lasts.
        let pause = (obstacle.since.elapsed() / 16).min(WARN_AFTER / 4);
        self.store.idle(pause, &[]).map_err(host_error)
    }

    /// Takes one checkpoint. The program may still be paused afterwards.
    fn checkpoint(&mut self, resident: u64) -> Result<(), CheckpointError> {
        let mut tracker = self.tracker.take();
        let (tracker, registered) = self.main.call(move |process, host| {
            if process.node_count() > 1 {
                return Ok((tracker, Ok(process.node_count())));
            }
            let prepared = process
                .pause(host)
                .and_then(|()| Image::prepare(process, &mut tracker));
            Ok((
                tracker,
                prepared.and_then(|()| process.resume()).map(|()| 1),
            ))
        })?;
        self.tracker = tracker;
        let nodes = registered?;
        // Abandoned checkpoints must not accumulate descriptors.
        if self.unsynced.is_full() {
            self.unsynced.sync().map_err(Error::from)?;
        }
        let uploaded = self.upload(nodes);
        self.has_failed = uploaded.is_err();
        if self.has_failed {
            self.map.digests = Default::default();
            self.store.abandon();
            self.tracker.iter_mut().for_each(Tracker::reset);
        }
        self.previous_pages = (resident, uploaded? / PAGE_BYTES);
        if let Some(text) = self.store.take_warning() {
            self.shared
                .heap
                .notify(tag::WARNING, &format!("warning: {text}"))?;
        }
        Ok(())
    }

    /// Pauses the program, and captures everything but its pages.
    fn capture(&mut self, flags: Vec<(i32, MappingFlags)>) -> Result<State> {
        let (mut tracker, shared) = (self.tracker.take(), Arc::clone(&self.shared));
        // Only output that is published before the pause is certain to precede the checkpoint.
        let output_position = shared.heap.state()?.output.end;
        let (tracker, captured) = self.main.call(move |process, host| {
            for (pid, flags) in flags {
                process.set_mapping_flags(pid, flags);
            }
            let captured = process
                .pause(host)
                .and_then(|()| Image::capture(process, &mut tracker));
            Ok((tracker, captured))
        })?;
        self.tracker = tracker;
        let (image, unsynced) = captured?;
        self.unsynced.append(unsynced);
        let positions = Positions {
            undo: image.log_position(),
            input: lock(&shared.input)
                .as_ref()
                .map_or(Ok(0), |it| it.consumed())?,
            output: output_position,
        };
        let (index, output) = (PageIndex::default(), lock(&shared.output).clone());
        Ok(State {
            image,
            index,
            output,
            positions,
            number: self.store.count() + 1,
            fallback: self.fallback,
        })
    }

    /// Uploads `state`, commits the checkpoint, and frees what only older checkpoints need.
    fn commit(&mut self, state: State) -> Result<(), CheckpointError> {
        // Zero pages take no space, and let the page servers delete old shards.
        let obsolete = self.stored.difference(&state.index.pages);
        for pages in obsolete.chunks(64 * BATCH_BYTES) {
            self.send(&pages, Bytes::new())?;
        }
        for numbers in self.map.obsolete.clone() {
            let ranges = self.map.addresses(numbers);
            let free = ranges.filter(|it| self.map.is_free(it.0.start));
            let unused = free.map(|it| (it.0, Bytes::new()));
            self.store.send(unused.collect()).map_err(host_error)?;
        }
        self.map.retain(&state.index.pages);
        for address in [STATE, TABLE] {
            let (pages, mut bytes) = if address == STATE {
                encode(&state, STATE)?
            } else {
                encode(&self.map, TABLE)?
            };
            for pages in pages.chunks(BATCH_BYTES) {
                self.send(&pages, bytes.split_to(pages.len() as usize))?;
            }
        }
        self.unsynced.sync().map_err(Error::from)?;
        let rewrite = self.store.commit().map_err(host_error)?.ok_or(NotStored)?;
        if !self.is_final {
            self.main.call(|process, _| process.resume())?;
        }
        lock(&self.shared.output).release(state.output.accepted());
        self.stored = state.index.pages;
        self.map.obsolete.clear();
        self.schedule_rewrite(rewrite);
        // The page servers fall back to the previous checkpoint if the latest one is damaged.
        let previous = std::mem::replace(&mut self.positions, state.positions);
        Ok(self.retire(self.fallback.map_or(previous, |it| it.positions))?)
    }

    /// Makes the next checkpoint include the given page numbers.
    fn schedule_rewrite(&mut self, mut numbers: Vec<Range<u32>>) {
        numbers.sort_by_key(|it| it.start);
        let mut addresses = Vec::new();
        let parts = Vec::from_iter(numbers.into_iter().flat_map(|it| self.map.addresses(it)));
        for (numbers, found) in parts {
            match found {
                Some(_) if self.map.is_pinned(numbers.start) => {}
                Some(range) => addresses.push(range),
                None => self.map.obsolete.push(numbers),
            }
        }
        addresses.sort_by_key(|it| it.start);
        self.store_again(&addresses.into_iter().collect());
    }

    /// Makes the next checkpoint include `pages`, even if they do not change.
    fn store_again(&mut self, pages: &RangeSet) {
        self.map.digests.remove(pages);
        self.tracker.iter_mut().for_each(|it| it.mark_dirty(pages));
        // Those that the program no longer has are then overwritten with zeros.
        self.stored = self.stored.union(pages);
    }

    /// Publishes the progress, and frees the journal entries and backups before `positions`.
    fn retire(&mut self, positions: Positions) -> Result<()> {
        let (backups, heap) = (
            self.recorder.take_backups(positions.undo),
            &self.shared.heap,
        );
        if !backups.is_empty() {
            // A power failure must not return the job to a checkpoint that needs the backups.
            heap.sync()?;
            Files::delete_backups(backups);
        }
        let state = heap
            .transaction(|tx, state| tx.set(self.progress, self.store.count()).map(|()| *state))?;
        heap.trim(|it| &mut it.undo, positions.undo)?;
        heap.trim(|it| &mut it.input, positions.input)?;
        if state.output.end > RETAINED_OUTPUT_BYTES[usize::from(state.is_resumable != 0)] {
            heap.trim(
                |it| &mut it.output,
                positions.output.min(state.output_printed),
            )?;
        }
        Ok(())
    }

    /// Uploads `pages`, whose `bytes` are empty for zeros. Returns the number of bytes that were
    /// not stored yet.
    fn send(&mut self, pages: &RangeSet, bytes: Bytes) -> Result<u64, CheckpointError> {
        let extents = self.map.extents(pages, bytes, self.store.capacity())?;
        let count = extents.iter().map(|it| it.1.len() as u64).sum();
        let is_sent = self.store.send(extents).map_err(host_error)?;
        is_sent.then_some(count).ok_or(NotStored)
    }
}

/// Returns the current and the peak resident bytes, each summed over the job's processes.
fn job_memory() -> [u64; 2] {
    let sizes = |pid| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let bytes = |name| {
            Some(
                text.split_once(name)?
                    .1
                    .split_whitespace()
                    .next()?
                    .parse::<u64>()
                    .ok()?
                    << 10,
            )
        };
        Some([bytes("\nVmRSS:")?, bytes("\nVmHWM:")?])
    };
    (plurix_checkpointer::processes().into_iter())
        .filter_map(sizes)
        .fold([0; 2], |sum, it| [sum[0] + it[0], sum[1] + it[1]])
}
