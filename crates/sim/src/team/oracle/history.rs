//! Oracle: a history changes nothing but what its worker had stored, and a worker that stays cannot see it being played.
//!
//! Source: the invariants of `plurix_protocol::team::log`.

use std::collections::BTreeSet;

use plurix_memory::{Access, View};
use plurix_wire::PageNumber;

use super::super::script::Spot;
use super::receipts::Who;
use super::values::Values;
use crate::oracle::{Violation, demand};

const ORACLE: &str = "history";

/// What workers have stored, in whichever team.
#[derive(Debug, Default)]
pub(crate) struct Stores(BTreeSet<(Who, (Spot, u8))>);

impl Stores {
    pub(crate) fn stored(&mut self, who: Who, store: (Spot, u8)) {
        self.0.insert((who, store));
    }

    /// A worker's history stores to memory that has these `values`.
    pub(crate) fn again(
        &self,
        who: Who,
        store: (Spot, u8),
        values: &Values,
    ) -> Result<(), Violation> {
        let ((worker, interval), (spot, value)) = (who, store);
        demand!(
            values.at(spot) == value || self.0.contains(&(who, store)),
            "the history of worker {worker} stores {value} to {spot} in interval {interval}, which the worker never did"
        );
        Ok(())
    }
}

/// Looks at the memory of a station whose workers stay, and are ahead of their team.
pub(crate) fn is_hidden(
    view: &View,
    mut pages: impl Iterator<Item = PageNumber>,
) -> Result<(), Violation> {
    let open = pages.find(|page| view.access(*page) != Access::None);
    demand!(
        open.is_none(),
        "workers that have stayed can see {open:?} as it was in the past"
    );
    Ok(())
}
