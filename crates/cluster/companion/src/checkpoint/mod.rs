//! Takes checkpoints of the program: captures its state, uploads it, and commits it.
//!
//! [`thread`] decides when, and [`upload`] moves the pages. After a commit, the journal entries and
//! the backups that only older checkpoints need are freed.
//!
//! A job has three *journals* in the heap: the undo log of its files, its input, and its output.
//! The *tracker* finds the pages that the program has modified. The *fallback* is a restored
//! checkpoint that is retained for a while, in case the restore has damaged the program.
//!
//! - The *heap* is the cluster's shared memory. *Page servers* store it and the checkpoints.
//! - A *backup* preserves a file that the program has overwritten or deleted, for a rollback.
//! - The *page map* translates addresses to the page numbers under which pages are stored. It
//!   *pins* the fallback's pages, so that later checkpoints do not overwrite them.
//! - The *tracer* is the thread that controls the program. Its *pause clock* adds up the pauses.
//! - A *station* is a compute node's process. The program's threads may run on several.

mod last_upload;
mod lost_time;
mod memory_throttle;
mod node_loads;
mod node_shards;
mod obstacle_warnings;
mod page_copies;
mod page_map;
mod page_source;
mod page_writer;
mod restore_fallback;
mod state;
mod thread;
mod upload;

use std::ops::Range;
use std::sync::Arc;

use plurix::Ptr;
use plurix::checkpoint::{CheckpointPolicy, CheckpointStore};
use plurix_checkpointer::{
    Error, Files, Host, Image, MappingFlags, PAGE_BYTES, PageIndex, ProcessTree, RangeSet, Result,
    Tracker, Unsynced,
};
use plurix_jobs::unmodified::{Journal, UnmodifiedState, tag};
use plurix_undo::Recorder;
use tracing::debug;

use self::last_upload::LastUpload;
use self::lost_time::Clocks;
pub(crate) use self::node_shards::ShardUploader;
pub(crate) use self::page_source::Source;
use self::page_writer::PageWriter;
use self::restore_fallback::Fallback;
use self::state::Positions;
pub(crate) use self::state::{Checkpoint, State};
pub(crate) use self::thread::CheckpointThread;
use self::upload::Summary;
use crate::error::CheckpointError::{self, NotStored};
use crate::pause_clock::PauseClock;
use crate::shared_state::Shared;
use crate::tracer_thread::TracerThread;
use crate::{host_error, lock};

/// Number of bytes that are read and sent together.
const BATCH_BYTES: u64 = 256 << 10;
/// Printed output is freed once a temporary job has produced this much.
const TEMPORARY_OUTPUT_BYTES: u64 = 64 << 20;
/// The same limit for a resumable job, which prints its output again if its file is truncated.
const RESUMABLE_OUTPUT_BYTES: u64 = 256 << 20;
/// Minimum size of the removed undo records whose memory is worth releasing.
const RELEASED_LOG_BYTES_MIN: u64 = 1 << 20;

/// Before a checkpoint of this size, a trial capture finds out whether it would be refused.
const TRIAL_BYTES_MIN: u64 = 256 << 20;

/// A number of uploaded bytes.
type Uploaded = Result<u64, CheckpointError>;

/// Takes the incremental checkpoints of one program.
pub(crate) struct Checkpointer {
    shared: Arc<Shared>,
    tracer: TracerThread,
    recorder: Arc<Recorder>,
    writer: PageWriter,
    policy: CheckpointPolicy,
    /// The job's counter of checkpoints.
    progress: Ptr<u64>,
    /// Finds the modified pages. `None` before the first checkpoint, and while the tracer thread
    /// uses it.
    tracker: Option<Tracker>,
    /// The program's files that must be synced before the next commit.
    unsynced_files: Unsynced,
    /// The journal positions of the latest checkpoint.
    journal_positions: Positions,
    /// The number of the checkpoint that the program was restored from.
    restored_number: Option<u64>,
    fallback: Option<Fallback>,
    last_upload: LastUpload,
    /// The pages that the tracker takes for stored, although no checkpoint with them has committed.
    uncommitted: RangeSet,
    /// The clocks at the start of the latest checkpoint.
    clocks: Option<Clocks>,
    /// The average number of running threads before that checkpoint.
    parallelism: f64,
    /// Whether the job is stopped after the checkpoint in progress.
    is_final: bool,
    memory_release: plurix::PeriodicRelease,
}

