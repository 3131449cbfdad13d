//! The checkpoint operations of a [`Store`]: taking a checkpoint, and rolling back to one.

use plurix_wire::{CheckpointId, Generation};

use super::Store;
use crate::checkpoint::{CheckpointRequest, CollectedPage, StoredPages};
use crate::disk::Disk;
use crate::error::{AppendError, FileError, StoreError};
use crate::identity::Identity;
use crate::manifest::Checkpoint;

/// Size of the first WAL segment after [`Store::shrink`]. Later segments have the usual size.
const SHRUNK_SEGMENT_BYTES: u64 = 256 << 10;

impl<D: Disk> Store<D> {
    /// Returns the checkpoints, oldest first.
    #[must_use]
    pub fn checkpoints(&self) -> &[Checkpoint] {
        &self.checkpoints.manifest.checkpoints
    }

    /// Returns a reader for the pages of the latest checkpoint, usable from any thread.
    #[must_use]
    pub fn stored_pages(&self) -> StoredPages {
        self.checkpoints.stored_pages(&self.disk)
    }

    /// Starts a checkpoint of all appended records. The caller then adds the changed pages, unless
    /// the strategy builds them from the WAL.
    ///
    /// # Panics
    /// If a checkpoint is running, or `request.stamp` is not the stamp of the last record.
    pub fn begin_checkpoint(&mut self, request: CheckpointRequest) -> CheckpointId {
        let is_at_end = request.stamp == self.last();
        assert!(is_at_end, "a checkpoint must start at the end of the log");
        let position = self.log().position();
        self.checkpoints.begin(&mut self.disk, request, position)
    }

    /// Whether a checkpoint is being taken.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// Returns how many more pages the running checkpoint can accept now. This bounds the write
    /// queue.
    #[must_use]
    pub fn checkpoint_capacity(&self) -> usize {
        self.checkpoints.capacity()
    }

    /// Adds pages to the running checkpoint. Their contents must be as of the checkpoint position,
    /// and each page may be added only once.
    ///
    /// # Panics
    /// If no checkpoint is running, or [`finish_checkpoint`](Self::finish_checkpoint) was called.
    pub fn add_to_checkpoint(&mut self, pages: Vec<CollectedPage>) {
        self.checkpoints.add(&mut self.disk, pages);
    }

    /// Signals that all pages have been added. In the background, the checkpoint file is completed
    /// and the WAL is synced up to the checkpoint position. The checkpoint is then published.
    ///
    /// # Panics
    /// If no checkpoint is running, or this was already called for it.
    pub fn finish_checkpoint(&mut self) -> Result<(), AppendError> {
        self.checkpoints.finish(&mut self.disk);
        self.start_sync()
    }

    /// Advances the running checkpoint and returns its result once, when it ends. The driver must
    /// also call [`poll_sync`](Self::poll_sync).
    ///
    /// The checkpoint is published only if `is_committed` is set, meaning that no other server's
    /// log can overwrite the records that it covers.
    pub fn poll_checkpoint(
        &mut self,
        is_committed: bool,
    ) -> Option<Result<Checkpoint, StoreError>> {
        let log = self.log.as_mut().expect("the log must be replayed first");
        let outcome = self.checkpoints.poll(&mut self.disk, |position| {
            is_committed && log.is_synced(position)
        })?;
        if outcome.is_ok() {
            log.forget_before(self.checkpoints.manifest.first_needed_segment());
            self.checkpoints.remove_garbage(&mut self.disk);
        }
        Some(outcome)
    }

    /// Marks a checkpoint file as corrupt. The next startup skips the checkpoints that depend on
    /// it, and recovers from an older checkpoint and the WAL. Call this before exiting because of
    /// an unreadable page.
    pub fn mark_damaged(&mut self, file_id: CheckpointId) -> Result<(), FileError> {
        self.checkpoints.mark_damaged(&mut self.disk, file_id)
    }

    /// Rolls the heap back to checkpoint `to`, or to the latest checkpoint.
    ///
    /// Adds a duplicate of that checkpoint, starts a new WAL after it, and requires a new
    /// generation, so that new commits cannot be confused with abandoned ones. The rollback is
    /// atomic with respect to crashes. Abandoned checkpoints remain until newer ones replace them.
    ///
    /// # Errors
    /// The heap is unchanged after an error, unless only the write of the second manifest has
    /// failed.
    ///
    /// # Panics
    /// If [`base`](Self::base) has already been called.
    pub fn roll_back(&mut self, to: Option<CheckpointId>) -> Result<Checkpoint, StoreError> {
        assert!(self.base.is_none(), "cannot roll back after base()");
        self.roll_back_with(to, false)
    }

    /// Rolls the heap back to the latest checkpoint, and deletes the WAL, all other checkpoints,
    /// and the superseded pages.
    pub fn shrink(mut self) -> Result<(), StoreError> {
        self.options.segment_bytes = SHRUNK_SEGMENT_BYTES;
        self.roll_back_with(None, true)?;
        self.disk.drain();
        Ok(())
    }

    fn roll_back_with(
        &mut self,
        to: Option<CheckpointId>,
        shrink: bool,
    ) -> Result<Checkpoint, StoreError> {
        let rollback =
            (self.checkpoints).prepare_rollback(&mut self.disk, to, &self.options, shrink)?;
        let generations = self.checkpoints().iter().map(|it| it.stamp.generation);
        let used = generations.fold(self.identity.generation, Generation::max);
        let identity = Identity {
            generation: used.next(),
            ..self.identity
        };
        self.replace_identity(identity)?;
        self.checkpoints.commit_rollback(&mut self.disk, rollback)
    }

    /// Like [`roll_back`](Self::roll_back), with the latest usable checkpoint as the target.
    pub fn roll_back_to_newest_usable(&mut self) -> Result<Checkpoint, StoreError> {
        let known: Vec<_> = self.checkpoints().iter().map(|known| known.id).collect();
        let mut unusable = None;
        for id in known.into_iter().rev() {
            match self.roll_back(Some(id)) {
                Err(error @ StoreError::Unusable { .. }) => {
                    unusable.get_or_insert(error);
                }
                result => return result,
            }
        }
        unusable.map_or_else(|| self.roll_back(None), Err)
    }
}
