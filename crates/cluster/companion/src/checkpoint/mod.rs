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
    Error, Files, Image, MappingFlags, PAGE_BYTES, PageIndex, RangeSet, Result, Tracker, Unsynced,
};
use plurix_jobs::unmodified::tag;
use plurix_undo::Recorder;

pub(crate) use self::node_shards::ShardUploader;
use self::page_map::{PageMap, STATE, TABLE};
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
    unsynced: Unsynced,
    /// The pages of the latest checkpoint.
    stored: RangeSet,
    /// The journal positions of the latest checkpoint.
    positions: Positions,
    /// The number of the checkpoint that the program was restored from.
    restored: Option<u64>,
    fallback: Option<Fallback>,
    /// Number of resident pages of the program at the last checkpoint.
    last_resident_pages: u64,
    /// Number of pages that the last checkpoint has uploaded.
    last_uploaded_pages: u64,
    /// Number of bytes that were copied during the last pause.
    buffered_bytes: u64,
    /// Whether the last upload has failed, possibly because its copies ran out of memory.
    has_failed: bool,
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
            unsynced: Unsynced::default(),
            stored: RangeSet::default(),
            positions: Positions::default(),
            restored: None,
            fallback: None,
            last_resident_pages: 0,
            last_uploaded_pages: 0,
            buffered_bytes: 0,
            has_failed: false,
            is_final: false,
        };
        if let Some(Checkpoint { map, state }) = latest {
            checkpointer.map = map;
            checkpointer.stored = state.index.pages;
            checkpointer.positions = state.positions;
            checkpointer.restored = Some(state.number);
            checkpointer.fallback = state.fallback;
        }
        checkpointer
    }

    /// After a restore, makes the next checkpoints retain the restored one as their *fallback*. If
    /// the restore turns out to have damaged the program, the job can return to it. All pages of
    /// the program must be loaded before this call.
    fn retain_fallback(&mut self) -> Result<()> {
        if let Some(number) = self.restored {
            let execution = self.shared.heap.state()?.starts;
            self.fallback = Fallback::retain(
                self.fallback,
                number,
                self.positions,
                execution,
                &mut self.map,
            );
        }
        // The restored page map may still pin the pages of an unusable fallback, so free those.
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
        self.store_again(&reverted);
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
        if self.unsynced.is_full() {
            self.unsynced.sync().map_err(Error::from)?;
        }

        let uploaded = self.upload(station_count);
        self.has_failed = uploaded.is_err();
        if self.has_failed {
            self.abandon();
        }
        self.last_uploaded_pages = uploaded? / PAGE_BYTES;
        self.last_resident_pages = resident_pages;

        if let Some(warning) = self.store.take_warning() {
            let text = format!("warning: {warning}");
            self.shared.heap.notify(tag::WARNING, &text)?;
        }
        Ok(())
    }

    /// Pauses the program briefly, so that the tracker of modified pages starts to watch the
    /// mappings that are new since the last checkpoint. Skips this if the program's threads are
    /// distributed over several stations. Returns the number of stations on which the program runs.
    fn prepare_tracking(&mut self) -> Result<usize> {
        let mut tracker = self.tracker.take();
        // The tracker moves to the tracer thread and back. The closure therefore returns its error
        // inside `Ok`, because an `Err` would drop the tracker.
        let (tracker, nodes) = self.tracer.call(move |tree, host| {
            let mut prepare = || {
                if tree.node_count() > 1 {
                    return Ok(tree.node_count());
                }
                tree.pause(host)?;
                Image::prepare(tree, &mut tracker)?;
                tree.resume()?;
                Ok(1)
            };
            let nodes: Result<usize> = prepare();
            Ok((tracker, nodes))
        })?;
        self.tracker = tracker;
        nodes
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
    /// `flags` has the flags of each process's mappings by pid, which are too slow to read during
    /// the pause.
    fn capture(&mut self, flags: Vec<(i32, MappingFlags)>) -> Result<State> {
        let mut tracker = self.tracker.take();
        // Read this before the pause: only output that is in the heap by then certainly precedes
        // the checkpoint.
        let output_position = self.shared.heap.state()?.output.end;
        // The closure returns its error inside `Ok`, so that the tracker always comes back.
        let (tracker, captured) = self.tracer.call(move |tree, host| {
            for (pid, flags) in flags {
                tree.set_mapping_flags(pid, flags);
            }
            let captured = tree
                .pause(host)
                .and_then(|()| Image::capture(tree, &mut tracker));
            Ok((tracker, captured))
        })?;
        self.tracker = tracker;
        let (image, unsynced) = captured?;
        self.unsynced.append(unsynced);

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

    /// Completes a checkpoint whose program pages have been uploaded. Uploads its `state` and the
    /// page map, which translates addresses to stored page numbers, and commits it. Afterwards,
    /// releases the output that waited for a checkpoint, and frees what only older ones need.
    fn commit(&mut self, state: State) -> Result<(), CheckpointError> {
        self.zero_unused_pages(&state.index.pages)?;
        self.map.retain(&state.index.pages);
        self.send_encoded(page_source::encode(&state, STATE)?)?;
        // The map comes last, because uploading the state may have added page numbers to it.
        self.send_encoded(page_source::encode(&self.map, TABLE)?)?;
        // The program's files must be durable before a checkpoint that relies on them is.
        self.unsynced.sync().map_err(Error::from)?;
        // The reply lists old pages that the page servers want stored again, to free their files.
        let rewrite = self.store.commit().map_err(host_error)?.ok_or(NotStored)?;

        // Resume the program, in case it has stayed paused for the whole upload. After the last
        // checkpoint before the job is stopped (`is_final`), it must not continue.
        if !self.is_final {
            self.resume_program()?;
        }
        lock(&self.shared.output).release(state.output.accepted());
        self.stored = state.index.pages;
        self.map.obsolete.clear();
        self.schedule_rewrite(rewrite);

        // The page servers use the previous checkpoint if this one is damaged, so keep the journals
        // from that one on, or from the older one that is retained after a restore.
        let previous = std::mem::replace(&mut self.positions, state.positions);
        let oldest_needed = self
            .fallback
            .map_or(previous, |fallback| fallback.positions);
        Ok(self.retire(oldest_needed)?)
    }

    /// Overwrites the stored pages that the checkpoint in progress does not need with zeros. Zero
    /// pages take no space, and let the page servers delete the old data. `used` has the addresses
    /// that the program still has.
    fn zero_unused_pages(&mut self, used: &RangeSet) -> Result<(), CheckpointError> {
        // Pages that the program has freed since the last checkpoint. Empty bytes stand for zeros.
        for pages in self.stored.difference(used).chunks(64 * BATCH_BYTES) {
            self.send(&pages, Bytes::new())?;
        }

        // Page numbers that the map has freed, unless it has since assigned them to new addresses.
        for obsolete in self.map.obsolete.clone() {
            let parts = self.map.addresses(obsolete).map(|(numbers, _)| numbers);
            let still_free = parts.filter(|numbers| self.map.is_free(numbers.start));
            let zeros = still_free.map(|numbers| (numbers, Bytes::new()));
            self.store.send(zeros.collect()).map_err(host_error)?;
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
        let parts = Vec::from_iter(
            requested
                .into_iter()
                .flat_map(|range| self.map.addresses(range)),
        );
        let mut in_use = Vec::new();
        for (numbers, addresses) in parts {
            match addresses {
                // Pinned pages belong to an older, retained checkpoint, and cannot be rewritten.
                Some(_) if self.map.is_pinned(numbers.start) => {}
                Some(addresses) => in_use.push(addresses),
                // No address uses these numbers, so the next checkpoint stores zeros for them.
                None => self.map.obsolete.push(numbers),
            }
        }
        in_use.sort_by_key(|range| range.start);
        self.store_again(&in_use.into_iter().collect());
    }

    /// Makes the next checkpoint include `pages`, even if they do not change.
    fn store_again(&mut self, pages: &RangeSet) {
        self.map.digests.remove(pages);
        if let Some(tracker) = &mut self.tracker {
            tracker.mark_dirty(pages);
        }
        // Those that the program no longer has are then overwritten with zeros.
        self.stored = self.stored.union(pages);
    }

    /// Frees what only a rollback to before `positions` would need: the backups of the program's
    /// files, and the entries of the job's undo log, input and output. Also publishes the number of
    /// checkpoints as the job's progress.
    fn retire(&mut self, positions: Positions) -> Result<()> {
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

        // Output is kept unless it is large, and even then until the client has printed it.
        let retained_output_bytes = if job.is_resumable != 0 {
            RESUMABLE_OUTPUT_BYTES
        } else {
            TEMPORARY_OUTPUT_BYTES
        };
        if job.output.end > retained_output_bytes {
            let unneeded_end = positions.output.min(job.output_printed);
            heap.trim(|job| &mut job.output, unneeded_end)?;
        }
        Ok(())
    }

    /// Uploads `pages`, whose `bytes` are empty for zeros. Returns the number of bytes that were
    /// not stored yet.
    fn send(&mut self, pages: &RangeSet, bytes: Bytes) -> Result<u64, CheckpointError> {
        let extents = self.map.extents(pages, bytes, self.store.capacity())?;
        let new_bytes = extents.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let is_sent = self.store.send(extents).map_err(host_error)?;
        if !is_sent {
            return Err(NotStored);
        }
        Ok(new_bytes)
    }
}
