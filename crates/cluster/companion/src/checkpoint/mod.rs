//! Takes checkpoints of the program: captures its state, uploads it, and commits it.
//!
//! [`thread`] decides when, and [`upload`] moves the pages. After a commit, the journal entries and
//! the backups that only older checkpoints need are freed.

mod memory_throttle;
mod node_shards;
mod obstacle_warnings;
mod page_map;
mod page_source;
mod restore_fallback;
mod state;
mod thread;
mod upload;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use plurix::Ptr;
use plurix::checkpoint::{CheckpointPolicy, CheckpointStore};
use plurix_checkpointer::{
    Error, Files, Host, Image, MappingFlags, PAGE_BYTES, PageIndex, ProcessTree, RangeSet, Result,
    Tracker, Unsynced,
};
use plurix_jobs::unmodified::tag;
use plurix_undo::Recorder;

pub(crate) use self::node_shards::ShardUploader;
use self::page_map::{MAP_ADDRESS, PageMap, STATE_ADDRESS};
pub(crate) use self::page_source::Source;
use self::restore_fallback::Fallback;
use self::state::Positions;
pub(crate) use self::state::{Checkpoint, State};
pub(crate) use self::thread::CheckpointThread;
use crate::error::CheckpointError::{self, NotStored};
use crate::shared_state::Shared;
use crate::tracer_thread::TracerThread;
use crate::{host_error, lock};

/// Number of bytes that are read and sent together.
const BATCH_BYTES: u64 = 256 << 10;
/// Printed output is freed once a temporary job has produced this much.
const TEMPORARY_OUTPUT_BYTES: u64 = 64 << 20;
/// The same limit for a resumable job, which prints its output again if its file is truncated.
const RESUMABLE_OUTPUT_BYTES: u64 = 256 << 20;

