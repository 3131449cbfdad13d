//! Takes over the ranks of failed stations in a [shrinking](TeamOptions::shrink_on_failure)
//! transactional team. Each station has a thread that watches for failures, joins the cluster as a
//! new station, and runs the failed station's workers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tracing::info;

use super::worker_sessions::JoinConfig;
use super::{FinishedSessions, run_rank};
use crate::error::Result;
use crate::station::Station;
use crate::team::TeamError::{Fenced, Finished, Full};
use crate::team::run::type_erasure::{ErasedProgram, OutputHandle};
use crate::team::{Report, TeamOptions, record};
use crate::threading::join_scoped;

/// Interval between two checks for failed stations.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Runs the workers of `rank`, and those of any failed station that this station takes over.
/// Returns one report per rank.
pub(super) fn run_with_takeover(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    rank: u16,
    finished: &FinishedSessions,
) -> Result<Vec<Report<OutputHandle>>> {
    let config = JoinConfig::for_station(station, team)?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let take_over = || take_over_failed(&config, team, program, &is_done, finished);
        let others = team.shrink_on_failure.then(|| scope.spawn(take_over));
        let guard = SetOnDrop(&is_done);
        let own = run_rank(station, team, program, rank, finished);
        drop(guard);
        let others = others.map(join_scoped);
        let mut reports = vec![own?];
        reports.extend(others.transpose()?.into_iter().flatten());
        Ok(reports)
    })
}

/// Sets a flag when it is dropped, including during a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Takes over the ranks of failed stations until `is_done` is set.
fn take_over_failed(
    config: &JoinConfig,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    is_done: &AtomicBool,
    finished: &FinishedSessions,
) -> Result<Vec<Report<OutputHandle>>> {
    let mut reports = Vec::new();
    let mut station = config.join()?;
    while !is_done.load(Ordering::Relaxed) {
        station.latest()?;
        if !station.transaction(|tx| record::has_failed_station(tx, &team.name))? {
            thread::sleep(POLL_PERIOD);
            continue;
        }
        let result = record::acquire_rank(&mut station, team).and_then(|rank| {
            info!(target: "plurix::team", team = team.name, rank, "taking over the rank of a failed station");
            run_with_takeover(&mut station, team, program, rank, finished)
        });
        match result {
            Ok(result) => reports.extend(result),
            // Another station claimed the rank first, or has claimed it since.
            Err(error) if matches!(error.team(), Some(Full(_) | Finished | Fenced)) => {}
            Err(error) => return Err(error),
        }
        station = config.join()?;
    }
    Ok(reports)
}
