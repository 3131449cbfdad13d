//! What a page server of a measurement says: one line of JSON when it is ready, one when its pages are
//! loaded, and one for each checkpoint that it takes.

use anyhow::{Result, bail};
use plurix::{Checkpoint, ServerEvent, StartupInfo};
use serde::{Deserialize, Serialize};

use crate::timing::monotonic_ns;

/// A page server is ready. Times ending in `_at_ns` are those of the clock that all processes share.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadyEvent {
    pub(crate) address: String,
    /// Its main function began.
    pub(crate) started_at_ns: u64,
    /// Its directory was read, and it listened.
    pub(crate) opened_at_ns: u64,
    /// Of this, reading where the checkpoint's pages are.
    pub(crate) load_ns: u64,
    /// And reading the log.
    pub(crate) replay_ns: u64,
    /// Records replayed.
    pub(crate) records: u64,
    pub(crate) heap_bytes: u64,
}

impl ReadyEvent {
    pub(crate) fn new(address: String, started_at_ns: u64, startup: &StartupInfo) -> Self {
        Self {
            address,
            started_at_ns,
            opened_at_ns: monotonic_ns(),
            load_ns: startup.load_time.as_nanos() as u64,
            replay_ns: startup.replay_time.as_nanos() as u64,
            records: startup.replayed_records,
            heap_bytes: startup.heap_bytes,
        }
    }
}

/// A checkpoint is on disk.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CheckpointEvent {
    /// Its cut.
    pub(crate) position: u64,
    pub(crate) started_at_ns: u64,
    pub(crate) completed_at_ns: u64,
    /// Pages of the heap.
    pub(crate) pages: u64,
    /// Pages written because they had changed.
    pub(crate) changed: u64,
    /// Pages written because the images that held them are being emptied.
    pub(crate) compacted: u64,
    /// Length of its image.
    pub(crate) bytes: u64,
}

impl CheckpointEvent {
    /// From the cut until it was on disk, in seconds.
    pub(crate) fn seconds(&self) -> f64 {
        self.completed_at_ns.saturating_sub(self.started_at_ns) as f64 / 1e9
    }
}

impl From<&Checkpoint> for CheckpointEvent {
    /// One that is complete just now.
    fn from(checkpoint: &Checkpoint) -> Self {
        let now_ns = monotonic_ns();
        Self {
            position: checkpoint.stamp.number.0,
            started_at_ns: now_ns - checkpoint.duration_us * 1000,
            completed_at_ns: now_ns,
            pages: checkpoint.pages,
            changed: checkpoint.changed,
            compacted: checkpoint.compacted,
            bytes: checkpoint.bytes,
        }
    }
}

/// The line to say of what a page server notices just now, if there is any.
pub(crate) fn event_line(event: &ServerEvent) -> Result<Option<String>> {
    Ok(match event {
        ServerEvent::CheckpointCompleted(checkpoint) => Some(serde_json::to_string(
            &CheckpointEvent::from(&**checkpoint),
        )?),
        ServerEvent::CheckpointFailed { .. } => bail!("{event}"),
        ServerEvent::Preloaded { .. } => Some(monotonic_ns().to_string()),
        _ => None,
    })
}