/// Takes incremental checkpoints, and therefore knows what the shard stores already have.
pub(crate) struct Checkpointer {
    shared: Arc<Shared>,
    tracer: TracerThread,
    recorder: Arc<Recorder>,
    store: CheckpointStore,
    policy: CheckpointPolicy,
    /// The job's counter of checkpoints.
    progress: Ptr<u64>,
    map: PageMap,
    /// Finds the modified pages. `None` before the first checkpoint, and while the tracer thread
    /// uses it.
    tracker: Option<Tracker>,
    /// The program's files that must be synced before the next commit.
    unsynced_files: Unsynced,
    /// The pages of the latest checkpoint.
    stored_pages: RangeSet,
    /// The journal positions of the latest checkpoint.
    journal_positions: Positions,
    /// The number of the checkpoint that the program was restored from.
    restored_number: Option<u64>,
    fallback: Option<Fallback>,
    /// Number of resident pages of the program at the last checkpoint.
    last_resident_pages: u64,
    /// Number of pages that the last checkpoint has uploaded.
    last_uploaded_pages: u64,
    /// Number of bytes that the next pause will probably copy, judging by the last one.
    expected_buffer_bytes: u64,
    /// Whether the last upload has failed, possibly because its copies ran out of memory.
    has_last_upload_failed: bool,
    /// Whether the job is stopped after the checkpoint in progress.
    is_final: bool,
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
            store,
            policy: job.checkpoint_policy.unwrap_or_default(),
            progress: job.progress,
            map: PageMap::default(),
            tracker: None,
            unsynced_files: Unsynced::default(),
            stored_pages: RangeSet::default(),
            journal_positions: Positions::default(),
            restored_number: None,
            fallback: None,
            last_resident_pages: 0,
            last_uploaded_pages: 0,
            expected_buffer_bytes: 0,
            has_last_upload_failed: false,
            is_final: false,
        };
        if let Some(Checkpoint { map, state }) = latest {
            checkpointer.map = map;
            checkpointer.stored_pages = state.index.pages;
            checkpointer.journal_positions = state.positions;
            checkpointer.restored_number = Some(state.number);
            checkpointer.fallback = state.fallback;
        }
        checkpointer
    }

    /// After a restore, makes the next checkpoints retain the restored one as their *fallback*. If
    /// the restore turns out to have damaged the program, the job can return to it. All pages of
    /// the program must be loaded before this call.
    fn retain_fallback(&mut self) -> Result<()> {
        if let Some(number) = self.restored_number {
            let start_count = self.shared.heap.state()?.starts;
            self.fallback = Fallback::after_restore(
                self.fallback,
                number,
                self.journal_positions,
                start_count,
                &mut self.map,
            );
        }
        // Even without a usable fallback, the restored page map may still reserve pages for an
        // earlier one. `drop_fallback` frees them.
        if self.fallback.is_none() {
            self.drop_fallback();
        }
        Ok(())
    }

    /// Drops the fallback if it is old, or takes too much space in the journals or the page map.
    fn expire_fallback(&mut self, journal_bytes: u64) {
        if let Some(fallback) = self.fallback
            && (fallback.has_expired(journal_bytes) || self.map.is_full(self.store.capacity()))
        {
            self.drop_fallback();
        }
    }

    /// Lets the next checkpoint free the fallback, with its journal entries and backups.
    fn drop_fallback(&mut self) {
        self.fallback = None;
        let reverted = self.map.revert();
        self.include_in_next_checkpoint(&reverted);
    }

    /// Estimates the size of the next checkpoint as that of the last one plus the program's growth.
    fn expected_pages(&self, resident_pages: u64) -> u64 {
        let growth = resident_pages.saturating_sub(self.last_resident_pages);
        (self.last_uploaded_pages + growth).min(resident_pages)
    }

    /// Returns whether the program stays paused while its checkpoint is uploaded.
    fn is_blocking(&self) -> bool {
        self.is_final || self.policy.is_blocking()
    }

    fn resume_program(&self) -> Result<()> {
        self.tracer.call(|tree, _| tree.resume())
    }

    /// Uploads and commits one checkpoint of a program that has `resident_pages` in memory, and
    /// records its size as an estimate for the next one. A failed upload is abandoned.
    ///
    /// After an error or a blocking checkpoint the program may still be paused, so the caller must
    /// resume it.
    fn checkpoint(&mut self, resident_pages: u64) -> Result<(), CheckpointError> {
        let station_count = self.prepare_tracking()?;
        // The program's modified files stay open until a commit syncs them. Sync them now if failed
        // checkpoints have left too many, so that descriptors do not run out.
        if self.unsynced_files.is_full() {
            self.unsynced_files.sync().map_err(Error::from)?;
        }

        let uploaded = self.upload_and_commit(station_count);
        self.has_last_upload_failed = uploaded.is_err();
        if self.has_last_upload_failed {
            self.abandon();
        }
        let uploaded_bytes = uploaded?;
        self.last_uploaded_pages = uploaded_bytes / PAGE_BYTES;
        self.last_resident_pages = resident_pages;

        if let Some(warning) = self.store.take_warning() {
            let text = format!("warning: {warning}");
            self.shared.heap.notify(tag::WARNING, &text)?;
        }
        Ok(())
    }

    /// Makes the tracker of modified pages watch the program's new mappings, in preparation for a
    /// checkpoint. Returns the number of stations on which the program runs.
    fn prepare_tracking(&mut self) -> Result<usize> {
        // Move the tracker to the tracer thread. The `Result` comes back next to it, so that a
        // failure does not drop the tracker.
        let mut tracker = self.tracker.take();
        let (tracker, result) = self.tracer.call(move |tree, host| {
            let result = track_new_mappings(tree, host, &mut tracker);
            Ok((tracker, result))
        })?;
        self.tracker = tracker;
        result
    }

    /// Abandons the checkpoint in progress. The next one must then upload all pages.
    fn abandon(&mut self) {
        self.map.digests = Default::default();
        self.store.abandon();
        if let Some(tracker) = &mut self.tracker {
            tracker.reset();
        }
    }

    /// Pauses the program, and captures all of a checkpoint but its pages: the state of the
    /// processes, the unpublished output, and the positions in the undo log, the input and the
    /// output. The program stays paused.
    ///
    /// The caller has read the `mapping_flags` of each process in advance, to shorten the pause.
    fn capture(&mut self, mapping_flags: Vec<(i32, MappingFlags)>) -> Result<State> {
        let mut tracker = self.tracker.take();
        // Output before this position may be freed, so it must precede the checkpoint. Reading
        // the position before the pause ensures that.
        let output_position = self.shared.heap.state()?.output.end;

        // Move the tracker of modified pages to the tracer thread. The capture's `Result` comes
        // back next to it, so that a failed capture does not drop the tracker.
        let (tracker, captured) = self.tracer.call(move |tree, host| {
            for (pid, flags) in mapping_flags {
                tree.set_mapping_flags(pid, flags);
            }
            let captured = tree
                .pause(host)
                .and_then(|()| Image::capture(tree, &mut tracker));
            Ok((tracker, captured))
        })?;
        self.tracker = tracker;
        let (image, modified_files) = captured?;
        self.unsynced_files.append(modified_files);

        let input_position = match lock(&self.shared.input).as_ref() {
            Some(feeder) => feeder.consumed()?,
            // Standard input is not a stream, so its journal is unused.
            None => 0,
        };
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
            number: self.store.count() + 1,
            fallback: self.fallback,
        })
    }

    /// Completes a checkpoint whose program pages have been uploaded: uploads its `state` and its
    /// page map, which translates addresses to stored page numbers, and commits it.
    fn commit(&mut self, state: State) -> Result<(), CheckpointError> {
        let used_pages = &state.index.pages;
        self.zero_unused_pages(used_pages)?;
        self.map.free_unused_chunks(used_pages);

        self.send_encoded(page_source::encode(&state, STATE_ADDRESS)?)?;
        // The map comes last, because uploading the state may have added page numbers to it.
        self.send_encoded(page_source::encode(&self.map, MAP_ADDRESS)?)?;
        // The program's files must be durable before a checkpoint that relies on them is.
        self.unsynced_files.sync().map_err(Error::from)?;

        // The reply lists old pages that the page servers want stored again, to free their files.
        let numbers_to_rewrite = self.store.commit().map_err(host_error)?.ok_or(NotStored)?;
        Ok(self.adopt_committed(state, numbers_to_rewrite)?)
    }

    /// Makes the checkpoint with this `state`, which has just been committed, the base of the next
    /// incremental one. Lets the program and its held-back output continue, and frees what only
    /// older checkpoints need. The page servers have asked to get `numbers_to_rewrite` again.
    fn adopt_committed(&mut self, state: State, numbers_to_rewrite: Vec<Range<u32>>) -> Result<()> {
        // The program may have stayed paused for the whole upload. It remains so only after the
        // final checkpoint of a job that is being stopped.
        if !self.is_final {
            self.resume_program()?;
        }
        lock(&self.shared.output).release(state.output.accepted_bytes());

        self.stored_pages = state.index.pages;
        // This checkpoint has zeroed them.
        self.map.numbers_to_zero.clear();
        self.schedule_rewrite(numbers_to_rewrite);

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

    /// Overwrites the stored pages that the checkpoint in progress does not need with zeros. Zero
    /// pages take no space, and let the page servers delete the old data. `used` has the addresses
    /// that the program still has.
    fn zero_unused_pages(&mut self, used: &RangeSet) -> Result<(), CheckpointError> {
        let freed_by_program = self.stored_pages.difference(used);
        for pages in freed_by_program.chunks(64 * BATCH_BYTES) {
            // Empty bytes stand for zeros.
            self.send(&pages, Bytes::new())?;
        }

        // Some stored pages have lost their addresses, and are known only by their page numbers.
        for freed_numbers in &self.map.numbers_to_zero {
            let mut zeros = Vec::new();
            for (numbers, addresses) in self.map.addresses_of(freed_numbers.clone()) {
                let is_reassigned = addresses.is_some();
                if !is_reassigned {
                    zeros.push((numbers, Bytes::new()));
                }
            }
            self.store.send(zeros).map_err(host_error)?;
        }
        Ok(())
    }

    /// Uploads a result of [`page_source::encode`] in batches.
    fn send_encoded(&mut self, encoded: (RangeSet, Bytes)) -> Result<(), CheckpointError> {
        let (pages, mut bytes) = encoded;
        for batch in pages.chunks(BATCH_BYTES) {
            self.send(&batch, bytes.split_to(batch.len() as usize))?;
        }
        Ok(())
    }

    /// Makes the next checkpoint store the `requested` page numbers again. The leading page server
    /// requests this in order to delete the old checkpoint files that still hold those pages.
    fn schedule_rewrite(&mut self, mut requested: Vec<Range<u32>>) {
        requested.sort_by_key(|range| range.start);
        // Translate the numbers to addresses, because checkpoints select their pages by address.
        let mut parts = Vec::new();
        for numbers in requested {
            parts.extend(self.map.addresses_of(numbers));
        }

        let mut in_use = Vec::new();
        for (numbers, addresses) in parts {
            match addresses {
                // Pinned pages belong to an older, retained checkpoint, and cannot be rewritten.
                Some(_) if self.map.is_pinned(numbers.start) => {}
                Some(addresses) => in_use.push(addresses),
                // No address uses these numbers, so the next checkpoint stores zeros for them.
                None => self.map.numbers_to_zero.push(numbers),
            }
        }
        in_use.sort_by_key(|range| range.start);
        self.include_in_next_checkpoint(&in_use.into_iter().collect());
    }

    /// Makes the next checkpoint include `pages`, even if they do not change.
    fn include_in_next_checkpoint(&mut self, pages: &RangeSet) {
        self.map.digests.remove(pages);
        if let Some(tracker) = &mut self.tracker {
            tracker.mark_dirty(pages);
        }
        // Those that the program no longer has are then overwritten with zeros.
        self.stored_pages = self.stored_pages.union(pages);
    }

    /// Frees what only a rollback to before `positions` would need: the backups of the program's
    /// files, and the entries of the job's three journals (undo log, input and output). Also
    /// publishes the number of checkpoints as the job's progress.
    fn free_rollback_data_before(&mut self, positions: Positions) -> Result<()> {
        let heap = &self.shared.heap;
        let backups = self.recorder.take_backups(positions.undo);
        if !backups.is_empty() {
            // Make the commits so far durable first. Otherwise a power failure could return the job
            // to a checkpoint that needs the deleted backups.
            heap.sync()?;
            Files::delete_backups(backups);
        }
        let job = heap.transaction(|tx, job| {
            tx.set(self.progress, self.store.count())?;
            Ok(*job)
        })?;

        heap.trim(|job| &mut job.undo, positions.undo)?;
        heap.trim(|job| &mut job.input, positions.input)?;

        // Keep the complete output while it is small, so that it can be printed again.
        let small_output_bytes = if job.is_resumable != 0 {
            RESUMABLE_OUTPUT_BYTES
        } else {
            TEMPORARY_OUTPUT_BYTES
        };
        if job.output.end > small_output_bytes {
            // What the client has not printed yet must remain in any case.
            let unneeded_end = positions.output.min(job.output_printed);
            heap.trim(|job| &mut job.output, unneeded_end)?;
        }
        Ok(())
    }

    /// Uploads `pages`, whose `bytes` are empty for zeros. Returns the number of bytes that were
    /// not stored yet.
    fn send(&mut self, pages: &RangeSet, bytes: Bytes) -> Result<u64, CheckpointError> {
        let extents = self
            .map
            .changed_extents(pages, bytes, self.store.capacity())?;
        let new_bytes = extents.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let is_sent = self.store.send(extents).map_err(host_error)?;
        if !is_sent {
            return Err(NotStored);
        }
        Ok(new_bytes)
    }
}

/// Pauses the program briefly, so that the `tracker` of modified pages starts to watch the mappings
/// that are new since the last checkpoint. Skips this if the program's threads are distributed over
/// several stations. Returns the number of stations on which the program runs.
fn track_new_mappings(
    tree: &mut ProcessTree,
    host: &mut dyn Host,
    tracker: &mut Option<Tracker>,
) -> Result<usize> {
    if tree.node_count() > 1 {
        return Ok(tree.node_count());
    }
    tree.pause(host)?;
    Image::prepare(tree, tracker)?;
    tree.resume()?;
    Ok(1)
}
