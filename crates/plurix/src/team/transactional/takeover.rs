//! Takes the places of stations that have died, in a team that [spreads](TeamOptions::shrink_on_failure): a thread of each station
//! looks for them, joins as a station of its own, and lives on in the place of the dead one.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tracing::info;

use super::run_rank;
use crate::error::{ErrorKind, Result};
use crate::station::Station;
use crate::team::type_erasure::{ErasedProgram, OutputHandle};
use crate::team::worker_sessions::JoinConfig;
use crate::team::{Report, TeamError, TeamOptions, record};

/// A death is noticed so much later at most.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Lives in a place of the team, and in those of stations that die meanwhile, if they are this one's to take.
pub(super) fn run_with_takeover(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    rank: u16,
) -> Result<Vec<Report<OutputHandle>>> {
    let config = JoinConfig::for_station(station, team)?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let others = team
            .shrink_on_failure
            .then(|| scope.spawn(|| take_over_failed(&config, team, program, &is_done)));
        let guard = SetOnDrop(&is_done);
        let own = run_rank(station, team, program, rank);
        drop(guard);
        let others =
            others.map(|others| others.join().unwrap_or_else(|panic| resume_unwind(panic)));
        let mut reports = vec![own?];
        reports.extend(others.transpose()?.into_iter().flatten());
        Ok(reports)
    })
}

/// Says that a life is over, also if it ends by a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Looks for places whose stations have died, and lives there, until this station's own life is over.
fn take_over_failed(
    config: &JoinConfig,
    team: &TeamOptions,
    program: &dyn ErasedProgram,
    is_done: &AtomicBool,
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
            info!(target: "plurix::team", team = team.name, rank, "takes the place of a station that has died");
            run_with_takeover(&mut station, team, program, rank)
        });
        match result {
            Ok(result) => reports.extend(result),
            // Somebody else was faster, or has come for it since.
            Err(error) if is_taken(error.kind()) => {}
            Err(error) => return Err(error),
        }
        station = config.join()?;
    }
    Ok(reports)
}

fn is_taken(error: &ErrorKind) -> bool {
    use TeamError::{Fenced, Finished, Full};
    matches!(error, ErrorKind::Team(why) if matches!(**why, Full(_) | Finished | Fenced))
}