impl Checkpointer {
    /// Creates the checkpointer of `job`. `latest` is the checkpoint from which the program was
    /// restored, if any. The checkpointer takes over its page numbers and its positions in the
    /// job's journals, so that the next checkpoint only has to store the changes.
    pub(crate) fn new(
        shared: Arc<Shared>,
        tracer: TracerThread,
        recorder: Arc<Recorder>,
        store: CheckpointStore,
        job: &plurix_jobs::Job,
        latest: Option<Checkpoint>,
    ) -> Self {
        let mut checkpointer = Self {
            shared,
            tracer,
            recorder,
            writer: PageWriter::new(store),
            policy: job.checkpoint_policy.unwrap_or_default(),
            progress: job.progress,
            tracker: None,
            unsynced_files: Unsynced::default(),
            journal_positions: Positions::default(),
            restored_number: None,
            fallback: None,
            last_upload: LastUpload::default(),
            uncommitted: RangeSet::default(),
            clocks: None,
            parallelism: 1.0,
            is_final: false,
            memory_release: plurix::PeriodicRelease::default(),
        };
        if let Some(Checkpoint { map, state }) = latest {
            checkpointer.writer.on_restore(map, state.index.pages);
            checkpointer.journal_positions = state.positions;
            checkpointer.restored_number = Some(state.number);
            checkpointer.fallback = state.fallback;
        }
        checkpointer
    }

    /// After a restore, makes the next checkpoints retain the restored one as their *fallback*. If
    /// the restore turns out to have damaged the program, the job can return to it. All pages of
    /// the program must be loaded before this call, because it may change the page map.
    fn retain_fallback(&mut self) -> Result<()> {
        if let Some(number) = self.restored_number {
            // The count of the program's starts identifies the current execution. A later restore
            // uses the fallback if this execution has failed.
            let execution = self.shared.heap.state()?.starts;
            self.fallback = Some(Fallback::after_restore(
                self.fallback,
                number,
                self.journal_positions,
                execution,
                &mut self.writer.map,
            ));
        }
        Ok(())
    }

    /// Drops the fallback if it is old, or takes too much space in the journals or the page map.
    fn expire_fallback(&mut self, journal_bytes: u64) {
        if let Some(fallback) = self.fallback
            && (fallback.has_expired(journal_bytes) || self.writer.is_map_full())
        {
            self.drop_fallback();
        }
    }

    /// Lets the next checkpoint free the fallback, with its journal entries and backups.
    fn drop_fallback(&mut self) {
        self.fallback = None;
        let discarded = self.writer.map.unpin();
        self.include_in_next_checkpoint(&discarded);
    }

    /// Returns whether the program stays paused while its checkpoint is uploaded.
    fn is_blocking(&self) -> bool {
        self.is_final || self.policy.is_blocking()
    }

    /// Prepares, uploads and commits one checkpoint, or abandons it if that fails. Records the
    /// outcome and the program's `resident_pages`, from which the next checkpoint is planned. Also
    /// warns the user if checkpoints take too much time.
    ///
    /// After an error or a final checkpoint the program may still be paused, so the caller must
    /// resume it.
    fn checkpoint(&mut self, resident_pages: u64) -> Result<(), CheckpointError> {
        let clocks = Clocks::read(self.tracer.pause_clock().total());
        if let Some(earlier) = self.clocks.replace(clocks) {
            self.parallelism = clocks.parallelism_since(&earlier);
        }
        let expected_bytes = self.last_upload.expected_pages(resident_pages) * PAGE_BYTES;
        let station_count = self.track_new_mappings_and_count_stations(expected_bytes)?;
        // The program's modified files stay open until a commit syncs them. Sync them now if failed
        // checkpoints have left too many, so that descriptors do not run out.
        if self.unsynced_files.is_full() {
            self.unsynced_files.sync().map_err(Error::from)?;
        }

        let upload = self
            .upload(station_count, expected_bytes)
            .inspect_err(|_| self.withdraw())?;
        self.report_lost_time(&clocks, &upload.summary);
        let committed = self.commit(upload.state);
        committed.inspect_err(|_| self.abandon())?;
        upload.summary.log(self.writer.store.count());
        self.last_upload
            .record_success(upload.summary.uploaded, resident_pages);

        Ok(self.warn_about_overhead()?)
    }

