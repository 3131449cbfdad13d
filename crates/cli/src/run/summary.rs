//! The summary that `plurix run` prints at the end, as text or JSON.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use plurix::Status;
use plurix_launcher::MemberId;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::chaos_report::ChaosReport;
use super::stats::{CheckpointTotals, Failure, TimePercentiles};
use crate::units::{format_count, format_seconds, millis};

/// The result of a run. Field names end in their unit: `_s` for seconds, `_ms` for milliseconds.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Summary {
    pub(super) program: String,
    /// Named results reported by the program, in display order.
    #[serde(serialize_with = "as_map")]
    pub(super) facts: Vec<(String, Value)>,
    /// Whether the check of the result succeeded; absent if no check ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) verified: Option<bool>,
    pub(super) stations: u32,
    pub(super) cluster: String,
    /// Total wall-clock time of the command.
    pub(super) wall_s: f64,
    /// Time from the start of the command until the program's setup was complete.
    pub(super) setup_s: f64,
    /// Time from the end of the setup until all work was done.
    pub(super) work_s: f64,
    /// Time for verifying and writing the result.
    pub(super) finish_s: f64,
    /// Number of commits since the program's setup.
    pub(super) commits: u64,
    pub(super) commits_per_s: f64,
    /// Number of conflicts. Misses those that a failed leader counted after its last status reply.
    pub(super) conflicts: u64,
    /// The leader's current term.
    #[serde(skip)]
    term: u64,
    /// Number of conflicts in all earlier terms.
    #[serde(skip)]
    earlier_conflicts: u64,
    pub(super) checkpoints: CheckpointTotals,
    pub(super) memory: PeakMemory,
    pub(super) restarts: Restarts,
    /// Percentiles of the time from a failure until the replacement process was ready.
    pub(super) recovery: Option<TimePercentiles>,
    pub(super) failures: Vec<Failure>,
    /// The hosts that were unusable at the start.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) excluded_hosts: BTreeSet<String>,
    /// The `--kill` options that were not yet due when the run ended.
    pub(super) kills_skipped: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) chaos: Option<ChaosReport>,
}

