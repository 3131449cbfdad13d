//! Collects the supervisor's measurements into the summary of the run.

use std::time::Duration;

use plurix_jobs::app::Report;

use super::Supervisor;
use crate::run::kill_spec::MemberId;
use crate::run::slot;
use crate::run::summary::{PeakMemory, Restarts, Summary};

impl Supervisor {
    /// Reads the peak memory. Must be called before the processes are shut down.
    pub(super) fn peak_memory(&self) -> PeakMemory {
        let local = |of_servers| slot::peak_bytes(&self.slots, of_servers);
        let remote = self.remote.as_ref().map(|remote| remote.peak_bytes);
        let (station_bytes, server_bytes) = remote.unwrap_or_else(|| (local(false), local(true)));
        PeakMemory {
            station_bytes,
            server_bytes,
        }
    }

    /// Summarizes the run, which took `wall` in total.
    pub(super) fn summary(&self, report: Report, wall: Duration, memory: PeakMemory) -> Summary {
        let started_at = self.stages.started_at;
        let end = started_at + wall;
        let set_up = self.stages.set_up.unwrap_or(end);
        let work_done = self.stages.work_done.unwrap_or(end);
        let work_s = work_done.duration_since(set_up).as_secs_f64();
        let commits = self.commit.saturating_sub(self.first_commit);
        let stations = (1..=self.options.stations).map(MemberId::Station);
        let servers = self.slots.keys().copied().filter(|it| it.is_server());
        Summary {
            program: self.options.app_name.clone(),
            order: report.facts.iter().map(|(name, _)| name.clone()).collect(),
            facts: report.facts.into_iter().collect(),
            verified: report.verified,
            exit_code: report.exit_code,
            stations: self.options.stations,
            cluster: self.stats.cluster.clone(),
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
            conflicts: self.stats.conflicts(),
            checkpoints: self.stats.checkpoints.clone(),
            memory,
            restarts: Restarts {
                server: servers.map(|member| self.stats.restarts(member)).sum(),
                stations: stations.map(|member| self.stats.restarts(member)).collect(),
            },
            recovery: self.stats.recovery(),
            failures: self.stats.failures.clone(),
            kills_skipped: self.kill_schedule.remaining(),
            chaos: self.chaos_report(),
        }
    }
}
