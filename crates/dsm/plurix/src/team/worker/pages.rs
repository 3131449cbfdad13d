//! The worker backend for page-based regions (weak and sequential).

use std::sync::Arc;
use std::time::Instant;

use plurix_memory::{Access, Cell, Exclusive, Number, Shared, ViewHandle};
use plurix_wire::message::PageRange;

use super::{CurrentSection, Synchronizer};
use crate::error::Result;
use crate::plain::Plain;
use crate::team::engine::{AccessTimer, Core, Engine};
use crate::team::statistics::wait_time::WaitClock;

/// A worker's handle to its station's engine and memory view.
pub(in super::super) struct PageBackend<'t> {
    pub(in super::super) engine: &'t Arc<Engine>,
    pub(in super::super) view: ViewHandle,
    pub(in super::super) sync: &'t (dyn Synchronizer + Sync),
    pub(in super::super) waits: WaitClock<'t>,
    /// Set if checkpoints are blocking.
    pub(in super::super) waits_for_checkpoints: bool,
    /// Set if the team has transactional regions.
    pub(in super::super) section: Option<CurrentSection>,
}

impl PageBackend<'_> {
    pub(super) fn read<T: Plain>(&self, offset: u64, count: usize) -> Result<Shared<'_, T>> {
        Ok(self.view.slice(offset, count)?)
    }

    pub(super) fn write<T: Plain>(&self, offset: u64, count: usize) -> Result<Exclusive<'_, T>> {
        let length = (count * size_of::<T>()) as u64;
        self.sync.on_write(offset..offset + length);
        Ok(self.view.slice_mut(offset, count)?)
    }

    pub(super) fn cell<T: Number>(&self, offset: u64) -> Result<Cell<'_, T>> {
        self.sync.on_racy_access()?;
        Ok(self.view.cell(offset)?)
    }

    pub(super) fn prefetch(&self, pages: PageRange) -> Result<()> {
        Ok(self.engine.wait_for_worker(|core| {
            core.peer.prefetch(pages);
            Ok(Some(()))
        })?)
    }

    /// Waits until `pages` can be accessed without a page fault.
    pub(super) fn prefault(&self, pages: PageRange, access: Access) -> Result<()> {
        let mut timer = AccessTimer::start();
        self.engine.wait_for_worker(|core| {
            Ok(timer.attempt(core, access, |core| core.peer.access_range(pages, access))?)
        })?;
        Ok(())
    }

    pub(super) fn publish(&self, mut pages: Option<PageRange>) -> Result<()> {
        self.sync.on_racy_access()?;
        Ok(self.engine.wait_for_worker(|core| {
            if let Some(pages) = pages.take() {
                core.peer.flush_range(pages);
            }
            Ok(core.peer.is_flushed().then_some(()))
        })?)
    }

    pub(super) fn refresh(&self, pages: PageRange) -> Result<()> {
        self.sync.on_racy_access()?;
        Ok(self.engine.with_peer(|peer| {
            peer.refresh_range(pages);
            Ok(())
        })?)
    }

    /// Waits for the current checkpoint to complete, if checkpoints are blocking.
    pub(super) fn wait_for_checkpoint(&self) -> Result<()> {
        if self.waits_for_checkpoints {
            let mut start = None;
            let is_done = |core: &mut Core| {
                if core.checkpoints.blocks_workers() {
                    start.get_or_insert_with(Instant::now);
                    return Ok(None);
                }
                let waited = start.take().map(|start| start.elapsed());
                core.checkpoints.lost.checkpointing += waited.unwrap_or_default();
                Ok(Some(()))
            };
            self.waits.time(|| self.engine.wait_for_worker(is_done))?;
        }
        Ok(())
    }
}