    /// Passes the time that the program loses to the checkpoint in progress to the schedule. That
    /// checkpoint has started at `clocks`.
    ///
    /// Without a report, the schedule counts the checkpoint's whole duration. That is an upper
    /// bound, and a close one for distributed threads: each station uploads and stores pages on
    /// cores that the threads need, and the other threads wait for the displaced ones.
    fn report_lost_time(&mut self, clocks: &Clocks, upload: &Summary) {
        if self.is_blocking() || upload.stations > 1 {
            return;
        }
        let pauses = clocks.paused_since(self.tracer.pause_clock().total());
        let upload_cpu = clocks.own_cpu_since();
        let lost =
            lost_time::estimate(pauses, upload_cpu, self.uncommitted.len(), self.parallelism);
        debug!(target: "plurix::jobs", paused_us = pauses.as_micros(), ?upload_cpu, ?lost, "cost");
        self.writer.store.set_delay(lost);
    }

    /// Pauses the program briefly, so that the tracker starts to watch the mappings that are new
    /// since the last checkpoint. Skips this if the program runs on several stations. Returns the
    /// number of stations.
    ///
    /// If `expected_bytes` would take long to upload, fails now for state that the capture refuses.
    fn track_new_mappings_and_count_stations(&mut self, expected_bytes: u64) -> Result<usize> {
        self.tracer.pause_clock().start();
        let station_count = self.call_with_tracker(move |tree, host, tracker| {
            if tree.node_count() > 1 {
                return Ok(tree.node_count());
            }
            tree.pause(host)?;
            if expected_bytes >= TRIAL_BYTES_MIN || tree.was_refused() {
                Image::check(tree)?;
            }
            Image::prepare(tree, tracker)?;
            tree.resume()?;
            Ok(1)
        })?;
        self.tracer.pause_clock().stop();
        Ok(station_count)
    }

    /// Warns the user, once, if checkpoints exceed the default overhead.
    fn warn_about_overhead(&mut self) -> Result<()> {
        if let Some(warning) = self.writer.store.take_warning() {
            let text = format!("warning: {warning}");
            self.shared.heap.notify(tag::WARNING, &text)?;
        }
        Ok(())
    }

    /// Takes the checkpoint that precedes a stop of the job, and leaves the program paused.
    fn final_checkpoint(&mut self, resident_pages: u64) -> Result<(), CheckpointError> {
        self.is_final = true;
        let outcome = self.checkpoint(resident_pages);
        self.is_final = false;
        // This pause is part of stopping the job, and does not count as a slowdown.
        *self.tracer.pause_clock() = PauseClock::default();
        outcome
    }

    /// Runs `function` on the tracer thread, with access to the tracker, which it may also create.
    fn call_with_tracker<T, F>(&mut self, function: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&mut ProcessTree, &mut dyn Host, &mut Option<Tracker>) -> Result<T>,
        F: Send + 'static,
    {
        let mut tracker = self.tracker.take();
        let (tracker, result) = self.tracer.call(move |tree, host| {
            let result = function(tree, host, &mut tracker);
            // Return the tracker next to the result, so that a failure does not drop it.
            Ok((tracker, result))
        })?;
        self.tracker = tracker;
        result
    }

