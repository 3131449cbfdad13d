//! Shares the disk between the log and the checkpoints. Only checkpoints make the log shorter, so a log that has
//! taken all room would keep it for ever.
//!
//! Whenever the log wants another segment, what is free is held against what the next checkpoints may take:
//!
//! ```text
//!   free ─────────────────┬───────────────────────────┬─────────────────────────▶ none
//!          Low            │  High                     │  Critical
//!          checkpoints    │  they come one after      │  and the log waits for them
//!          come when due  │  the other                │
//!                    the old log is               the segment would take
//!                    more than it may grow by     what is set aside
//! ```
//!
//! The *old log* is what lies before the present segment. Two checkpoints remove it.
//!
//! **Invariant**: the log waits only for checkpoints that will give it room, and never for longer than [`STALL_MAX`].

use std::time::Duration;

use plurix_wire::PAGE_BYTES;

use super::Store;
use crate::disk::Disk;
use crate::wal::LogSpace;

/// Room is set aside for so many images: two come before the log can go, and each may carry as much again from older
/// ones. It is a guess on the safe side. Too much costs a few early checkpoints.
const RESERVED_CHECKPOINT_FILES: u64 = 4;
/// A disk that is nearly full is looked at again after so long.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// After so long the log takes a segment all the same, if there is room: stations give up after three times as long.
const STALL_MAX: Duration = Duration::from_secs(10);

/// The checkpoint that will come next.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointEstimate {
    /// Pages that have changed, and that no checkpoint holds yet.
    pub pages: u64,
    /// Whether it can be taken while the log stands still.
    pub log_may_stall: bool,
}

/// How urgently the log has to be made shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskPressure {
    /// The disk has room, or a checkpoint would give it none.
    #[default]
    Low,
    /// A checkpoint should begin.
    High,
    /// And the log should not grow until the old one is gone.
    Critical,
}

/// What the last look at the disk has found.
#[derive(Debug, Default)]
pub(super) struct SpaceMonitor {
    pressure: DiskPressure,
    next_check: Duration,
    /// Since when the log has waited for a segment.
    stalled_since: Option<Duration>,
}

impl<D: Disk> Store<D> {
    /// Prepares the next segment in the background when the current one fills up. To be called
    /// often; cheap when there is nothing to do. `now` is the time since any fixed moment.
    pub fn maintain(&mut self, now: Duration) -> &LogSpace {
        self.maintain_for(now, None)
    }

    /// As [`maintain`](Self::maintain); leaves room for the `next` checkpoint, if one will come. The caller sees to it
    /// that one begins while the [`pressure`](Self::pressure) is not low.
    pub fn maintain_for(&mut self, now: Duration, next: Option<CheckpointEstimate>) -> &LogSpace {
        let stalls = next.is_some_and(|next| self.should_stall(now, next));
        let log = self.log.as_mut().expect("the log is replayed first");
        match stalls {
            true => log.space(),
            false => log.maintain(&mut self.disk, now),
        }
    }

    /// How urgent a checkpoint is, as of the last [`maintain_for`](Self::maintain_for).
    #[must_use]
    pub fn pressure(&self) -> DiskPressure {
        match self.old_log_bytes() {
            0 => DiskPressure::Low,
            _ => self.space_monitor.pressure,
        }
    }

    /// Returns whether the log has to wait for its next segment.
    fn should_stall(&mut self, now: Duration, next: CheckpointEstimate) -> bool {
        let needs_segment = self.log().should_prepare_segment(now);
        if !needs_segment && self.space_monitor.pressure == DiskPressure::Low {
            return false;
        }
        self.disk.poll_jobs();
        // Asked first: what is removed afterwards is found free, or waited for once more.
        let is_removing = self.checkpoints.is_removing();
        let old_log = self.old_log_bytes();
        if old_log == 0 && !is_removing {
            self.space_monitor = SpaceMonitor::default();
            return false;
        }
        if now >= self.space_monitor.next_check
            || needs_segment && self.space_monitor.stalled_since.is_none()
        {
            self.space_monitor.pressure = self.measure_pressure(next, old_log);
            self.space_monitor.next_check = now + RECHECK_INTERVAL;
        }
        if needs_segment
            && next.log_may_stall
            && self.space_monitor.pressure == DiskPressure::Critical
        {
            let since = *self.space_monitor.stalled_since.get_or_insert(now);
            if now < since + STALL_MAX {
                return true;
            }
        }
        self.space_monitor.stalled_since = None;
        false
    }

    fn measure_pressure(&self, next: CheckpointEstimate, old_log: u64) -> DiskPressure {
        let Some(free) = self.disk.free_bytes() else {
            return DiskPressure::Low;
        };
        // Just behind a checkpoint little has changed. The next one will be much like it.
        let last = self.checkpoints().last().map_or(0, |last| last.changed);
        let file_bytes = next.pages.max(last) * PAGE_BYTES as u64;
        // One segment is for the pages that change while the other is filled.
        let needed = RESERVED_CHECKPOINT_FILES * file_bytes + 2 * self.options.segment_bytes;
        match free.checked_sub(needed) {
            // Nobody waits for what may fail again.
            None if self.checkpoints.has_failed() => DiskPressure::High,
            None => DiskPressure::Critical,
            Some(rest) if rest < old_log => DiskPressure::High,
            Some(_) => DiskPressure::Low,
        }
    }

    fn old_log_bytes(&self) -> u64 {
        let first = self.checkpoints.first_needed_segment().max(1);
        self.log().position().segment.saturating_sub(first) * self.options.segment_bytes
    }
}
