//! Events that a benchmark's page server prints as JSON lines: ready, pages preloaded, and
//! checkpoint completed.

use anyhow::{Result, bail};
use plurix::{Checkpoint, ServerEvent, StartupInfo};
use serde::{Deserialize, Serialize};

use crate::timing::monotonic_ns;

/// Reports that a page server is ready. Fields that end in `_at_ns` are values of [`monotonic_ns`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReadyEvent {
    pub(crate) address: String,
    /// When the server process started running.
    pub(crate) started_at_ns: u64,
    /// When the server had opened its data directory and was listening.
    pub(crate) opened_at_ns: u64,
    /// Time spent loading the checkpoint's page index.
    pub(crate) load_ns: u64,
    /// Time spent replaying the WAL.
    pub(crate) replay_ns: u64,
    /// Number of WAL records replayed.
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

/// Reports that a checkpoint is durable.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CheckpointEvent {
    pub(crate) started_at_ns: u64,
    pub(crate) completed_at_ns: u64,
    /// Total number of pages in the heap.
    pub(crate) pages: u64,
    /// Pages written because they had changed.
    pub(crate) changed: u64,
    /// Pages copied from older checkpoint files by compaction.
    pub(crate) compacted: u64,
    /// Size of the checkpoint file.
    pub(crate) bytes: u64,
}

impl CheckpointEvent {
    /// Returns the time from the start of the checkpoint until it was durable, in seconds.
    pub(crate) fn seconds(&self) -> f64 {
        self.completed_at_ns.saturating_sub(self.started_at_ns) as f64 / 1e9
    }
}

impl From<&Checkpoint> for CheckpointEvent {
    /// Converts a checkpoint that has just completed, using the current time.
    fn from(checkpoint: &Checkpoint) -> Self {
        let now_ns = monotonic_ns();
        Self {
            started_at_ns: now_ns - checkpoint.duration_us * 1000,
            completed_at_ns: now_ns,
            pages: checkpoint.pages,
            changed: checkpoint.changed,
            compacted: checkpoint.compacted,
            bytes: checkpoint.bytes,
        }
    }
}

/// Returns the line to print for an event that has just occurred, or `None` if benchmarks do not
/// need the event.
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
