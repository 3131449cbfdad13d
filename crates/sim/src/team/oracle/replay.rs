//! Oracle: a history changes nothing but what its worker had stored, and a worker that stays cannot see it being played.
//!
//! Source: the invariants of `plurix_protocol::team::message_log`.

use std::collections::BTreeSet;

use plurix_memory::{Access, View};
use plurix_wire::PageNumber;

use super::super::script::Address;
use super::determinants::WorkerInterval;
use super::values::Values;
use crate::oracle::{Violation, demand};

const ORACLE: &str = "history";

/// What workers have stored, in whichever team.
#[derive(Debug, Default)]
pub(crate) struct Stores(BTreeSet<(WorkerInterval, (Address, u8))>);

impl Stores {
    pub(crate) fn stored(&mut self, worker_interval: WorkerInterval, store: (Address, u8)) {
        self.0.insert((worker_interval, store));
    }

    /// A worker's history stores to memory that has these `values`.
    pub(crate) fn check_replayed(
        &self,
        worker_interval: WorkerInterval,
        store: (Address, u8),
        values: &Values,
    ) -> Result<(), Violation> {
        let ((worker, interval), (address, value)) = (worker_interval, store);
        demand!(
            values.at(address) == value || self.0.contains(&(worker_interval, store)),
            "the history of worker {worker} stores {value} to {address} in interval {interval}, which the worker never did"
        );
        Ok(())
    }
}

/// Looks at the memory of a station whose workers stay, and are ahead of their team.
pub(crate) fn check_hidden(
    view: &View,
    mut pages: impl Iterator<Item = PageNumber>,
) -> Result<(), Violation> {
    let accessible = pages.find(|page| view.access(*page) != Access::None);
    demand!(
        accessible.is_none(),
        "workers that have stayed can see {accessible:?} as it was in the past"
    );
    Ok(())
}
