//! The services that the tracer and the undo log need from the companion: they store the program's
//! undo records and output in the heap, and supply its code from the bundle.
//!
//! The *heap* is the cluster's shared storage. Output waits in a queue until the *stream thread*
//! *publishes* it, by appending it as *entries* to the job's journal in the heap. With
//! `--hold-output`, it is *held* in the queue until a checkpoint contains it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use plurix_checkpointer::{Host, Library, Result, Writers};
use plurix_jobs::unmodified::tag;
use plurix_undo as undo;

use crate::bundle::Bundle;
use crate::lock;
use crate::shared_state::Shared;
use crate::streams::BACKLOG_BYTES;
use crate::streams::output_queue::ENTRY_BYTES;

/// Connects the program to the heap.
pub(crate) struct JobHost {
    pub(crate) shared: Arc<Shared>,
    pub(crate) bundle: Bundle,
}

impl undo::Host for Shared {
    /// Adds `entry` to the job's undo log, and returns the new end of the log.
    fn append(&self, entry: &[u8], durability: undo::Durability) -> undo::Result<u64> {
        Ok(self.heap.update(|tx, state| {
            if durability == undo::Durability::Immediate && self.is_resumable {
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

    /// Records durably that the job's working directory has moved to `path`.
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
        // If the session has failed, the next operation ends the companion.
        let _ = self.heap.notify(tag::WARNING, &text);
    }
}

impl Host for JobHost {
    fn warn(&mut self, text: String) {
        undo::Host::warn(&*self.shared, text);
    }

    fn start_wait(&mut self) {
        self.shared.watchdog.start_wait();
    }

    fn end_wait(&mut self) {
        self.shared.watchdog.end_wait();
    }

    /// Returns whether the program's writes must wait, because too much output is unpublished or
    /// unprinted.
    fn is_congested(&mut self) -> bool {
        self.shared.is_backlogged.load(Ordering::Relaxed)
            || lock(&self.shared.output).queued() >= BACKLOG_BYTES
    }

    /// Queues `bytes` that the program has written to its standard output or standard error, and
    /// makes sure that they reach the heap before the queue grows too long.
    fn write_output(&mut self, stream: usize, bytes: &[u8], writers: Writers) -> Result<()> {
        let shared = &self.shared;
        let mut output = lock(&shared.output);
        let queued_before = output.queued();
        if writers == Writers::Several {
            // The job has several threads, so a restored program may repeat its lines in another
            // order.
            output.mark_concurrent(stream);
        }
        output.write(stream, bytes)?;
        if output.is_held() {
            // The next checkpoint releases the output, so there is nothing to publish yet.
            return Ok(());
        }
        let entry_bytes = ENTRY_BYTES as u64;
        let has_filled_entry = queued_before <= entry_bytes && output.queued() > entry_bytes;
        drop(output);

        // The stream thread publishes the queue when it next polls, which is soon unless it is
        // idle. A full entry does not wait even that long.
        if has_filled_entry {
            shared.stream_waker.wake();
        } else {
            shared.wake_stream_thread_if_idle();
        }

        limit_queue(shared, queued_before)
    }

    fn script(&mut self, path: &Path) -> Result<Option<std::fs::File>> {
        self.bundle
            .take_script(&mut self.shared.heap.station(), path)
    }

    fn library(&mut self, path: &Path) -> Result<Library> {
        self.bundle
            .serve_loader(&mut self.shared.heap.station(), path)
    }
}

/// Keeps one huge write of the program from accumulating in memory. `queued_before` is the length
/// of the output queue before the latest part of that write.
///
/// From `BACKLOG_BYTES` on, `is_congested` delays the program's next system call, but the current
/// one can still deliver gigabytes, in parts. If a part arrives in that state, this publishes on
/// the calling thread until the queue is below twice that limit.
fn limit_queue(shared: &Shared, queued_before: u64) -> Result<()> {
    let was_congested = queued_before >= BACKLOG_BYTES;
    if was_congested {
        while lock(&shared.output).queued() >= 2 * BACKLOG_BYTES {
            shared.publish_output()?;
        }
    }
    Ok(())
}
