//! The summary that `plurix run` prints at the end, as text or JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::chaos_report::ChaosReport;
use super::checkpoint_stats::CheckpointTotals;
use super::stats::{Failure, TimePercentiles};
use crate::units::{format_count, format_duration};

/// The result of a run. Field names end in their unit: `_s` for seconds, `_ms` for milliseconds.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(super) app: &'static str,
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
    /// The `--kill` options that were not yet due when the run ended.
    pub(super) kills_skipped: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) chaos: Option<ChaosReport>,
}

/// Largest peak resident memory among the stations and among the page servers that were running at
/// the end. Excludes the worker processes of a user's executable.
#[derive(Debug, Serialize)]
pub(super) struct PeakMemory {
    pub(super) station_bytes: u64,
    pub(super) server_bytes: u64,
}

/// Number of process restarts.
#[derive(Debug, Serialize)]
pub(super) struct Restarts {
    pub(super) server: usize,
    /// Restarts per station, starting with station 1.
    pub(super) stations: Vec<usize>,
}

impl Summary {
    /// Returns a one-line summary, used as the timeline's title.
    pub(super) fn title(&self) -> String {
        let (app, stations, commits) = (self.app, self.stations, self.commits);
        let verified = match self.verified {
            Some(true) => "verified, ",
            Some(false) => "NOT VERIFIED, ",
            None => "",
        };
        let faults = match &self.chaos {
            Some(chaos) => format!("{} faults (seed {}), ", chaos.faults.len(), chaos.seed),
            None => String::new(),
        };
        let wall = format_duration(Duration::from_secs_f64(self.wall_s));
        format!(
            "plurix run {app}, {stations} stations: {verified}{faults}{commits} commits, {wall}"
        )
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time: f64| format_duration(Duration::from_secs_f64(time));
        let mut rows = vec![("app".to_owned(), self.app.to_owned())];
        rows.extend(self.order.iter().map(|name| {
            let value = match &self.facts[name] {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            (name.replace('_', " "), value)
        }));
        if let Some(verified) = self.verified {
            let verified = if verified { "yes" } else { "NO" };
            rows.push(("verified".to_owned(), verified.to_owned()));
        }
        let time = format!(
            "{} (setup {}, work {}, finish {})",
            seconds(self.wall_s),
            seconds(self.setup_s),
            seconds(self.work_s),
            seconds(self.finish_s)
        );
        rows.push(("time".to_owned(), time));
        let commits = format!(
            "{} ({} per second), {} conflicts",
            self.commits,
            format_count(self.commits_per_s),
            self.conflicts
        );
        rows.push(("commits".to_owned(), commits));
        if !self.checkpoints.is_empty() {
            rows.push(("heap checkpoints".to_owned(), self.checkpoints.to_string()));
        }
        rows.push(("restarts".to_owned(), self.restarts.to_string()));
        if let Some(recovery) = &self.recovery {
            let ms = |time: f64| format_duration(Duration::from_secs_f64(time / 1e3));
            let (median, max) = (ms(recovery.p50_ms), ms(recovery.max_ms));
            rows.push((
                "recovery".to_owned(),
                format!("median {median}, longest {max}"),
            ));
        }
        if !self.kills_skipped.is_empty() {
            let skipped = format!("{} (the run ended first)", self.kills_skipped.join(", "));
            rows.push(("skipped kills".to_owned(), skipped));
        }
        let width = rows
            .iter()
            .map(|(name, _)| name.chars().count())
            .max()
            .unwrap_or(0);
        for (index, (name, value)) in rows.iter().enumerate() {
            let end = if index + 1 < rows.len() { "\n" } else { "" };
            write!(f, "{name:width$}  {value}{end}")?;
        }
        if let Some(chaos) = &self.chaos {
            write!(f, "\n\n{chaos}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Restarts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stations = (1..).zip(&self.stations).filter(|(_, count)| **count > 0);
        let mut parts: Vec<_> = stations
            .map(|(number, count)| format!("station {number}: {count}"))
            .collect();
        if self.server > 0 {
            parts.push(format!("page server: {}", self.server));
        }
        if parts.is_empty() {
            return f.write_str("none");
        }
        f.write_str(&parts.join(", "))
    }
}