    /// Ends the checkpoint in progress before its commit. The next one repeats only its pages,
    /// unless the page servers have failed it.
    fn withdraw(&mut self) {
        if !self.writer.store.withdraw() {
            return self.abandon();
        }
        let uncommitted = std::mem::take(&mut self.uncommitted);
        self.include_in_next_checkpoint(&uncommitted);
    }

    /// Abandons the checkpoint in progress. The next one must then upload all pages.
    fn abandon(&mut self) {
        self.uncommitted = RangeSet::default();
        self.writer.abandon();
        if let Some(tracker) = &mut self.tracker {
            tracker.reset();
        }
    }

    /// Pauses the program, and captures all of a checkpoint but its pages: the state of the
    /// processes, the output that is not in the heap yet, and the positions in the three journals.
    /// Also notes the modified files, which the commit must sync. The program stays paused.
    ///
    /// The caller has read the `mapping_flags` of each process in advance, to shorten the pause.
    fn pause_and_capture(&mut self, mapping_flags: Vec<(i32, MappingFlags)>) -> Result<State> {
        // The checkpoint allows the output before this position to be freed. Read the position
        // before the pause, so that it certainly covers no output from after the checkpoint.
        let output_position = self.shared.heap.state()?.output.end;

        self.tracer.pause_clock().start();
        let (image, modified_files) = self.call_with_tracker(move |tree, host, tracker| {
            for (pid, flags) in mapping_flags {
                tree.set_mapping_flags(pid, flags);
            }
            tree.pause(host)?;
            Image::capture(tree, tracker)
        })?;
        self.unsynced_files.append(modified_files);

        let input_position = self.consumed_input_bytes()?;
        let positions = Positions {
            undo: image.log_position(),
            input: input_position,
            output: output_position,
        };
        let output = lock(&self.shared.output).clone();
        Ok(State {
            image,
            // The caller fills this in once it has scanned the pages.
            index: PageIndex::default(),
            output,
            positions,
            number: self.writer.store.count() + 1,
            fallback: self.fallback.map(Fallback::for_checkpoint),
        })
    }

    /// Returns how much of the input journal the program has read.
    fn consumed_input_bytes(&self) -> Result<u64> {
        let bytes = match lock(&self.shared.input).as_ref() {
            // The feeder writes the input to the program's pipe.
            Some(feeder) => feeder.consumed()?,
            // Standard input is not a stream, so its journal is unused.
            None => 0,
        };
        Ok(bytes)
    }

    /// Completes a checkpoint whose program pages have been uploaded: frees the stored pages that
    /// the program no longer has, uploads the `state` and the page map, syncs the program's files,
    /// commits, and runs `on_commit`. Fails with `NotStored` if the checkpoint has been abandoned.
    fn commit(&mut self, mut state: State) -> Result<(), CheckpointError> {
        self.writer.free_unused_pages(&state.index.pages)?;
        state.index.summarize_code(&self.writer.map.digests);
        self.writer.send_metadata(&state)?;
        // The program's files must be durable before a checkpoint that relies on them is.
        self.unsynced_files.sync().map_err(Error::from)?;

        // The page servers answer with the pages that the next checkpoint should store again.
        let Some(numbers_to_rewrite) = self.writer.store.commit().map_err(host_error)? else {
            return Err(NotStored);
        };
        Ok(self.on_commit(state, numbers_to_rewrite)?)
    }

