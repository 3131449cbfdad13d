//! What the workers of one station have in common in a transactional team.

use std::sync::Arc;
use std::time::Duration;

use plurix_wire::{Incarnation, Rank};

use super::aside::Missing;
use super::desk::Desk;
use crate::error::Result;
use crate::station::Station;
use crate::team::region_counts::RegionTable;
use crate::team::stations::Stations;
use crate::team::{TeamError, TeamOptions};

/// See the module's text.
pub(super) struct Crew {
    pub(super) stations: Arc<Stations>,
    pub(super) desk: Desk,
    /// The life of the station.
    pub(super) life: Incarnation,
    /// Workers of the team,
    pub(super) count: usize,
    /// and at each station.
    at_each: usize,
    pub(super) patience: Duration,
}

impl Crew {
    /// That of `station`, whose workers work at this desk.
    pub(super) fn new(
        station: &Station,
        team: &TeamOptions,
        desk: Desk,
        regions: RegionTable,
    ) -> Result<Self> {
        Ok(Self {
            stations: Arc::new(Stations::like(station, team, regions)?),
            desk,
            life: station.incarnation(),
            count: team.workers_in_all(),
            at_each: team.workers.into(),
            patience: team.patience,
        })
    }

    /// The place of the station where a worker runs.
    pub(super) fn rank_of(&self, worker: usize) -> Rank {
        Rank((worker / self.at_each) as u16)
    }

    /// Waits until all workers have come to the end of a phase, which was the last one if it `is_last`.
    pub(super) fn end_phase(&self, station: &mut Station, phase: u64, is_last: bool) -> Result<()> {
        let agree = self.wait(station, |tx| {
            for worker in 0..self.count {
                let seat = tx.get(self.desk.seat(worker)?)?;
                match (seat.phases > phase, seat.last == phase + 1) {
                    (false, false) => return Ok(Err(Missing(Some(worker)))),
                    (_, last) if last != is_last => return Ok(Ok(false)),
                    _ => {}
                }
            }
            Ok(Ok(true))
        })?;
        agree.then_some(()).ok_or(TeamError::Disagreement.into())
    }
}
