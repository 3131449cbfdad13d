//! Checkpoint statistics of a run, collected from the page servers' events.

use std::fmt;

use serde::Serialize;

use crate::reporter::events::MemberEvent;
use crate::units::{format_bytes, format_seconds};

/// Number, size and duration of the checkpoints in a run.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct CheckpointTotals {
    pub(super) taken: u64,
    /// Number of failed attempts, usually caused by a full disk. Each was retried.
    pub(super) failed: u64,
    pub(super) pages_written: u64,
    pub(super) bytes_written: u64,
    /// Median time from the start of a checkpoint until it is on disk.
    pub(super) p50_ms: f64,
    pub(super) max_ms: f64,
    #[serde(skip)]
    times_ms: Vec<f64>,
}

impl CheckpointTotals {
    /// Counts `event` if it ends a checkpoint.
    pub(super) fn on_event(&mut self, event: &MemberEvent) {
        let Some(end) = event.checkpoint_end() else {
            return;
        };
        let Some(taken) = end else {
            self.failed += 1;
            return;
        };
        self.taken += 1;
        self.pages_written += taken.pages_written;
        self.bytes_written += taken.bytes;
        let at = self.times_ms.partition_point(|time| *time < taken.took_ms);
        self.times_ms.insert(at, taken.took_ms);
        self.p50_ms = self.times_ms[self.times_ms.len() / 2];
        self.max_ms = *self.times_ms.last().expect("pushed above");
    }

    /// Returns whether no checkpoint was attempted.
    pub(super) fn is_empty(&self) -> bool {
        self.taken + self.failed == 0
    }
}

impl fmt::Display for CheckpointTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (taken, bytes) = (self.taken, format_bytes(self.bytes_written));
        let [median, max] = [self.p50_ms, self.max_ms].map(|ms| format_seconds(ms / 1e3));
        write!(
            f,
            "{taken} taken, {bytes} written, median {median}, longest {max}"
        )?;
        if self.failed > 0 {
            write!(f, "; {} failed and were retried", self.failed)?;
        }
        Ok(())
    }
}
