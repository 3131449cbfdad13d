//! Stores the program's undo log and output in the heap.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use plurix_jobs::native::tag;
use plurix_process::{Host, Library, Result};
use plurix_undo as undo;

use super::{BACKLOG_BYTES, Shared};
use crate::bundle::Bundle;
use crate::lock;
use crate::output::ENTRY_BYTES;

/// Connects the program to the heap.
pub(super) struct JobHost {
    pub(super) shared: Arc<Shared>,
    pub(super) bundle: Bundle,
    /// Set once the job is known to end with its host.
    pub(super) ends_with_host: bool,
}

impl undo::Host for JobHost {
    fn log(&mut self, record: &[u8]) -> undo::Result<u64> {
        let heap = &self.shared.heap;
        Ok(heap.update(|tx, state| state.undo.push(tx, record))?)
    }

    fn replace_last(
        &mut self,
        positions: Range<u64>,
        records: &BTreeMap<u64, Vec<u8>>,
    ) -> undo::Result<()> {
        Ok(self.shared.heap.update(|tx, state| {
            for (position, record) in records {
                state.undo.end = *position;
                state.undo.push(tx, record)?;
            }
            state.undo.end = positions.end;
            state.undo.remove(tx, positions.start)
        })?)
    }

    fn sync_log(&mut self) -> undo::Result<()> {
        let heap = &self.shared.heap;
        Ok(self.log_generation().map_or(Ok(()), |_| heap.sync())?)
    }

    fn log_generation(&self) -> Option<u32> {
        (!self.bundle.manifest.options.is_temporary).then_some(self.shared.heap.generation)
    }

    fn survives_host_loss(&mut self) -> bool {
        // Only a run on one host spools its streams.
        let heap = &self.shared.heap;
        let is_local = || heap.state().is_ok_and(|it| it.output.is_spooling());
        self.ends_with_host =
            self.ends_with_host || (self.bundle.manifest.options.is_temporary && is_local());
        !self.ends_with_host
    }

    fn on_saved(&mut self, time: std::time::Duration) {
        *lock(&self.shared.saving_time) += time;
    }

    fn request_space(&mut self) {
        self.shared.needs_space.store(true, Ordering::Relaxed);
    }

    fn last_record(&mut self, range: Range<u64>) -> undo::Result<Option<(u64, Vec<u8>)>> {
        let heap = &self.shared.heap;
        Ok(heap.transaction(|tx, state| state.undo.last(tx, range.clone()))?)
    }

    fn remove_record(&mut self, position: u64) -> undo::Result<()> {
        let heap = &self.shared.heap;
        Ok(heap.transaction(|tx, state| state.undo.remove(tx, position))?)
    }

    fn check_lease(&mut self) -> undo::Result<()> {
        Ok(self.shared.heap.check_lease()?)
    }

    fn set_directory(&mut self, path: &Path) -> undo::Result<()> {
        let heap = &self.shared.heap;
        heap.update(|tx, state| state.set_directory(tx, path))?;
        self.sync_log()
    }

    fn warn(&mut self, text: String) {
        let text = format!("warning: {text}");
        // If the session has failed, the next operation ends the worker.
        let _ = self.shared.heap.notify(tag::WARNING, &text);
    }
}

impl Host for JobHost {
    fn set_waiting(&mut self, is_waiting: bool) {
        self.shared.watchdog.set_waiting(is_waiting);
    }

    fn is_congested(&mut self) -> bool {
        self.shared.is_backlogged.load(Ordering::Relaxed)
            || lock(&self.shared.output).queued() >= BACKLOG_BYTES
    }

    fn write_output(&mut self, stream: usize, bytes: &[u8], is_alone: bool) -> Result<()> {
        let mut output = lock(&self.shared.output);
        let before = output.queued();
        output.write(stream, bytes, is_alone)?;
        let is_full = (before..output.queued()).contains(&(ENTRY_BYTES as u64));
        let is_held = output.is_held();
        drop(output);
        if !is_held && (is_full || self.shared.are_streams_idle.swap(false, Ordering::Relaxed)) {
            self.shared.wake_streams.wake();
        }
        // A single call can write gigabytes, which must not accumulate in memory.
        while !is_held
            && before >= BACKLOG_BYTES
            && lock(&self.shared.output).queued() >= 2 * BACKLOG_BYTES
        {
            self.shared.publish()?;
        }
        Ok(())
    }

    fn script(&mut self, path: &Path) -> Result<Option<std::fs::File>> {
        self.bundle.script(&mut self.shared.heap.station(), path)
    }

    fn library(&mut self, path: &Path) -> Result<Library> {
        self.bundle.library(&mut self.shared.heap.station(), path)
    }
}
