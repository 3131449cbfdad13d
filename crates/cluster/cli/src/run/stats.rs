//! Statistics of a run: process failures, recovery times, conflicts and checkpoints.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use plurix::Status;
use plurix_launcher::MemberId;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::summary::PeakMemory;
use crate::reporter::events::{CHECKPOINT, MemberEvent};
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
    /// Milliseconds from the failure until the replacement process was ready. `None` if the run
    /// ended first.
    pub(super) ready_after_ms: Option<f64>,
    /// Incarnation of the replacement station. `None` for a page server.
    pub(super) incarnation: Option<u64>,
    /// Time from an injected fault until the agent noticed the exit of the process.
    pub(super) detection_ms: Option<f64>,
    /// Time from then until the replacement was part of a complete team. It is not measured on
    /// other hosts, which have their own clocks.
    pub(super) restart_ms: Option<f64>,
    /// See [`plurix::team::Recovery`]. Only the built-in apps report this stage and the next.
    pub(super) restore_ms: Option<f64>,
    pub(super) recomputation_ms: Option<f64>,
    #[serde(skip)]
    pub(super) noticed_at: Instant,
}

impl Failure {
    /// Describes a failure that was noticed `at` an instant, some time `since` the program's setup.
    pub(super) fn new(member: MemberId, at: Instant, since: Option<Duration>, cause: &str) -> Self {
        Self {
            member,
            at_s: since.map(|since| since.as_secs_f64()),
            cause: cause.to_owned(),
            ready_after_ms: None,
            incarnation: None,
            detection_ms: None,
            restart_ms: None,
            restore_ms: None,
            recomputation_ms: None,
            noticed_at: at,
        }
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

pub(super) fn as_text<S: Serializer>(member: &MemberId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(member)
}

#[derive(Debug, PartialEq, Serialize)]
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
    fn on_event(&mut self, event: &MemberEvent) {
        let details = match event {
            MemberEvent::End { name, details, .. } if name == CHECKPOINT => details,
            _ => return,
        };
        let count = |key: &str| details.get(key).and_then(Value::as_u64);
        let took_ms = details.get("duration_ms").and_then(Value::as_f64);
        let (Some(pages), Some(bytes), Some(took_ms)) =
            (count("pages_written"), count("bytes"), took_ms)
        else {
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

/// Failures, checkpoints and conflicts of a run.
#[derive(Debug, Default)]
pub(super) struct RunStats {
    /// When the run completed each of its stages.
    pub(super) set_up: Option<Instant>,
    pub(super) work_done: Option<Instant>,
    pub(super) ended: Option<Instant>,
    /// The latest commit at the end of the setup, and now.
    pub(super) first_commit: u64,
    pub(super) commit: u64,
    pub(super) memory: PeakMemory,
    pub(super) excluded_hosts: BTreeSet<String>,
    pub(super) backup_error: Option<plurix_launcher::Failure>,
    pub(super) failures: Vec<Failure>,
    pub(super) checkpoints: CheckpointTotals,
    /// Set if a failure can roll the heap back. A replacement station then does not know how much
    /// work was lost, so its recomputation time is incomplete.
    pub(super) loses_commits: bool,
    /// The cluster's id, from the latest status or page server.
    pub(super) cluster: String,
    /// Sum of the last conflict counts that were observed in earlier terms.
    earlier_conflicts: u64,
    term: u64,
    /// Conflicts in the current term.
    conflicts: u64,
}

impl RunStats {
    /// Records when the fault was injected that caused the latest failure of `member`.
    pub(super) fn on_detected(&mut self, member: MemberId, injected_at: Instant) {
        let failure = self.failures.iter_mut().rfind(|it| it.member == member);
        if let Some(failure) = failure.filter(|it| injected_at <= it.noticed_at) {
            failure.detection_ms = Some(ms(failure.noticed_at - injected_at));
        }
    }

    /// Records an event of `member`. `is_local` is set if the member uses this host's clock.
    pub(super) fn on_event(&mut self, member: MemberId, event: &MemberEvent, is_local: bool) {
        self.checkpoints.on_event(event);
        let MemberEvent::Recovered {
            formed,
            restore_ms,
            recomputation_ms,
        } = *event
        else {
            return;
        };
        // Survivors also report, but the replacement has the most to restore. If another station
        // has failed meanwhile, the recovery belongs to that failure.
        let latest = self.failures.iter_mut().rfind(|it| !it.member.is_server());
        if let Some(failure) = latest.filter(|it| it.member == member && it.restore_ms.is_none()) {
            let restart = formed.since(failure.noticed_at.into());
            failure.restart_ms = is_local.then(|| ms(restart));
            failure.restore_ms = Some(restore_ms);
            failure.recomputation_ms = (!self.loses_commits).then_some(recomputation_ms);
        }
    }

    /// Updates the conflict count. A leader's counter restarts at zero in each term.
    pub(super) fn status(&mut self, status: &Status) {
        self.cluster.clone_from(&status.cluster);
        if status.term != self.term {
            self.earlier_conflicts += self.conflicts;
            self.term = status.term;
        }
        self.conflicts = status.conflicts;
    }

    pub(super) fn conflicts(&self) -> u64 {
        self.earlier_conflicts + self.conflicts
    }

    /// Returns the failure that `member` has not yet recovered from.
    pub(super) fn open_failure(&mut self, member: MemberId) -> Option<&mut Failure> {
        let latest = self.failures.iter_mut().rfind(|it| it.member == member);
        latest.filter(|it| it.ready_after_ms.is_none())
    }

    /// Returns the number of successful restarts of the selected members.
    pub(super) fn restarts(&self, is_selected: impl Fn(MemberId) -> bool) -> usize {
        let is_restart = |it: &&Failure| is_selected(it.member) && it.ready_after_ms.is_some();
        self.failures.iter().filter(is_restart).count()
    }

    /// Returns percentiles of the recovery times, or `None` if no process has recovered.
    pub(super) fn recovery(&self) -> Option<TimePercentiles> {
        TimePercentiles::of(self.failures.iter().map(|failure| failure.ready_after_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_of_all_terms_are_added_up() {
        let mut stats = RunStats::default();
        for (term, conflicts) in [(1, 5), (1, 7), (2, 0), (2, 3)] {
            let mut status = Status::default();
            (status.term, status.conflicts) = (term, conflicts);
            stats.status(&status);
        }
        assert_eq!(stats.conflicts(), 10);
    }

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

    #[test]
    fn only_recovered_failures_count_as_restarts() {
        let mut stats = RunStats::default();
        assert_eq!(stats.recovery(), None);
        for ready_after in [Some(9.0), Some(5.0), None, Some(7.0)] {
            stats.failures.push(Failure {
                ready_after_ms: ready_after,
                ..Failure::new(MemberId::Station(2), Instant::now(), None, "")
            });
        }
        let recovery = stats.recovery().unwrap();
        assert_eq!((recovery.p50_ms, recovery.max_ms), (7.0, 9.0));
        assert_eq!(stats.restarts(|it| it == MemberId::Station(2)), 3);
        assert_eq!(stats.restarts(|it| it == MemberId::Server(0)), 0);
    }
}
