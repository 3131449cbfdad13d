//! State shared by the workers of one station in a transactional team.

use std::sync::Arc;
use std::time::Duration;

use plurix_wire::{Incarnation, Rank};

use super::progress::ProgressTable;
use super::side_session::Missing;
use super::worker_sessions::WorkerSessions;
use crate::error::Result;
use crate::station::Station;
use crate::team::record::workers_of;
use crate::team::{CheckTasks, TeamError, TeamOptions};

/// The sessions, progress table and team layout that a station's workers share.
pub(super) struct LocalWorkers {
    pub(super) sessions: Arc<WorkerSessions>,
    pub(super) table: ProgressTable,
    pub(super) incarnation: Incarnation,
    /// Total number of workers in the team.
    pub(super) count: usize,
    pub(super) stations: u16,
    pub(super) join_timeout: Duration,
    pub(super) check_tasks: CheckTasks,
}

impl LocalWorkers {
    pub(super) fn new(station: &Station, team: &TeamOptions, table: ProgressTable) -> Result<Self> {
        Ok(Self {
            sessions: Arc::new(WorkerSessions::for_station(station, team)?),
            table,
            incarnation: station.incarnation(),
            count: team.total_workers(),
            stations: team.stations,
            join_timeout: team.join_timeout,
            check_tasks: team.check_tasks,
        })
    }

    /// Returns the rank of the station that runs `worker`.
    pub(super) fn rank_of(&self, worker: usize) -> Rank {
        let is_before = |rank: &u16| workers_of(*rank, self.stations, self.count).end <= worker;
        Rank((0..self.stations).take_while(is_before).count() as u16)
    }

    /// Waits until all workers have completed `phase`. Fails unless they agree on whether it was
    /// the last one.
    pub(super) fn end_phase(&self, station: &mut Station, phase: u64, is_last: bool) -> Result<()> {
        self.wait(station, |tx| {
            for worker in 0..self.count {
                let slot = tx.get(self.table.slot(worker)?)?;
                match (slot.phases > phase, slot.last == phase + 1) {
                    (false, false) => return Ok(Err(Missing(Some(worker)))),
                    (_, last) if last == is_last => {}
                    _ => return Err(TeamError::CollectiveMismatch.into()),
                }
            }
            Ok(Ok(()))
        })
    }
}
