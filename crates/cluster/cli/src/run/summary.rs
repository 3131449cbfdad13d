//! The summary that `plurix run` prints at the end, as text or JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use plurix_launcher::MemberId;
use serde::Serialize;
use serde_json::Value;

use super::chaos_report::ChaosReport;
use super::stats::{CheckpointTotals, Failure, TimePercentiles};
use crate::units::{format_count, format_seconds};

/// The result of a run. Field names end in their unit: `_s` for seconds, `_ms` for milliseconds.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(super) program: String,
    /// Named results reported by the program, with keys in snake case.
    pub(super) facts: BTreeMap<String, Value>,
    /// The keys of `facts`, in display order.
    #[serde(skip)]
    pub(super) order: Vec<String>,
    /// Whether the check of the result succeeded; absent if no check ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) verified: Option<bool>,
    /// Exit code of the user's executable. `None` for a built-in app.
    #[serde(skip)]
    pub(crate) exit_code: Option<i32>,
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

#[derive(Debug, Serialize)]
pub(super) struct Restarts {
    pub(super) server: usize,
    /// Restarts per station, starting with station 1.
    pub(super) stations: Vec<usize>,
}

impl Summary {
    /// Returns a one-line summary, used as the timeline's title.
    pub(super) fn title(&self) -> String {
        let (program, stations, commits) = (&self.program, self.stations, self.commits);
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
        rows.extend(self.order.iter().map(|name| match &self.facts[name] {
            Value::String(text) => (name.as_str(), text.clone()),
            other => (name.as_str(), other.to_string()),
        }));
        if let Some(verified) = self.verified {
            rows.push(("verified", if verified { "yes" } else { "NO" }.to_owned()));
        }
        let [wall, setup, work, finish] =
            [self.wall_s, self.setup_s, self.work_s, self.finish_s].map(format_seconds);
        let time = format!("{wall} (setup {setup}, work {work}, finish {finish})");
        let (commits, conflicts) = (self.commits, self.conflicts);
        let rate = format_count(self.commits_per_s);
        let commits = format!("{commits} ({rate} per second), {conflicts} conflicts");
        rows.extend([("time", time), ("commits", commits)]);
        if !self.checkpoints.is_empty() {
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
