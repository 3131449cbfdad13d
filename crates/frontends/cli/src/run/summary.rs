//! The summary that `plurix run` prints at the end, as text or JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use plurix_apps::Report;
use serde::Serialize;
use serde_json::Value;

use super::chaos_report::ChaosReport;
use super::checkpoint_stats::CheckpointTotals;
use super::kill_spec::MemberId;
use super::stats::{Failure, TimePercentiles};
use super::supervisor::{StageTimes, Supervisor};
use crate::units::{format_count, format_duration};

/// The result of a run. Field names end in their unit: `_s` for seconds, `_ms` for milliseconds.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(super) app: &'static str,
    /// Named results reported by the program.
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
    // `plurix compare` and `cargo xtask compare` read this key.
    #[serde(rename = "deaths")]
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
    station_bytes: u64,
    server_bytes: u64,
}

impl PeakMemory {
    /// Reads the peak memory. Must be called before the processes are shut down.
    pub(super) fn measure(run: &Supervisor) -> Self {
        let local = |of_servers| super::slot::peak_bytes(&run.slots, of_servers);
        let remote = run.remote.as_ref().map(|remote| remote.peak_bytes);
        let (station_bytes, server_bytes) = remote.unwrap_or_else(|| (local(false), local(true)));
        Self {
            station_bytes,
            server_bytes,
        }
    }
}

/// Number of process restarts.
#[derive(Debug, Serialize)]
pub(super) struct Restarts {
    pub(super) server: usize,
    /// Restarts per station, starting with station 1.
    pub(super) stations: Vec<usize>,
}

impl Summary {
    /// Summarizes `run`, which took `wall` in total.
    pub(super) fn new(
        run: &Supervisor,
        report: Report,
        wall: Duration,
        memory: PeakMemory,
    ) -> Self {
        let StageTimes {
            started_at,
            set_up,
            work_done,
        } = run.stages;
        let end = started_at + wall;
        let (set_up, work_done) = (set_up.unwrap_or(end), work_done.unwrap_or(end));
        let work_s = work_done.duration_since(set_up).as_secs_f64();
        let commits = run.commit.saturating_sub(run.first_commit);
        let stations = (1..=run.options.stations).map(MemberId::Station);
        let servers = (0..=run.options.page_servers).map(MemberId::Server);
        Self {
            app: run.options.app_name,
            order: report.facts.iter().map(|(name, _)| name.clone()).collect(),
            facts: report.facts.into_iter().collect(),
            verified: report.verified,
            exit_code: report.exit_code,
            stations: run.options.stations,
            cluster: run.stats.cluster.clone(),
            wall_s: wall.as_secs_f64(),
            setup_s: set_up.duration_since(started_at).as_secs_f64(),
            work_s,
            finish_s: end.duration_since(work_done).as_secs_f64(),
            commits,
            commits_per_s: if work_s > 0.0 {
                commits as f64 / work_s
            } else {
                0.0
            },
            conflicts: run.stats.conflicts(),
            checkpoints: run.stats.checkpoints.clone(),
            memory,
            restarts: Restarts {
                server: servers.map(|member| run.stats.restarts(member)).sum(),
                stations: stations.map(|member| run.stats.restarts(member)).collect(),
            },
            recovery: run.stats.recovery(),
            failures: run.stats.failures.clone(),
            kills_skipped: run.kill_schedule.remaining(),
            chaos: run.chaos_report(),
        }
    }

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
            (name.clone(), value)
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
            rows.push(("checkpoints".to_owned(), self.checkpoints.to_string()));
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
