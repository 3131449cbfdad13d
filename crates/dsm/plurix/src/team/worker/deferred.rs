//! Deferred writes, which let a checkpoint contain data that is still on its way from a device.

use std::ops::Range;
use std::sync::{Arc, Weak};

use plurix_memory::{Access, ViewHandle};
use plurix_protocol::team::Consistency;
use plurix_wire::PAGE_BYTES;
use plurix_wire::message::PageRange;

use super::{Memory, Worker};
use crate::error::Result;
#[cfg(doc)]
use crate::team::ExternalState;
use crate::team::engine::Engine;
use crate::team::{Region, TeamError};

/// Maximum number of bytes that are stored while the driver lock is held.
const BATCH_BYTES: usize = 256 << 10;

/// A write to part of a region that another thread performs while the worker continues. It is
/// created by [`Worker::defer_write`].
///
/// If it is dropped before [`finish`](Self::finish), the team rolls back, as after
/// [`TeamError::ExternalStateLost`].
#[must_use]
pub struct DeferredWrite {
    /// Empty once the write has finished.
    engine: Weak<Engine>,
    view: ViewHandle,
    /// The bytes to be written, as a region of their own.
    target: Region<u8>,
    pages: PageRange,
}

impl Worker<'_> {
    /// Starts a write to `range` that counts as happening now, but whose data can be supplied later
    /// and by any thread. A checkpoint that starts in the meantime commits only after the write has
    /// finished. [`ExternalState::save`] can thus overlap a copy with the following phases.
    ///
    /// No other worker may ever access the range, and this worker only after the write ends.
    ///
    /// Returns `None` if the caller must use [`write_from`](Self::write_from) instead. That is the
    /// case unless the range consists of whole pages of a weak region, this station is their home,
    /// and no other deferred write to them is in progress.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub fn defer_write(
        &self,
        region: Region<u8>,
        range: Range<usize>,
    ) -> Result<Option<DeferredWrite>> {
        let (offset, len) = region.locate(&range)?;
        let is_aligned = (range.start | range.end).is_multiple_of(PAGE_BYTES);
        let pages = region.pages(&range).filter(|_| is_aligned);
        let (Memory::Pages(memory), Some(pages), Consistency::Weak) =
            (&self.memory, pages, region.consistency())
        else {
            return Ok(None);
        };
        memory.prefault(pages, Access::Read)?;
        let is_deferred = (memory.engine).with_peer(|peer| Ok(peer.begin_deferred_write(pages)))?;
        Ok(is_deferred.then(|| DeferredWrite {
            engine: Arc::downgrade(memory.engine),
            view: memory.view.clone(),
            target: Region::at(offset, len, Consistency::Weak),
            pages,
        }))
    }
}

impl DeferredWrite {
    /// Copies `from` into the range, `start` bytes after its beginning.
    ///
    /// # Errors
    /// As [`Worker::write`].
    pub fn write(&mut self, start: usize, from: &[u8]) -> Result<()> {
        let range = start..start.saturating_add(from.len());
        let (offset, len) = self.target.locate(&range)?;
        // The protocol stores the bytes. This borrow only excludes references to them.
        let _borrow = self.view.reserve(offset, len)?;
        let engine = self.engine.upgrade().ok_or(TeamError::WorkerFailed)?;
        let offsets = (offset..).step_by(BATCH_BYTES);
        for (offset, batch) in offsets.zip(from.chunks(BATCH_BYTES)) {
            engine.with_peer(|peer| {
                peer.store_deferred(offset, batch);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Completes the write. Bytes that were not written keep their previous values.
    pub fn finish(mut self) {
        if let Some(engine) = std::mem::take(&mut self.engine).upgrade() {
            engine.with(|core| core.peer.finish_deferred_write(self.pages));
        }
    }

    /// Gives up the write, and rolls the team back because of `reason`.
    pub fn fail(mut self, reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) {
        self.roll_back(reason.into());
    }

    fn roll_back(&mut self, reason: Box<dyn std::error::Error + Send + Sync>) {
        if let Some(engine) = std::mem::take(&mut self.engine).upgrade() {
            engine.report_failure(TeamError::ExternalStateLost(reason.into()));
        }
    }
}

impl Drop for DeferredWrite {
    fn drop(&mut self) {
        self.roll_back("a deferred write was dropped before it had finished".into());
    }
}
