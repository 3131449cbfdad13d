//! Oracle: replaying a worker's log changes only what the worker originally stored, and suspended
//! workers cannot observe the replay.
//!
//! Source: the invariants of `plurix_protocol::team::message_log`.

use std::collections::{BTreeMap, BTreeSet};

use plurix_memory::{Access, View};
use plurix_wire::PageNumber;

use super::super::script::Address;
use super::determinants::WorkerInterval;
use super::values::Values;
use crate::oracle::{Result, require};

const ORACLE: &str = "replay";

/// The code of a worker between two releases or acquires: its interval, and the number of releases
/// and acquires that precede it in that interval.
type Segment = (WorkerInterval, usize);

/// All stores that workers have made, across all epochs.
///
/// A log may drop stores that are overwritten. The reference memory therefore gets the original
/// stores of each replayed segment, and not those in the log, so that a load or a checkpoint
/// reveals a store that was dropped wrongly.
#[derive(Debug, Default)]
pub(crate) struct Stores {
    /// The latest interval in which each value was stored to each address.
    latest: BTreeMap<(Address, u8), usize>,
    /// The stores of the latest execution of each segment.
    segments: BTreeMap<Segment, Vec<(Address, u8)>>,
    /// The number of releases and acquires that workers have completed in this epoch.
    syncs: BTreeMap<WorkerInterval, usize>,
    /// The segments that workers have entered in this epoch.
    entered: BTreeSet<Segment>,
}

impl Stores {
    pub(crate) fn begin_epoch(&mut self) {
        self.syncs.clear();
        self.entered.clear();
    }

    fn segment(&self, worker: WorkerInterval) -> Segment {
        (worker, self.syncs.get(&worker).copied().unwrap_or(0))
    }

    /// Discards the stores of a worker that has lost its log, from the interval it rolls back to.
    ///
    /// The worker may be suspended before it executes anything, and must then replay nothing.
    pub(crate) fn roll_back(&mut self, worker: WorkerInterval) {
        self.discard_from((worker, 0));
    }

    fn discard_from(&mut self, first: Segment) {
        let ((worker, _), _) = first;
        let end = ((worker + 1, 0), 0);
        self.segments.retain(|it, _| !(first..end).contains(it));
    }

    /// Must be called before a worker executes or replays anything.
    pub(crate) fn enter(&mut self, worker: WorkerInterval, is_replay: bool, values: &mut Values) {
        let segment = self.segment(worker);
        if !self.entered.insert(segment) {
            return;
        }
        if !is_replay {
            // This execution replaces any earlier one, from here on.
            self.discard_from(segment);
        }
        for (address, value) in self.segments.get(&segment).into_iter().flatten() {
            // A log that was suspended within the segment also has the value from before the store.
            let latest = (self.latest.entry((*address, values.at(*address)))).or_default();
            *latest = worker.1.max(*latest);
            values.stored(*address, *value);
        }
    }

    /// Records that a worker has completed a release or an acquire other than a barrier.
    pub(crate) fn synchronized(&mut self, worker: WorkerInterval) {
        *self.syncs.entry(worker).or_default() += 1;
    }

    pub(crate) fn stored(&mut self, worker: WorkerInterval, store: (Address, u8)) {
        let latest = self.latest.entry(store).or_default();
        *latest = worker.1.max(*latest);
        let segment = self.segment(worker);
        self.segments.entry(segment).or_default().push(store);
    }

    /// Checks a replayed store: it must have the value in `values`, or that of a later store, which
    /// a deferred copy may include.
    pub(crate) fn check_replayed(
        &self,
        (worker, interval): WorkerInterval,
        store: (Address, u8),
        values: &Values,
    ) -> Result<()> {
        let (address, value) = store;
        require!(
            values.at(address) == value || self.latest.get(&store) >= Some(&interval),
            "replay of worker {worker} stores {value} to {address} in interval {interval}, \
             which no worker did then or later"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_excludes_stores_that_were_rolled_back() {
        let [first, second] = [0, 1].map(|offset| Address::new(PageNumber(7), offset));
        let mut stores = Stores::default();
        stores.stored((0, 1), (first, 7));
        stores.stored((1, 1), (second, 8));
        stores.roll_back((0, 1));

        let mut values = Values::default();
        stores.enter((0, 1), true, &mut values);
        stores.enter((1, 1), true, &mut values);
        assert_eq!((values.at(first), values.at(second)), (0, 8));
    }
}
