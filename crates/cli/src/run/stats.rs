//! Statistics of a run: process failures, recovery times and checkpoints.

use std::fmt;
use std::time::Instant;

use plurix_launcher::MemberId;
use serde::{Serialize, Serializer};

use crate::reporter::events::{MemberEvent, Operation};
use crate::units::{format_bytes, format_seconds};

/// The failure of one process, and the stages of its recovery. A stage is `None` if it was not
/// measured.
///
/// ```text
///   fault ─ detection ─► exit is noticed ─ restart ─► team is complete ─ restore, recomputation ─►
/// ```
#[derive(Debug, Clone, Serialize)]
pub(super) struct Failure {
    #[serde(serialize_with = "as_text")]
    pub(super) member: MemberId,
    /// Time of the failure in seconds since the program's setup. `None` if it happened earlier.
    pub(super) at_s: Option<f64>,
    pub(super) cause: String,
    /// Time from an injected fault until the agent noticed the exit of the process.
    pub(super) detection_ms: Option<f64>,
    #[serde(flatten)]
    pub(super) stages: RecoveryStages,
    #[serde(skip)]
    pub(super) noticed_at: Instant,
}

#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct RecoveryStages {
    /// Milliseconds from the failure until the replacement process was ready. `None` if the run
    /// ended first.
    pub(super) ready_after_ms: Option<f64>,
    /// Incarnation of the replacement station. `None` for a page server.
    pub(super) incarnation: Option<u64>,
    /// Time from the failure until the replacement was part of a complete team. It is not measured
    /// on other hosts, which have their own clocks.
    pub(super) restart_ms: Option<f64>,
    /// See [`plurix::team::Recovery`]. Only the built-in apps report this stage and the next.
    pub(super) restore_ms: Option<f64>,
    pub(super) recomputation_ms: Option<f64>,
}

pub(super) fn as_text<S: Serializer>(member: &MemberId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(member)
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct TimePercentiles {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) max_ms: f64,
}

impl TimePercentiles {
    /// Computes nearest-rank percentiles, ignoring `None`. Returns `None` if there are no times.
    pub(super) fn of(times: impl Iterator<Item = Option<f64>>) -> Option<Self> {
        let mut times: Vec<f64> = times.flatten().collect();
        times.sort_by(f64::total_cmp);
        let last = times.len().checked_sub(1)?;
        let rank = |percent: usize| times[(times.len() * percent).div_ceil(100).max(1) - 1];
        Some(Self {
            p50_ms: rank(50),
            p99_ms: rank(99),
            max_ms: times[last],
        })
    }
}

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
        let MemberEvent::End(_, Operation::Checkpoint, details) = event else {
            return;
        };
        let (Some(pages), Some(bytes), Some(took_ms)) = (
            details["pages_written"].as_u64(),
            details["bytes"].as_u64(),
            details["duration_ms"].as_f64(),
        ) else {
            self.failed += 1;
            return;
        };
        self.taken += 1;
        self.pages_written += pages;
        self.bytes_written += bytes;
        let at = self.times_ms.partition_point(|time| *time < took_ms);
        self.times_ms.insert(at, took_ms);
        self.p50_ms = self.times_ms[self.times_ms.len() / 2];
        self.max_ms = *self.times_ms.last().expect("pushed above");
    }
}

impl fmt::Display for CheckpointTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = self.taken;
        let bytes = format_bytes(self.bytes_written);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_ignore_missing_times() {
        assert_eq!(TimePercentiles::of([None, None].into_iter()), None);
        let ranks = |last: u32| {
            let times = (1..=last).rev().map(|time| Some(f64::from(time)));
            let percentiles = TimePercentiles::of(times.chain([None])).unwrap();
            (percentiles.p50_ms, percentiles.p99_ms, percentiles.max_ms)
        };
        assert_eq!(ranks(200), (100.0, 198.0, 200.0));
        assert_eq!(ranks(1), (1.0, 1.0, 1.0));
    }
}
