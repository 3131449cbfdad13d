//! Takes the places of stations that have died, in a team that [spreads](TeamOptions::spread): a thread of each station
//! looks for them, joins as a station of its own, and lives on in the place of the dead one.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tracing::info;

use super::live;
use crate::error::{ErrorKind, Result};
use crate::station::Station;
use crate::team::stations::Joining;
use crate::team::untyped::{Kept, Untyped};
use crate::team::{Report, TeamError, TeamOptions, record};

/// A death is noticed so much later at most.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Lives in a place of the team, and in those of stations that die meanwhile, if they are this one's to take.
pub(super) fn live_for_others(
    station: &mut Station,
    team: &TeamOptions,
    program: &dyn Untyped,
    rank: u16,
) -> Result<Vec<Report<Kept>>> {
    let joining = Joining::like(station, team)?;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let others = team
            .spread
            .then(|| scope.spawn(|| stand_in(&joining, team, program, &is_over)));
        let ends = Ends(&is_over);
        let own = live(station, team, program, rank);
        drop(ends);
        let others =
            others.map(|others| others.join().unwrap_or_else(|panic| resume_unwind(panic)));
        let mut reports = vec![own?];
        reports.extend(others.transpose()?.into_iter().flatten());
        Ok(reports)
    })
}

/// Says that a life is over, also if it ends by a panic.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Looks for places whose stations have died, and lives there, until this station's own life is over.
fn stand_in(
    joining: &Joining,
    team: &TeamOptions,
    program: &dyn Untyped,
    is_over: &AtomicBool,
) -> Result<Vec<Report<Kept>>> {
    let mut reports = Vec::new();
    let mut station = joining.join()?;
    while !is_over.load(Ordering::Relaxed) {
        station.latest()?;
        if !station.transaction(|tx| record::lacks_one(tx, &team.name))? {
            thread::sleep(LOOK_AGAIN);
            continue;
        }
        let lived = record::take_place(&mut station, team).and_then(|rank| {
            info!(target: "plurix::team", team = team.name, rank, "takes the place of a station that has died");
            live_for_others(&mut station, team, program, rank)
        });
        match lived {
            Ok(lived) => reports.extend(lived),
            // Somebody else was faster, or has come for it since.
            Err(error) if is_taken(error.kind()) => {}
            Err(error) => return Err(error),
        }
        station = joining.join()?;
    }
    Ok(reports)
}

fn is_taken(error: &ErrorKind) -> bool {
    use TeamError::{Fenced, Full, Over};
    matches!(error, ErrorKind::Team(why) if matches!(**why, Full(_) | Over | Fenced))
}