fn as_map<S: Serializer>(facts: &[(String, Value)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(facts.iter().cloned())
}

/// Largest peak resident memory among the stations and among the page servers that were running at
/// the end. Excludes the worker processes of a user's executable.
#[derive(Debug, Default, Serialize)]
pub(super) struct PeakMemory {
    pub(super) station_bytes: u64,
    pub(super) server_bytes: u64,
}

impl PeakMemory {
    pub(super) fn record(&mut self, member: MemberId, bytes: u64) {
        match member {
            MemberId::Server(_) => self.server_bytes = self.server_bytes.max(bytes),
            MemberId::Station(_) => self.station_bytes = self.station_bytes.max(bytes),
        }
    }
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Restarts {
    pub(super) server: usize,
    /// Restarts per station, starting with station 1.
    pub(super) stations: Vec<usize>,
}

impl Restarts {
    pub(super) fn total(&self) -> usize {
        self.server + self.stations.iter().sum::<usize>()
    }
}

impl Summary {
    pub(super) fn new(program: String, stations: u32) -> Self {
        Self {
            program,
            stations,
            restarts: Restarts {
                server: 0,
                stations: vec![0; stations as usize],
            },
            ..Self::default()
        }
    }

    /// Updates the conflict count. A leader's counter restarts at zero in each term.
    pub(super) fn on_status(&mut self, status: &Status) {
        self.cluster.clone_from(&status.cluster);
        if status.term != self.term {
            self.term = status.term;
            self.earlier_conflicts = self.conflicts;
        }
        self.conflicts = self.earlier_conflicts + status.conflicts;
    }

    /// Returns the failure that `member` has not yet recovered from.
    pub(super) fn open_failure(&mut self, member: MemberId) -> Option<&mut Failure> {
        let latest = self.failures.iter_mut().rfind(|it| it.member == member);
        latest.filter(|it| it.stages.ready_after_ms.is_none())
    }

    /// Returns the failure to which a recovery that `station` has reported belongs, unless that has
    /// been measured already.
    ///
    /// Survivors also report, but the replacement has the most to restore. If another station has
    /// failed meanwhile, the recovery belongs to that failure.
    pub(super) fn unmeasured_recovery(&mut self, station: MemberId) -> Option<&mut Failure> {
        let latest = self.failures.iter_mut().rfind(|it| !it.member.is_server());
        latest.filter(|failure| failure.member == station && failure.stages.restore_ms.is_none())
    }

    /// Records that a process of `member` is ready. Returns the downtime if it is a replacement.
    pub(super) fn on_restart(
        &mut self,
        member: MemberId,
        at: Instant,
        incarnation: Option<u64>,
    ) -> Option<Duration> {
        let failure = self.open_failure(member)?;
        let downtime = at - failure.noticed_at;
        failure.stages.ready_after_ms = Some(millis(downtime));
        failure.stages.incarnation = incarnation;
        match member {
            MemberId::Server(_) => self.restarts.server += 1,
            MemberId::Station(number) => {
                if let Some(count) = self.restarts.stations.get_mut(number as usize - 1) {
                    *count += 1;
                }
            }
        }
        Some(downtime)
    }

    /// Returns a one-line summary, used as the timeline's title.
    pub(super) fn title(&self) -> String {
        let program = &self.program;
        let stations = self.stations;
        let commits = self.commits;
        let verified = match self.verified {
            Some(true) => "verified, ",
            Some(false) => "NOT VERIFIED, ",
            None => "",
        };
        let faults = match &self.chaos {
            Some(chaos) => format!("{} faults (seed {}), ", chaos.faults.len(), chaos.seed),
            None => String::new(),
        };
        let wall = format_seconds(self.wall_s);
        format!("{program}, {stations} stations: {verified}{faults}{commits} commits, {wall}")
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = vec![("program", self.program.clone())];
        rows.extend(self.facts.iter().map(|(name, value)| match value {
            Value::String(text) => (name.as_str(), text.clone()),
            other => (name.as_str(), other.to_string()),
        }));
        if let Some(verified) = self.verified {
            rows.push(("verified", if verified { "yes" } else { "NO" }.to_owned()));
        }
        let [wall, setup, work, finish] =
            [self.wall_s, self.setup_s, self.work_s, self.finish_s].map(format_seconds);
        let time = format!("{wall} (setup {setup}, work {work}, finish {finish})");
        let commits = self.commits;
        let conflicts = self.conflicts;
        let rate = format_count(self.commits_per_s);
        let commits = format!("{commits} ({rate} per second), {conflicts} conflicts");
        rows.extend([("time", time), ("commits", commits)]);
        if self.checkpoints.taken + self.checkpoints.failed > 0 {
            rows.push(("heap checkpoints", self.checkpoints.to_string()));
        }
        rows.push(("restarts", self.restarts.to_string()));
        if let Some(times) = &self.recovery {
            let [median, max] = [times.p50_ms, times.max_ms].map(|ms| format_seconds(ms / 1e3));
            rows.push(("recovery", format!("median {median}, longest {max}")));
        }
        if !self.kills_skipped.is_empty() {
            let skipped = format!("{} (the run ended first)", self.kills_skipped.join(", "));
            rows.push(("skipped kills", skipped));
        }
        let widths = rows.iter().map(|(name, _)| name.chars().count());
        let width = widths.max().unwrap_or(0);
        let line =
            |(name, value): &(&str, String)| format!("{:width$}  {value}", name.replace('_', " "));
        f.write_str(&Vec::from_iter(rows.iter().map(line)).join("\n"))?;
        if let Some(chaos) = &self.chaos {
            write!(f, "\n\n{chaos}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Restarts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stations = (1..).zip(&self.stations).filter(|(_, count)| **count > 0);
        let parts = stations.map(|(number, count)| format!("station {number}: {count}"));
        let mut parts = Vec::from_iter(parts);
        if self.server > 0 {
            parts.push(format!("page server: {}", self.server));
        }
        if parts.is_empty() {
            return f.write_str("none");
        }
        f.write_str(&parts.join(", "))
    }
}

#[test]
fn conflicts_of_all_terms_are_added_up() {
    let mut summary = Summary::default();
    let mut status = Status::default();
    for sample in [(1, 5), (1, 7), (2, 0), (2, 3)] {
        (status.term, status.conflicts) = sample;
        summary.on_status(&status);
    }
    assert_eq!(summary.conflicts, 10);
}