    /// Makes the checkpoint with this `state`, which has just been committed, the base of the next
    /// incremental one. Lets the program and its held-back output continue, and frees what only
    /// older checkpoints need.
    ///
    /// The page servers want the next checkpoint to store the pages with `numbers_to_rewrite`
    /// again, so that they can delete the old files that hold those pages.
    fn on_commit(&mut self, state: State, numbers_to_rewrite: Vec<Range<u32>>) -> Result<()> {
        // The program may have stayed paused for the whole upload. It remains so only after the
        // final checkpoint of a job that is being stopped.
        if !self.is_final {
            self.tracer.resume_program()?;
        }
        // With `--hold-output`, output waits until a checkpoint covers it. Release that part now.
        lock(&self.shared.output).release(state.output.accepted_bytes());

        // Prepare the next checkpoint.
        self.uncommitted = RangeSet::default();
        self.writer.on_commit(state.index.pages);
        let pages_to_rewrite = self.writer.map.plan_rewrite(numbers_to_rewrite);
        self.include_in_next_checkpoint(&pages_to_rewrite);

        // Free the rollback data up to the oldest checkpoint to which the job may still return.
        let previous_positions = self.journal_positions;
        self.journal_positions = state.positions;
        let oldest_needed = match self.fallback {
            // After a restore, the job can still return to the checkpoint that it has restored.
            Some(fallback) => fallback.positions,
            // The page servers use the previous checkpoint if this one is damaged.
            None => previous_positions,
        };
        self.free_rollback_data_before(oldest_needed)
    }

    /// Makes the next checkpoint include `pages`, even if they do not change.
    fn include_in_next_checkpoint(&mut self, pages: &RangeSet) {
        self.writer.forget_contents(pages);
        if let Some(tracker) = &mut self.tracker {
            tracker.mark_dirty(pages);
        }
    }

    /// Frees what only a rollback to before `positions` would need: the backups of the program's
    /// files, and the entries of the job's three journals (undo log, input and output). Also
    /// publishes the number of checkpoints as the job's progress.
    fn free_rollback_data_before(&mut self, positions: Positions) -> Result<()> {
        self.delete_backups_before(positions.undo)?;
        let job = self.publish_checkpoint_count()?;
        let heap = &self.shared.heap;
        heap.trim(|job| &mut job.undo, positions.undo)?;
        heap.trim(|job| &mut job.input, positions.input)?;
        self.trim_output_if_large(&job, positions.output)?;
        self.release_memory_if_log_has_shrunk(&job.undo, positions.undo);
        self.memory_release.poll();
        Ok(())
    }

    /// Releases the memory of the entries of the undo `log` before `position`, which have just been
    /// removed, if the log is unlikely to reuse it soon. That happens after a burst of changes to
    /// files, and when a fallback is dropped.
    fn release_memory_if_log_has_shrunk(&self, log: &Journal, position: u64) {
        let removed_bytes = position.saturating_sub(log.start);
        let remaining_bytes = log.end.saturating_sub(position);
        if removed_bytes < RELEASED_LOG_BYTES_MIN.max(4 * remaining_bytes) {
            return;
        }
        if let Err(error) = self.shared.heap.station().discard_free_memory() {
            // The memory is still free for reuse.
            debug!(target: "plurix::jobs", %error, "cannot release the heap's free memory");
        }
    }

    /// Deletes the backups that only the undo log before `undo_position` needs.
    fn delete_backups_before(&self, undo_position: u64) -> Result<()> {
        let backups = self.recorder.take_backups(undo_position);
        if !backups.is_empty() {
            // Make the commits so far durable first. Otherwise a power failure could return the job
            // to a checkpoint that needs the deleted backups.
            self.shared.heap.sync()?;
            Files::delete_backups(backups);
        }
        Ok(())
    }

    /// Stores the number of checkpoints as the job's progress, and returns the job's state.
    fn publish_checkpoint_count(&self) -> Result<UnmodifiedState> {
        self.shared.heap.transaction(|tx, job| {
            tx.set(self.progress, self.writer.store.count())?;
            Ok(*job)
        })
    }

    /// Frees the output of `job` before `position`, as far as the client has printed it.
    fn trim_output_if_large(&self, job: &UnmodifiedState, position: u64) -> Result<()> {
        // Keep the complete output while it is small, so that it can be printed again.
        let kept_output_bytes_max = if job.is_resumable != 0 {
            RESUMABLE_OUTPUT_BYTES
        } else {
            TEMPORARY_OUTPUT_BYTES
        };
        if job.output.end > kept_output_bytes_max {
            let unneeded_end = position.min(job.output_printed);
            self.shared.heap.trim(|job| &mut job.output, unneeded_end)?;
        }
        Ok(())
    }
}
