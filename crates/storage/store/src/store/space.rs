//! Divides disk space between the WAL and checkpoints. Only checkpoints allow the WAL to be
//! truncated, so a WAL that filled the disk could never shrink again.
//!
//! Whenever the WAL needs a new segment, the free space is compared with a reserve for the next
//! checkpoints:
//!
//! ```text
//!   free ─────────────────┬───────────────────────────┬─────────────────────────▶ none
//!          Low            │  High                     │  Critical
//!          checkpoints    │  checkpoints run          │  the WAL also stalls
//!          run when due   │  back to back             │  until they finish
//!                    the old log exceeds          a new segment would
//!                    the space left to grow       use the reserve
//! ```
//!
//! The *old log* consists of the segments before the current one. Two checkpoints remove it.
//!
//! **Invariant**: the WAL stalls only for checkpoints that will free space, and for at most
//! [`STALL_MAX`].

use std::time::Duration;

use plurix_wire::PAGE_BYTES;

use super::Store;
use crate::disk::Disk;
use crate::wal::LogSpace;

/// Number of checkpoint files to reserve space for. Two checkpoints are needed to truncate the WAL,
/// and compaction may double the size of each. The estimate is conservative, since overestimating
/// only causes a few early checkpoints.
const RESERVED_CHECKPOINT_FILES: u64 = 4;
/// Interval between free space checks while the disk is nearly full.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// After stalling for this long, the WAL allocates a segment anyway if the disk allows it. Stations
/// time out after three times this duration.
const STALL_MAX: Duration = Duration::from_secs(10);

/// The caller's estimate for the next checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointEstimate {
    /// Number of pages that have changed since the last checkpoint.
    pub pages: u64,
    /// Whether the checkpoint can complete while the WAL is stalled.
    pub log_may_stall: bool,
}

/// How urgently a checkpoint is needed to truncate the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskPressure {
    /// There is enough free space, or a checkpoint would not free any.
    #[default]
    Low,
    /// A checkpoint should start.
    High,
    /// A checkpoint should start, and the WAL should not grow until its old segments are removed.
    Critical,
}

/// Result of the last free space check.
#[derive(Debug, Default)]
pub(super) struct SpaceMonitor {
    pressure: DiskPressure,
    next_check: Duration,
    /// Time at which the WAL began waiting for a segment.
    stalled_since: Option<Duration>,
}

impl<D: Disk> Store<D> {
    /// Preallocates the next segment in the background when the current one fills up. Call this
    /// frequently; it is cheap when there is nothing to do. `now` is the time since an arbitrary
    /// fixed origin.
    pub fn maintain(&mut self, now: Duration) -> &LogSpace {
        self.maintain_for(now, None)
    }

    /// Like [`maintain`](Self::maintain), but reserves space for the `next` checkpoint, if one is
    /// expected. The caller must start a checkpoint whenever [`pressure`](Self::pressure) is not
    /// low.
    pub fn maintain_for(&mut self, now: Duration, next: Option<CheckpointEstimate>) -> &LogSpace {
        let stalls = next.is_some_and(|next| self.should_stall(now, next));
        let log = self.log.as_mut().expect("the log must be replayed first");
        match stalls {
            true => &log.space,
            false => log.maintain(&mut self.disk, now),
        }
    }

    /// Returns how urgently a checkpoint is needed, as of the last
    /// [`maintain_for`](Self::maintain_for).
    #[must_use]
    pub fn pressure(&self) -> DiskPressure {
        match self.old_log_bytes() {
            0 => DiskPressure::Low,
            _ => self.space_monitor.pressure,
        }
    }

    /// Updates the disk pressure and returns whether the WAL must wait for its next segment.
    fn should_stall(&mut self, now: Duration, next: CheckpointEstimate) -> bool {
        let needs_segment = self.log().should_prepare_segment(now);
        if !needs_segment && self.space_monitor.pressure == DiskPressure::Low {
            return false;
        }
        self.disk.poll_jobs();
        // Check for running removals before measuring the free space. A removal that finishes in
        // between is then either included in the measurement or awaited by the next call.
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
        let Some(free) = self.disk.directory().free_bytes() else {
            return DiskPressure::Low;
        };
        // Few pages have changed right after a checkpoint, so assume that the next is at least as
        // large as the last.
        let last = self.checkpoints().last().map_or(0, |last| last.changed);
        let file_bytes = next.pages.max(last) * PAGE_BYTES as u64;
        // In addition to the checkpoint files, reserve the size of two WAL segments: one for the
        // next segment, and one for the pages that change while that segment fills up.
        let needed = RESERVED_CHECKPOINT_FILES * file_bytes + 2 * self.options.segment_bytes;
        match free.checked_sub(needed) {
            // Do not stall for a checkpoint that may fail again.
            None if self.checkpoints.has_failed => DiskPressure::High,
            None => DiskPressure::Critical,
            Some(rest) if rest < old_log => DiskPressure::High,
            Some(_) => DiskPressure::Low,
        }
    }

    fn old_log_bytes(&self) -> u64 {
        let first = self.checkpoints.manifest.first_needed_segment().max(1);
        self.log().position().segment.saturating_sub(first) * self.options.segment_bytes
    }
}
