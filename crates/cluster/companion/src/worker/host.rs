//! Stores the program's undo log and output in the heap.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use plurix_checkpointer::{Host, Library, Result};
use plurix_jobs::unmodified::tag;
use plurix_undo as undo;

use super::{BACKLOG_BYTES, Shared};
use crate::bundle::Bundle;
use crate::lock;
use crate::output::ENTRY_BYTES;

/// Connects the program to the heap.
pub(super) struct JobHost {
    pub(super) shared: Arc<Shared>,
    pub(super) bundle: Bundle,
}

impl undo::Host for Shared {
    fn append(&self, entry: &[u8], is_durable: bool) -> undo::Result<u64> {
        Ok(self.heap.update(|tx, state| {
            if is_durable && self.is_resumable {
                tx.durable();
            }
            state.undo.push(tx, entry)?;
            Ok(state.undo.end)
        })?)
    }

    fn entry_before(&self, end: u64) -> undo::Result<Option<(u64, Vec<u8>)>> {
        Ok(self
            .heap
            .transaction(|tx, state| state.undo.last(tx, 0..end))?)
    }

    fn is_resumable(&self) -> bool {
        self.is_resumable
    }

    fn check_lease(&self) -> undo::Result<()> {
        Ok(self.heap.check_lease()?)
    }

    fn on_saved(&self, time: std::time::Duration) {
        *lock(&self.saving_time) += time;
    }

    fn request_space(&self) {
        self.needs_space.store(true, Ordering::Relaxed);
    }

    fn set_directory(&self, path: &Path) -> undo::Result<()> {
        Ok(self.heap.update(|tx, state| {
            if state.directory(tx)? == path {
                return Ok(());
            }
            tx.durable();
            state.set_directory(tx, path)
        })?)
    }

    fn warn(&self, text: String) {
        let text = format!("warning: {text}");
        // If the session has failed, the next operation ends the worker.
        let _ = self.heap.notify(tag::WARNING, &text);
    }
}

impl Host for JobHost {
    fn warn(&mut self, text: String) {
        undo::Host::warn(&*self.shared, text);
    }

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
