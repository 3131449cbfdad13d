//! Resumes an unfinished run on another number of stations.
//!
//! The number of workers is fixed by the run's setup, and only their placement changes. A run is
//! resized only while no live station is inside it.

use super::{Record, lifecycle};
use crate::error::Result;
use crate::team::{TeamError, TeamOptions, record, statistics, transactional};
use crate::transaction::Transaction;

/// The size of the run that a station enters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    pub(super) workers: usize,
    /// Number of ranks. Every rank has at least one worker.
    pub(super) ranks: u16,
    /// Whether the run was resized after its setup, so that all its stations resume it.
    pub(super) is_resized: bool,
}

/// Adapts an unfinished run to `team.stations`, and returns its size. `is_empty` tells whether no
/// other live station is inside the run.
pub(super) fn adapt(tx: &mut Transaction<'_>, team: &TeamOptions, is_empty: bool) -> Result<Size> {
    let name = &team.name;
    let at = tx.root::<Record>(&super::root(name))?;
    let stored = tx.get(at)?;
    let (found, current) = (stored.slots.len() as u16, stored.workers as usize);
    let regions = record::regions(tx, name)?;
    let workers = match regions.is_none() && is_empty {
        true => team.total_workers(),
        false => current,
    };
    if team.total_workers.is_some_and(|total| total != workers) {
        return Err(TeamError::WorkerCountMismatch(workers).into());
    }
    let ranks = usize::from(team.stations).min(workers) as u16;
    let size = Size {
        workers,
        ranks,
        is_resized: stored.is_resized != 0 || (ranks != found && regions.is_some()),
    };
    if (ranks, workers) == (found, current) {
        return Ok(size);
    }
    if !is_empty {
        let requested = team.stations;
        return Err(TeamError::SizeMismatch { found, requested }.into());
    }
    tx.free(tx.get(at)?.slots)?;
    let slots = tx.alloc_slice(ranks.into())?;
    let stored = tx.get_mut(at)?;
    stored.slots = slots;
    (stored.workers, stored.is_resized) = (workers as u64, size.is_resized.into());
    lifecycle::clear_departures(tx, name)?;
    if let Some(regions) = regions {
        statistics::remove(tx, name)?;
        statistics::set_up(tx, name, ranks, regions.len())?;
        transactional::clear_abort(tx, name)?;
    }
    Ok(size)
}
