//! Oracle: replaying a worker's log changes only what the worker originally stored, and suspended
//! workers cannot observe the replay.
//!
//! Source: the invariants of `plurix_protocol::team::message_log`.

use std::collections::BTreeSet;

use plurix_memory::{Access, View};
use plurix_wire::PageNumber;

use super::super::script::Address;
use super::determinants::WorkerInterval;
use super::values::Values;
use crate::oracle::{Result, require};

const ORACLE: &str = "replay";

/// All stores that workers have made, across all epochs.
#[derive(Debug, Default)]
pub(crate) struct Stores(BTreeSet<(WorkerInterval, (Address, u8))>);

impl Stores {
    pub(crate) fn stored(&mut self, worker_interval: WorkerInterval, store: (Address, u8)) {
        self.0.insert((worker_interval, store));
    }

    /// Checks a replayed store: it must repeat an original store or leave `values` unchanged.
    pub(crate) fn check_replayed(
        &self,
        worker_interval: WorkerInterval,
        store: (Address, u8),
        values: &Values,
    ) -> Result<()> {
        let ((worker, interval), (address, value)) = (worker_interval, store);
        require!(
            values.at(address) == value || self.0.contains(&(worker_interval, store)),
            "replay of worker {worker} stores {value} to {address} in interval {interval}, \
             which the worker never did"
        );
        Ok(())
    }
}

/// Checks that no page is accessible on a station whose workers are suspended during replay.
pub(crate) fn check_hidden(view: &View, mut pages: impl Iterator<Item = PageNumber>) -> Result<()> {
    let accessible = pages.find(|page| view.access(*page) != Access::None);
    require!(
        accessible.is_none(),
        "suspended workers can access {accessible:?} during replay"
    );
    Ok(())
}
